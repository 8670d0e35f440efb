//! TCP relays that inject network faults between one process and the cluster.
//!
//! A relay in front of a server's data port can stop forwarding, like a link that drops all packets. The client
//! connects to the relays because it also reaches its MDM through one, which rewrites the servers' addresses in the
//! replies. All addresses are `127.0.0.1` with a five-digit port, so message lengths do not change. Other processes use
//! the servers' real ports.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

/// How long the relay holds back bytes that may be the start of an address to rewrite, waiting for the rest.
const PAUSE: Duration = Duration::from_millis(20);

/// The largest write that the relay forwards while it simulates the loss of large packets.
const SMALL_PACKET: usize = 1_400;

/// The network faults that a test's TCP relay currently injects.
#[derive(Default)]
struct Faults {
    drops_all: AtomicBool,
    drops_large: AtomicBool,
}

/// The addresses that a relay rewrites in the replies it forwards, as (original, replacement).
type AddressRewrites = Arc<Vec<(String, String)>>;

pub(crate) struct Relay {
    address: SocketAddr,
    faults: Arc<Faults>,
}

impl Relay {
    /// Starts a fault-injecting TCP relay from a free port to `target`.
    pub(crate) fn to(target: SocketAddr, rewrites: Vec<(SocketAddr, SocketAddr)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let relay =
            Self { address: listener.local_addr().expect("the listener has an address"), faults: Arc::default() };
        // In replies, also replace the target's own address with the relay's, so that callers keep using the relay.
        let rewrites = rewrites.into_iter().chain([(target, relay.address)]);
        let rewrites: AddressRewrites =
            Arc::new(rewrites.map(|(from, to)| (from.to_string(), to.to_string())).collect());
        assert!(
            rewrites.iter().all(|(from, to)| from.len() == to.len()),
            "a rewrite must not change message lengths: {rewrites:?}"
        );
        let faults = Arc::clone(&relay.faults);
        // The relay's thread runs until the test process exits.
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(target) else { continue };
                let (Ok(from), Ok(to)) = (client.try_clone(), server.try_clone()) else { continue };
                let there = Arc::clone(&faults);
                let back = Arc::clone(&faults);
                let rewrites = Arc::clone(&rewrites);
                thread::spawn(move || pump(from, to, &there, &AddressRewrites::default()));
                thread::spawn(move || pump(server, client, &back, &rewrites));
            }
        });
        relay
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Makes the relay stop forwarding, as in a network partition, or resume with the data that it held back.
    pub(crate) fn drop_all_packets(&self, drops: bool) {
        self.faults.drops_all.store(drops, Ordering::Relaxed);
    }

    /// An MTU black hole: a connection stalls at its first large write, and new connections work until theirs.
    pub(crate) fn drop_large_packets(&self, drops: bool) {
        self.faults.drops_large.store(drops, Ordering::Relaxed);
    }
}

/// Forwards one direction of a relayed TCP connection until either side closes.
fn pump(mut from: TcpStream, mut to: TcpStream, faults: &Faults, rewrites: &AddressRewrites) {
    drop(from.set_read_timeout(Some(PAUSE)));
    drop(to.set_nodelay(true));
    let mut buffer = vec![0; 1 << 16];
    let mut held = Vec::new();
    loop {
        let is_whole = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(read) => {
                held.extend_from_slice(&buffer[..read]);
                false
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => true,
            Err(_ended) => break,
        };
        let is_dropped = || held.len() > SMALL_PACKET && faults.drops_large.load(Ordering::Relaxed);
        while faults.drops_all.load(Ordering::Relaxed) || is_dropped() {
            thread::sleep(PAUSE);
        }
        for (from, to) in rewrites.iter() {
            let found: Vec<_> = memchr::memmem::find_iter(&held, from.as_bytes()).collect();
            found.into_iter().for_each(|at| held[at..at + to.len()].copy_from_slice(to.as_bytes()));
        }
        let rest =
            if is_whole { Vec::new() } else { held.split_off(held.len() - partial_address_len(&held, rewrites)) };
        if to.write_all(&held).is_err() {
            break;
        }
        held = rest;
    }
    drop(to.shutdown(std::net::Shutdown::Both));
    drop(from.shutdown(std::net::Shutdown::Both));
}

/// Returns the length of the suffix of `bytes` that could be the start of an address that the relay rewrites.
fn partial_address_len(bytes: &[u8], rewrites: &AddressRewrites) -> usize {
    let longest = |(from, _): &(String, String)| {
        (1..from.len().min(bytes.len() + 1)).rev().find(|length| bytes.ends_with(&from.as_bytes()[..*length]))
    };
    rewrites.iter().filter_map(longest).max().unwrap_or(0)
}
