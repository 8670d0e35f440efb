//! Reserves loopback ports for one test, including before its daemons listen on them and while they are down.
//!
//! A port that is merely free may belong to a killed daemon of a parallel test. So each block of ports is locked by
//! an abstract unix socket, which has the same scope as the ports (the network namespace) and ends with its process.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, RandomState},
    net::{Ipv4Addr, TcpListener},
    ops::Range,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

/// Above the fixed ports of the clusters in `tests/released`, and below the ephemeral range, where an outgoing
/// connection could take the port of a daemon that is down.
const USABLE: Range<u16> = 15_000..32_768;
/// The ports per lock, so that a cluster needs few file descriptors.
const BLOCK: u16 = 16;
/// The default ports of the console, of Grafana and its store, of eight MDMs and clients, of ten servers, and of a
/// client that a test adds by hand.
const CLUSTER: [Range<u16>; 8] =
    [3000..3001, 5000..5002, 8000..8080, 8300..8310, 8428..8429, 9100..9110, 9200..9210, 9700..9710];
/// Each attempt is random, so this many fail only if nearly all ports are taken.
const MAX_ATTEMPTS: u32 = 10_000;

/// Ports that no other test gets until this is dropped.
#[derive(Debug)]
pub struct Ports {
    base: u16,
    _locks: Vec<UnixDatagram>,
}

impl Ports {
    /// Reserves `count` consecutive ports, from [`Self::base`] on.
    pub fn consecutive(count: u16) -> Self {
        Self::reserve(&Vec::from_iter(0..count))
    }

    /// Reserves the ports of a cluster whose `--port-offset` is [`Self::base`].
    pub fn for_cluster() -> Self {
        Self::reserve(&Vec::from_iter(CLUSTER.into_iter().flatten()))
    }

    /// Returns the first port, or the cluster's port offset.
    pub const fn base(&self) -> u16 {
        self.base
    }

    /// `pattern` is the ascending distances of the ports from the base.
    fn reserve(pattern: &[u16]) -> Self {
        let bases = USABLE.start - pattern[0]..USABLE.end - pattern[pattern.len() - 1];
        let random = RandomState::new();
        (0..MAX_ATTEMPTS)
            .map(|attempt| bases.start + (random.hash_one(attempt) % bases.len() as u64) as u16)
            .find_map(|base| Self::reserve_at(base, pattern))
            .expect("the loopback has free ports")
    }

    fn reserve_at(base: u16, pattern: &[u16]) -> Option<Self> {
        let blocks: BTreeSet<_> = pattern.iter().map(|distance| (base + distance) / BLOCK).collect();
        let lock = |block| UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("pflex-ports-{block}"))?);
        let locks = blocks.into_iter().map(lock).collect::<Result<_, _>>().ok()?;
        let are_free = pattern.iter().all(|distance| TcpListener::bind((Ipv4Addr::LOCALHOST, base + distance)).is_ok());
        are_free.then_some(Self { base, _locks: locks })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_port_is_refused_although_nothing_listens() {
        let cluster = Ports::for_cluster();
        for port in [5000, 8001, 9707].map(|port| cluster.base() + port) {
            assert!(USABLE.contains(&port));
            assert!(Ports::reserve_at(port, &[0]).is_none());
        }
    }

    #[test]
    fn a_port_of_another_program_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(Ports::reserve_at(listener.local_addr().unwrap().port(), &[0]).is_none());
    }
}
