//! Hosts with several networks: spreads a process's connections over them, and moves connections off a faulty one.
//!
//! Everything above this module knows a peer by its advertised address alone. A connection uses one path, so nothing
//! is reordered, and a failover is a reconnect (safety rules S7 and S9). Only the end that dialed decides.

mod monitor;
mod route;
mod socket;
mod table_file;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    os::fd::{AsRawFd as _, RawFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_proto::pb::{NetworkTable, PathReport};
use tokio::{sync::watch, time::Instant};

pub use self::{route::Dialer, socket::Socket};
use self::{
    route::Route,
    socket::{Signal, Ticket},
};
use crate::{
    host_addresses::HostAddresses,
    links::Path,
    net::{Dial as _, Endpoint, first_to_connect},
};

/// The most avoided paths that a process reports, and the leader takes.
pub const MAX_PATH_REPORTS: usize = 32;
/// Delay before a connection also tries the next path. Raft allows 300 ms for a connection.
const NEXT_PATH_DELAY: Duration = Duration::from_millis(100);

/// What one process knows about its own and its peers' networks. Clones share it.
#[derive(Clone, Debug)]
pub struct Networks(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    started: Instant,
    state: Mutex<State>,
    table: watch::Sender<Arc<NetworkTable>>,
    /// The avoided paths, each with the time of its fault in place of its age.
    avoided: watch::Sender<Vec<PathReport>>,
    /// Held by the one task that probes.
    monitor: tokio::sync::Mutex<()>,
}

#[derive(Default, Debug)]
struct State {
    dialer: Dialer,
    own: HostAddresses,
    /// How many clients probe the same servers.
    clients: u32,
    routes: BTreeMap<Endpoint, Route>,
    /// Also those without a route, because their peer may turn out to have gained a network.
    connections: BTreeMap<Endpoint, BTreeMap<u64, Connection>>,
    next_number: u64,
}

#[derive(Debug)]
struct Connection {
    via: Endpoint,
    lane: Option<usize>,
    opened: Duration,
    /// Open for as long as this entry exists.
    descriptor: RawFd,
    signal: Arc<Signal>,
}

impl Default for Networks {
    fn default() -> Self {
        let (state, table, avoided, monitor) = Default::default();
        Self(Arc::new(Shared { started: Instant::now(), state, table, avoided, monitor }))
    }
}

impl Networks {
    /// Sets what this process is, and its own addresses. Call it before anything listens or connects.
    pub fn configure(&self, dialer: Dialer, own: HostAddresses) {
        let mut state = self.state();
        state.dialer = dialer;
        state.own = own;
    }

    /// Returns this process's own addresses.
    pub fn own(&self) -> HostAddresses {
        self.state().own.clone()
    }

    /// Replaces the peers that have several networks. Returns whether anything has changed.
    pub fn learn(&self, table: NetworkTable) -> bool {
        let mut state = self.state();
        if **self.0.table.borrow() == table {
            return false;
        }
        let mut before = std::mem::take(&mut state.routes);
        for entry in &table.entries {
            // A later release may have a use that this one does not know.
            let Ok(addresses) = HostAddresses::parse(&entry.networks) else { continue };
            for port in entry.ports.iter().filter_map(|port| port.parse::<Endpoint>().ok()) {
                let kept = before.remove(&port).filter(|route| route.addresses == addresses);
                let route = kept.or_else(|| Route::new(port.port(), &addresses, state.dialer, &state.own));
                state.routes.extend(route.map(|route| (port, route)));
            }
        }
        self.0.table.send_replace(Arc::new(table));
        true
    }

    /// Returns the table that was last learned. The pointer changes only with the content.
    pub fn table(&self) -> Arc<NetworkTable> {
        Arc::clone(&self.0.table.borrow())
    }

    /// Slows the probes down as if this many clients had the same peers.
    pub fn share_with(&self, clients: u32) {
        self.state().clients = clients;
    }

    /// Connects on the best path that answers; the caller limits the time. Connections in consecutive lanes take
    /// different paths, and return to them after a fault.
    ///
    /// # Errors
    /// A refusal only if every path refuses (safety rule S8).
    pub async fn connect(&self, peer: &Endpoint, lane: Option<usize>) -> io::Result<Socket> {
        let now = self.now();
        let (number, order) = {
            let mut state = self.state();
            state.next_number += 1;
            let number = state.next_number;
            let order = state.routes.get_mut(peer).map(|route| route.dial(now, lane.unwrap_or(number as usize)));
            (number, order.unwrap_or_else(|| vec![peer.clone()]))
        };
        let attempt = |via: Endpoint| async move { via.connect().await.map(|stream| (stream, via)) };
        let (stream, via) = first_to_connect(order.into_iter().map(attempt).collect(), NEXT_PATH_DELAY).await?;
        let signal = Arc::<Signal>::default();
        let connection =
            Connection { via, lane, opened: now, descriptor: stream.as_raw_fd(), signal: Arc::clone(&signal) };
        self.state().connections.entry(peer.clone()).or_default().insert(number, connection);
        Ok(Socket::dialed(stream, Ticket { networks: self.clone(), peer: peer.clone(), number, signal }))
    }

    /// Returns the avoided paths, for a report to the leader.
    pub fn reports(&self) -> Vec<PathReport> {
        let now_ms = self.now().as_millis() as u64;
        let aged = |path: &PathReport| PathReport { for_ms: now_ms.saturating_sub(path.for_ms), ..path.clone() };
        self.0.avoided.borrow().iter().take(MAX_PATH_REPORTS).map(aged).collect()
    }

    /// Returns a receiver that changes with the [reports](Self::reports).
    pub fn changes(&self) -> watch::Receiver<Vec<PathReport>> {
        self.0.avoided.subscribe()
    }

    /// Returns the paths to `peer`, each with the delay after which to try it; none if the peer has one network.
    pub(crate) fn candidates(&self, peer: &Endpoint) -> Vec<(Arc<Path>, Duration)> {
        let paths = self.state().routes.get(peer).map(Route::candidates).unwrap_or_default();
        paths.into_iter().map(|(path, is_idle)| (path, NEXT_PATH_DELAY * u32::from(is_idle))).collect()
    }

    /// Returns the path that stands for the link to `peer` while all its paths lose packets.
    pub(crate) fn least_lossy(&self, peer: &Endpoint) -> Option<Arc<Path>> {
        let now = self.now();
        let state = self.state();
        let route = state.routes.get(peer)?;
        route.paths.least_lossy(now).map(|index| Arc::clone(&route.ways[index].0))
    }

    fn forget(&self, peer: &Endpoint, number: u64) {
        let mut state = self.state();
        let Some(open) = state.connections.get_mut(peer) else { return };
        open.remove(&number);
        if open.is_empty() {
            state.connections.remove(peer);
        }
    }

    fn now(&self) -> Duration {
        self.0.started.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
