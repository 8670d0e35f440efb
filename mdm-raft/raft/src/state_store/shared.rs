//! Shared read access to the applied state. Readers pass a closure, so the lock guard never escapes.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, RwLock,
    atomic::{AtomicU64, Ordering},
};

use pflex_common::clock::MonotonicTime;
use pflex_mdm_core::state::{MapEvent, State};
use pflex_proto::ids::{ClusterGeneration, LogTime, Revision};
use tokio::sync::broadcast;

use super::{AppliedPosition, StateDatabase};
use crate::{
    group::MAX_PROPOSALS,
    replicated_clock::{LogClock, TooFarAhead},
};

/// How many batches of cluster map changes a subscriber may lag before it must read the full state again. Each command
/// makes one batch, and one replication round may have this many commands.
const EVENT_BATCHES: usize = MAX_PROPOSALS;

/// A notification of applied metadata changes, sent to subscribers in Raft log order.
#[derive(Clone, Debug)]
pub enum Committed {
    /// An applied Raft command changed the cluster map.
    Changed {
        /// The metadata revision of the Raft command that changed the cluster map.
        revision: Revision,
        /// The changes that one Raft command made to the cluster map.
        events: Arc<[MapEvent]>,
    },
    /// A Raft snapshot replaced the state, so subscribers must read the full state again.
    Replaced {
        /// The metadata revision after a Raft snapshot replaced the state.
        revision: Revision,
    },
}

/// A handle on the cluster metadata that this MDM has applied; clones share it.
#[derive(Clone)]
pub struct SharedState(Arc<Shared>);

struct Shared {
    // The cluster metadata: read often and briefly, and written once per batch of Raft log entries.
    state: RwLock<Versioned>,
    /// The cluster generation, copied out of `state` because every request reads it and must not wait for an apply.
    generation: AtomicU64,
    /// A revision at or after the last cluster map change by any command that this MDM has answered.
    map_revision: AtomicU64,
    clock: Mutex<LogClock>,
    /// The metadata database, which backups read: locking `state` for that long would block applying entries.
    database: Mutex<Arc<StateDatabase>>,
    events: broadcast::Sender<Committed>,
}

struct Versioned {
    state: State,
    revision: Revision,
}

impl SharedState {
    pub(super) fn new(state: State, position: &AppliedPosition, database: Arc<StateDatabase>) -> Self {
        Self(Arc::new(Shared {
            generation: AtomicU64::new(generation_of(&state)),
            map_revision: AtomicU64::new(position.map_revision.get()),
            state: RwLock::new(Versioned { state, revision: position.revision }),
            clock: Mutex::new(LogClock::new(position.log_time, MonotonicTime::now())),
            database: Mutex::new(database),
            events: broadcast::channel(EVENT_BATCHES).0,
        }))
    }

    /// Runs `f` on the applied state and returns its result with the state's revision. Keep `f` short, because it
    /// blocks apply.
    pub fn read<T>(&self, f: impl FnOnce(&State) -> T) -> (Revision, T) {
        let versioned = self.0.state.read().unwrap_or_else(PoisonError::into_inner);
        (versioned.revision, f(&versioned.state))
    }

    /// Subscribes to changes applied from now on. Subscribe before reading the state, then skip events up to the
    /// revision that was read.
    pub fn subscribe(&self) -> broadcast::Receiver<Committed> {
        self.0.events.subscribe()
    }

    /// Returns the current log time: the cluster clock with which this MDM would timestamp a Raft command.
    pub fn log_time(&self) -> LogTime {
        self.clock().now(MonotonicTime::now())
    }

    /// Advances log time (the cluster clock) to at least `heard`, the value reported by an SDS.
    pub fn catch_up(&self, heard: LogTime) -> Result<(), TooFarAhead> {
        self.clock().catch_up(heard, MonotonicTime::now())
    }

    /// Runs `f` on the cluster metadata under the write lock and returns its result.
    pub(super) fn apply<T>(&self, f: impl FnOnce(&mut State, &mut Revision) -> T) -> T {
        // Ignore lock poisoning: a panic in apply stops the process, so a half-applied state is not read for long.
        let mut versioned = self.0.state.write().unwrap_or_else(PoisonError::into_inner);
        let Versioned { state, revision } = &mut *versioned;
        let done = f(state, revision);
        self.0.generation.store(generation_of(state), Ordering::Release);
        done
    }

    /// The cluster generation, which each restore from backup raises (safety rule S19); 0 before its first command.
    pub fn generation(&self) -> ClusterGeneration {
        ClusterGeneration(self.0.generation.load(Ordering::Acquire))
    }

    /// Returns a revision at or after the last cluster map change by any command that this MDM has answered.
    pub fn map_revision(&self) -> Revision {
        Revision(self.0.map_revision.load(Ordering::Acquire))
    }

    /// Returns the RocksDB database that stores the applied cluster metadata.
    pub(crate) fn database(&self) -> Arc<StateDatabase> {
        self.0.database.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn replace(&self, state: State, position: &AppliedPosition, database: Arc<StateDatabase>) {
        let mut versioned = self.0.state.write().unwrap_or_else(PoisonError::into_inner);
        self.0.generation.store(generation_of(&state), Ordering::Release);
        *versioned = Versioned { state, revision: position.revision };
        drop(versioned);
        *self.0.database.lock().unwrap_or_else(PoisonError::into_inner) = database;
        self.clock().set_as_follower(position.log_time, MonotonicTime::now());
        self.publish(Committed::Replaced { revision: position.revision });
    }

    pub(super) fn publish(&self, committed: Committed) {
        let (Committed::Changed { revision, .. } | Committed::Replaced { revision }) = &committed;
        self.0.map_revision.store(revision.get(), Ordering::Release);
        // It is no error if nobody subscribes to applied metadata changes.
        drop(self.0.events.send(committed));
    }

    pub(super) fn clock(&self) -> MutexGuard<'_, LogClock> {
        self.0.clock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn generation_of(state: &State) -> u64 {
    state.cluster().map_or(0, |cluster| cluster.generation.get())
}
