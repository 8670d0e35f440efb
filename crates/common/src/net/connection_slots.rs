//! The connection slots of a listener, and which connection is evicted when all are taken.
//!
//! A new connection is unauthenticated until its server says otherwise. When the listener is full, the newcomer evicts
//! the oldest unauthenticated connection of the address that has the most of them. A host that leaks or floods
//! connections therefore evicts its own, and an administrator's handshake from elsewhere completes. Authenticated
//! connections are never evicted.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    net::IpAddr,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::Context,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// One listener's unauthenticated connections get at most a quarter of the process's file descriptors. An SDS has three
/// listeners, and its stores need the rest.
const DESCRIPTOR_SHARE: u64 = 4;

/// The connection slots of one listener, which enforce its connection limit. Clones share them.
#[derive(Clone)]
pub struct ConnectionSlots(Arc<Mutex<Table>>);

/// One connection's share of its listener's connection limit, released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    handle: SlotHandle,
    eviction: Pin<Box<WaitForCancellationFutureOwned>>,
}

/// A handle to a [`ConnectionSlot`] that does not keep it taken.
#[derive(Clone, Debug)]
pub(super) struct SlotHandle {
    slots: ConnectionSlots,
    source: IpAddr,
    number: u64,
    /// Cancelled, under the lock of the listener's connection table, when the connection is evicted or closed.
    ended: CancellationToken,
    authenticated: Arc<AtomicBool>,
}

#[derive(Default)]
struct Table {
    max_open: usize,
    max_unauthenticated: usize,
    open: usize,
    unauthenticated: usize,
    next_number: u64,
    /// The unauthenticated connections of each source address, oldest first.
    by_source: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    /// The source addresses, by their number of unauthenticated connections. The last one loses a connection next.
    ranking: BTreeSet<Rank>,
}

/// A source address's eviction rank: its number of unauthenticated connections, the oldest of them, and the address.
type Rank = (usize, Reverse<u64>, IpAddr);

/// Raises the process's limit on open files to the hard limit. An MDM or SDS has thousands of connections; the usual
/// soft limit of 1,024 exists for programs that use `select`. A listener takes its share of the limit when it starts.
///
/// Returns the limit that now applies.
pub fn raise_file_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, connections beyond the soft limit are refused, which the listeners log.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

impl ConnectionSlots {
    /// Creates the slots of a listener that allows at most `max_open` connections.
    pub fn new(max_open: usize) -> Self {
        let share = getrlimit(Resource::Nofile).current.and_then(|max| usize::try_from(max / DESCRIPTOR_SHARE).ok());
        Self::with_limits(max_open, share.unwrap_or(usize::MAX))
    }

    fn with_limits(max_open: usize, max_unauthenticated: usize) -> Self {
        Self(Arc::new(Mutex::new(Table { max_open, max_unauthenticated, ..Table::default() })))
    }

    /// Whether the listener is at its connection limit, so that the next connection evicts another or is refused.
    pub fn is_full(&self) -> bool {
        self.table().is_full()
    }

