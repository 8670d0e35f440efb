//! Networks are loopback addresses here, and a listener with a full queue is a dead path.

use std::net::SocketAddr;

use pflex_proto::pb::{LinkState, NetworkEntry};
use socket2::{Domain, Type};
use tokio::io::AsyncReadExt as _;

use super::*;
use crate::net::{Listener, listen_on_all};

const TWO: &str = "127.0.0.2 127.0.0.3";

fn addresses(text: &str) -> HostAddresses {
    HostAddresses::parse(&Vec::from_iter(text.split_whitespace())).unwrap()
}

fn networks(dialer: Dialer, own: &str) -> Networks {
    let networks = Networks::default();
    networks.configure(dialer, addresses(own));
    networks
}

fn table(peer: &Endpoint, networks: &str) -> NetworkTable {
    let entry = NetworkEntry { ports: vec![peer.to_string()], networks: addresses(networks).to_texts() };
    NetworkTable { entries: vec![entry] }
}

async fn listener() -> (Endpoint, Listener) {
    let listener = listen_on_all("test", &Endpoint::new("127.0.0.2", 0), &networks(Dialer::Server, TWO)).await.unwrap();
    (Endpoint::new("127.0.0.2", listener.first().local_addr().unwrap().port()), listener)
}

async fn host_reached(networks: &Networks, peer: &Endpoint, lane: usize) -> String {
    networks.connect(peer, Some(lane)).await.unwrap().tcp().peer_addr().unwrap().ip().to_string()
}

#[test]
fn a_process_prefers_the_networks_that_it_has_for_its_traffic() {
    let peer = Endpoint::new("a", 1);
    // The order of two lanes.
    for (dialer, own, theirs, expected) in [
        (Dialer::Client, "x y", "a b", ["ab", "ba"]),
        (Dialer::Client, "", "a b", ["ab", "ab"]),
        (Dialer::Client, "x y", "a=clients b=replication c", ["ac", "ca"]),
        (Dialer::Client, "x y", "a b=replication", ["", ""]),
        (Dialer::Server, "x=clients y=replication", "a=clients b=replication", ["ba", "ba"]),
        (Dialer::Server, "", "a=clients b=replication", ["ab", "ab"]),
        (Dialer::Server, "x y", "a b c", ["abc", "bac"]),
        (Dialer::Mdm, "x=clients y=replication", "a=clients b=replication", ["ab", "ba"]),
    ] {
        let networks = networks(dialer, own);
        networks.learn(table(&peer, theirs));
        let order = |lane| {
            let order = networks.state().routes.get_mut(&peer).map(|route| route.dial(Duration::ZERO, lane));
            String::from_iter(order.iter().flatten().map(Endpoint::host))
        };
        assert_eq!([0, 1].map(order), expected, "{dialer:?} at {own} to {theirs}");
    }
}

#[tokio::test]
async fn lanes_use_both_networks_also_after_a_restart() {
    let (peer, _listener) = listener().await;
    let dir = tempfile::tempdir().unwrap();
    let before = networks(Dialer::Client, TWO);
    let after = networks(Dialer::Client, TWO);
    assert!(before.learn(table(&peer, TWO)) && !before.learn(table(&peer, TWO)));
    before.save(dir.path()).unwrap();
    after.load(dir.path());
    assert_eq!(
        [host_reached(&after, &peer, 0).await, host_reached(&after, &peer, 1).await],
        ["127.0.0.2", "127.0.0.3"]
    );
    assert!(after.state().connections.is_empty());
}

#[tokio::test]
async fn a_connection_leaves_a_dead_path_and_only_refusals_on_all_paths_prove_a_death() {
    let bound = |host: [u8; 4], port| {
        let socket = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from((host, port)).into()).unwrap();
        socket
    };
    let first = bound([127, 0, 0, 2], 0);
    let peer = Endpoint::new("127.0.0.2", first.local_addr().unwrap().as_socket().unwrap().port());
    let second = bound([127, 0, 0, 3], peer.port());
    let networks = networks(Dialer::Client, TWO);
    let failure = async || networks.connect(&peer, Some(0)).await.unwrap_err().kind();
    assert_eq!(failure().await, io::ErrorKind::ConnectionRefused);

    // This connection fills the queue, and is older than the knowledge of the second network.
    first.listen(0).unwrap();
    let mut old = networks.connect(&peer, Some(0)).await.unwrap();
    networks.learn(table(&peer, TWO));
    assert_ne!(failure().await, io::ErrorKind::ConnectionRefused);

    second.listen(4_096).unwrap();
    tokio::select! {
        () = networks.monitor() => unreachable!(),
        read = old.read_u8() => assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionAborted),
    }
    let report = networks.reports().pop().unwrap();
    assert_eq!((report.remote.as_str(), report.state()), ("127.0.0.2", LinkState::Down));
    assert_eq!(host_reached(&networks, &peer, 0).await, "127.0.0.3");

    first.shutdown(std::net::Shutdown::Both).unwrap();
    second.shutdown(std::net::Shutdown::Both).unwrap();
    assert_eq!(failure().await, io::ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn a_daemon_listens_although_one_of_its_addresses_is_absent() {
    let own = networks(Dialer::Server, "127.0.0.2 192.0.2.1");
    let listener = listen_on_all("test", &Endpoint::new("127.0.0.2", 0), &own).await.unwrap();
    let _dialed = tokio::net::TcpStream::connect(listener.first().local_addr().unwrap()).await.unwrap();
    listener.accept().await.unwrap();
}
