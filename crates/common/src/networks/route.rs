//! Which of a peer's addresses a process uses.
//!
//! Networks have no names. A process prefers as many of the peer's addresses as it has itself for its kind of traffic,
//! in their order, and keeps the others for the time when none of those works.

use std::{sync::Arc, time::Duration};

use pflex_links::Paths;

use crate::{
    host_addresses::{AddressUse, HostAddress, HostAddresses},
    links::Path,
    net::Endpoint,
};

/// The kind of process that connects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Dialer {
    /// A client, a console or a command.
    #[default]
    Client,
    /// A server, which prefers the networks for replication.
    Server,
    /// An MDM, which uses all networks.
    Mdm,
}

/// The paths to one port of a peer.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) addresses: HostAddresses,
    /// Each path, with this process's own address on its network if that is known.
    pub(super) ways: Vec<(Arc<Path>, String)>,
    pub(super) paths: Paths,
    pub(super) last_dialed: Option<Duration>,
}

impl Dialer {
    fn prefers(self, address: &HostAddress) -> bool {
        match self {
            Self::Client => address.usage != AddressUse::Replication,
            Self::Server => address.usage != AddressUse::Clients,
            Self::Mdm => true,
        }
    }
}

impl Route {
    /// Returns `None` if there is nothing to choose from.
    pub(super) fn new(port: u16, addresses: &HostAddresses, dialer: Dialer, own: &HostAddresses) -> Option<Self> {
        let usable = addresses.as_slice().iter().filter(|address| dialer != Dialer::Client || dialer.prefers(address));
        let mut locals = own.as_slice().iter().filter(|address| dialer.prefers(address));
        let mut ways = Vec::new();
        let mut preferred = Vec::new();
        for address in usable {
            let local = if own.are_several() && dialer.prefers(address) { locals.next() } else { None };
            preferred.push(local.is_some() || (!own.are_several() && ways.is_empty()));
            let path = Arc::new(Path::new(Endpoint::new(&address.host, port)));
            ways.push((path, local.map(|local| local.host.clone()).unwrap_or_default()));
        }
        let paths = Paths::new(preferred);
        (ways.len() > 1).then(|| Self { addresses: addresses.clone(), ways, paths, last_dialed: None })
    }

    /// Returns the addresses in the order in which a new connection tries them.
    pub(super) fn dial(&mut self, now: Duration, lane: usize) -> Vec<Endpoint> {
        self.last_dialed = Some(now);
        self.paths.order(now, lane).into_iter().map(|index| self.ways[index].0.endpoint().clone()).collect()
    }

    /// Returns each path, and whether it is a fallback that nothing needs now.
    pub(super) fn candidates(&self) -> Vec<(Arc<Path>, bool)> {
        self.ways
            .iter()
            .enumerate()
            .map(|(index, (path, _))| (Arc::clone(path), !self.paths.is_candidate(index)))
            .collect()
    }

    pub(super) fn index_of(&self, via: &Endpoint) -> Option<usize> {
        self.ways.iter().position(|(path, _)| path.endpoint() == via)
    }
}