    /// Takes a slot for a new connection, evicting an unauthenticated one if necessary. `None` if authenticated
    /// connections hold all slots.
    pub fn acquire(&self, source: IpAddr) -> Option<ConnectionSlot> {
        let mut table = self.table();
        if table.is_full() {
            let &(_, Reverse(oldest), busiest) = table.ranking.last()?;
            table.remove_unauthenticated(busiest, oldest)?.cancel();
            table.open -= 1;
        }
        let number = table.next_number;
        let ended = CancellationToken::new();
        table.next_number += 1;
        table.open += 1;
        table.update(source, |connections| connections.insert(number, ended.clone()));
        let eviction = Box::pin(ended.clone().cancelled_owned());
        Some(ConnectionSlot {
            handle: SlotHandle { slots: self.clone(), source, number, ended, authenticated: Arc::default() },
            eviction,
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ConnectionSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionSlots").finish_non_exhaustive()
    }
}

impl ConnectionSlot {
    /// Completes when the slot is evicted or released. The holder must then close the connection.
    pub fn ended(&self) -> WaitForCancellationFutureOwned {
        self.handle.ended.clone().cancelled_owned()
    }

    /// Whether the connection was evicted to make room for another. If not, the task is woken when it is.
    pub(super) fn poll_evicted(&mut self, context: &mut Context<'_>) -> bool {
        !self.handle.authenticated.load(Ordering::Relaxed) && self.eviction.as_mut().poll(context).is_ready()
    }

    pub(super) fn handle(&self) -> SlotHandle {
        self.handle.clone()
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let SlotHandle { slots, source, number, ended, .. } = &self.handle;
        let mut table = slots.table();
        if !ended.is_cancelled() {
            ended.cancel();
            table.remove_unauthenticated(*source, *number);
            table.open -= 1;
        }
    }
}

impl SlotHandle {
    /// Protects an authenticated connection from eviction at the connection limit, unless it was evicted already.
    pub(super) fn mark_authenticated(&self) {
        // Servers mark the connection as authenticated on every request, so the usual case takes no lock.
        if !self.authenticated.load(Ordering::Relaxed)
            && self.slots.table().remove_unauthenticated(self.source, self.number).is_some()
        {
            self.authenticated.store(true, Ordering::Relaxed);
        }
    }
}

impl Table {
    const fn is_full(&self) -> bool {
        self.open >= self.max_open || self.unauthenticated >= self.max_unauthenticated
    }

    fn remove_unauthenticated(&mut self, source: IpAddr, number: u64) -> Option<CancellationToken> {
        self.update(source, |connections| connections.remove(&number))
    }

    /// Changes one source's unauthenticated connections, and keeps the count and the ranking in step.
    fn update<T>(&mut self, source: IpAddr, change: impl FnOnce(&mut BTreeMap<u64, CancellationToken>) -> T) -> T {
        let rank = |connections: &BTreeMap<u64, CancellationToken>| {
            connections.keys().next().map(|oldest| (connections.len(), Reverse(*oldest), source))
        };
        let mut connections = self.by_source.remove(&source).unwrap_or_default();
        if let Some(before) = rank(&connections) {
            self.ranking.remove(&before);
            self.unauthenticated -= connections.len();
        }
        let result = change(&mut connections);
        if let Some(after) = rank(&connections) {
            self.ranking.insert(after);
            self.unauthenticated += connections.len();
            self.by_source.insert(source, connections);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(slots: &ConnectionSlots, host: u8) -> ConnectionSlot {
        slots.acquire([192, 0, 2, host].into()).unwrap()
    }

    fn evicted<const N: usize>(slots: [&ConnectionSlot; N]) -> [bool; N] {
        slots.map(|slot| slot.handle.ended.is_cancelled())
    }

    #[test]
    fn a_flood_evicts_its_own_connections() {
        let slots = ConnectionSlots::with_limits(4, 4);
        let admin = take(&slots, 1);
        let flood: Vec<_> = (0..100).map(|_| take(&slots, 2)).collect();
        assert_eq!(evicted([&admin, &flood[0], &flood[96], &flood[97], &flood[99]]), [false, true, true, false, false]);
        drop((admin, flood));
        let table = slots.table();
        assert_eq!((table.open, table.unauthenticated, table.by_source.len(), table.ranking.len()), (0, 0, 0, 0));
    }

    #[test]
    fn among_equal_sources_the_oldest_connection_is_evicted() {
        let slots = ConnectionSlots::with_limits(3, 3);
        let taken = [2, 1, 3, 4].map(|host| take(&slots, host));
        assert_eq!(evicted(taken.each_ref()), [true, false, false, false]);
    }

    #[test]
    fn authenticated_connections_are_never_evicted() {
        let slots = ConnectionSlots::with_limits(2, 2);
        let first = take(&slots, 1);
        let second = take(&slots, 1);
        first.handle.mark_authenticated();
        let third = take(&slots, 1);
        assert_eq!(evicted([&first, &second]), [false, true]);
        second.handle.mark_authenticated();
        assert!(!second.handle.authenticated.load(Ordering::Relaxed), "an evicted slot cannot be authenticated");
        third.handle.mark_authenticated();
        drop(second);
        assert!(slots.acquire([192, 0, 2, 1].into()).is_none());
        drop(first);
        assert!(!slots.is_full());
    }

    #[test]
    fn the_descriptor_share_limits_only_unauthenticated_connections() {
        let slots = ConnectionSlots::with_limits(10, 1);
        let known = take(&slots, 1);
        known.handle.mark_authenticated();
        let older = take(&slots, 1);
        let newer = take(&slots, 1);
        assert_eq!(evicted([&known, &older, &newer]), [false, true, false]);
    }
}
