//! Tests with real namespaces: a rule blocks exactly the traffic that it names, until it is removed. Where namespaces
//! are not allowed, the tests print a note and pass.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, ChildStdout, Stdio},
};

use super::*;

/// A Python peer that prints the UDP datagrams it receives, and sends or connects as its stdin commands.
const PEER: &str = r#"
import socket, sys, threading
def say(*words): print(*words, flush=True)
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); udp.bind(('', 9))
def hear():
    while True: say(udp.recv(99).decode())
threading.Thread(target=hear, daemon=True).start()
servers = [socket.create_server(('', port)) for port in (8001, 8002)]
say('ready')
for line in sys.stdin:
    what, address, word = line.split()
    if what == 'send': udp.sendto(word.encode(), (address, 9))
    else:
        try: socket.create_connection((address, int(word)), 60).close(); say('connected')
        except OSError as error: say(type(error).__name__)
"#;

struct Peer {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Peer {
    fn start(network: &Network, host: Host) -> Self {
        let mut command = network.command(host, "python3");
        let mut child = command
            .args(["-c", PEER])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 is installed");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        let mut peer = Self { child, stdout };
        assert_eq!(peer.next_line(), "ready");
        peer
    }

    fn send(&mut self, what: &str, to: Host, word: &str) {
        let input = self.child.stdin.as_mut().expect("piped");
        writeln!(input, "{what} {} {word}", to.address()).expect("the peer reads its stdin");
    }

    fn next_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).expect("text");
        line.trim().to_owned()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Creates hosts a and b with a peer on each. Returns `None` where namespaces are not allowed.
fn two_hosts() -> Option<(Network, Peer, Peer)> {
    if pflex_testing::skip_for(Network::is_allowed().err()) {
        return None;
    }
    let network = Network::create(vec!["a".to_owned(), "b".to_owned()]).expect("namespaces are allowed");
    let a = Peer::start(&network, A);
    let b = Peer::start(&network, B);
    Some((network, a, b))
}

const A: Host = Host(0);
const B: Host = Host(1);

#[test]
fn a_blocked_direction_drops_everything_until_healed() {
    let Some((network, mut a, mut b)) = two_hosts() else { return };
    a.send("send", B, "before");
    assert_eq!(b.next_line(), "before");
    network.set_rules(&[Rule { from: A, to: B, port: None, action: PacketAction::Dropped }]).unwrap();
    a.send("send", B, "cut");
    b.send("send", A, "other-direction");
    assert_eq!(a.next_line(), "other-direction");
    // The peer handles commands in order, so this reply proves that the datagram was sent.
    a.send("connect", A, "8001");
    assert_eq!(a.next_line(), "connected");
    network.set_rules(&[]).unwrap();
    a.send("send", B, "healed");
    assert_eq!(b.next_line(), "healed", "packets sent while the link was broken never arrive");
}

#[test]
fn a_rejected_service_is_refused_and_others_are_served() {
    let Some((network, mut a, _b)) = two_hosts() else { return };
    for action in [PacketAction::Refused, PacketAction::Reset] {
        network.set_rules(&[Rule { from: A, to: B, port: Some(8002), action }]).unwrap();
        a.send("connect", B, "8002");
        assert_eq!(a.next_line(), "ConnectionRefusedError");
        a.send("connect", B, "8001");
        assert_eq!(a.next_line(), "connected");
        network.set_rules(&[]).unwrap();
        a.send("connect", B, "8002");
        assert_eq!(a.next_line(), "connected");
    }
}

#[test]
fn a_lossy_link_loses_a_share() {
    let Some((network, mut a, mut b)) = two_hosts() else { return };
    network.set_rules(&[Rule { from: A, to: B, port: None, action: PacketAction::Lost { percent: 50 } }]).unwrap();
    for _ in 0..100 {
        a.send("send", B, "some");
    }
    a.send("connect", A, "8001");
    assert_eq!(a.next_line(), "connected");
    network.set_rules(&[]).unwrap();
    a.send("send", B, "end");
    let arrived = std::iter::repeat_with(|| b.next_line()).take_while(|word| word == "some").count();
    assert!((10..=90).contains(&arrived), "{arrived} of 100 arrived");
}

#[test]
fn a_black_hole_drops_only_large_packets() {
    let Some((network, mut a, mut b)) = two_hosts() else { return };
    let large = "x".repeat(1_450);
    a.send("send", B, &large);
    assert!(b.next_line().starts_with("xxx"));
    network.set_rules(&[Rule { from: A, to: B, port: None, action: PacketAction::LargeDropped }]).unwrap();
    a.send("send", B, &large);
    a.send("send", B, "small");
    assert_eq!(b.next_line(), "small");
}

fn exists(namespace: &str) -> bool {
    Path::new(NAMESPACES).join(namespace).exists()
}

#[test]
fn nothing_stays_of_a_run_that_ended_or_was_killed() {
    let Some((network, mut a, _b)) = two_hosts() else { return };
    let namespace = network.run.namespace("a");
    assert!(exists(&namespace));
    drop(network);
    assert!(!exists(&namespace));
    a.child.wait().expect("the namespace's processes were killed");
    // Simulate a network namespace left by a run that was killed together with its cleanup process.
    let killed = network_of_a_dead_run();
    assert!(exists(&killed));
    namespace_cleanup::remove_leftovers().unwrap();
    assert!(!exists(&killed));
}

fn network_of_a_dead_run() -> String {
    let namespace = Run::new().of_a_dead_process().namespace("a");
    run_with_input(tool("ip").args(["netns", "add", &namespace]), "").unwrap();
    namespace
}
