//! The applied state: `State` in memory for reads, the same rows on `state.db` so that a restart need not replay.
//!
//! openraft's state-machine worker owns [`StateStore`] and is the only writer. Many entries become one unsynced RocksDB
//! batch (`write_buffer`): row changes, revision, log time, last applied, membership. Batches lost in a power failure
//! are replayed from the Raft log, which is purged only up to a durable snapshot.
//!
//! ```text
//! CURRENT_STATE          names the live directory, replaced durably
//! state-0000000001/      RocksDB: one column family a table; the `Applied` record in `default`
//! snapshots/             see `snapshot`
//! ```

mod addresses;
mod current;
mod database;
mod shared;
mod state_machine;
mod write_buffer;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

pub(super) use database::{AppliedPosition, StateDatabase, read_checkpoint};
pub use shared::{Committed, SharedState};

use pflex_mdm_core::state::State;

use super::{
    fatal::FatalHook, network::fault_injection::FaultInjector, snapshot::SnapshotStore, store_error::StoreError,
    store_identity::StoreIdentity, timings::StageTimings,
};

/// The cluster metadata and its database, as the state machine that openraft drives.
pub struct StateStore {
    dir: PathBuf,
    identity: StoreIdentity,
    database: Arc<StateDatabase>,
    position: AppliedPosition,
    shared: SharedState,
    snapshots: Arc<SnapshotStore>,
    fatal: FatalHook,
    fault_injector: FaultInjector,
    timings: StageTimings,
}

impl StateStore {
    /// Creates an empty state in `dir`, replacing any existing one.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn create(dir: &Path, identity: StoreIdentity) -> Result<(), StoreError> {
        current::clear(dir)?;
        SnapshotStore::create(dir)?;
        let path = dir.join(current::FIRST);
        drop(StateDatabase::create(&path, identity.cluster)?);
        current::set_current(dir, current::FIRST)
    }

    /// Like [`create`](Self::create), but initialised with `state`. Returns the open database.
    pub(super) fn create_with(
        dir: &Path,
        identity: StoreIdentity,
        state: &State,
        position: &AppliedPosition,
    ) -> Result<StateDatabase, StoreError> {
        Self::create(dir, identity)?;
        let database = StateDatabase::open(&dir.join(current::FIRST), identity.cluster)?.0;
        database.write_state(state, position)?;
        Ok(database)
    }

    /// Opens the live state and loads every row.
    ///
    /// # Errors
    /// When it is damaged, of another cluster, of a newer format, or in use.
    pub fn open(dir: &Path, identity: StoreIdentity, fatal: FatalHook) -> Result<Self, StoreError> {
        let name = current::current(dir)?;
        current::remove_others(dir, &name)?;
        let snapshots = Arc::new(SnapshotStore::open(dir, identity.cluster)?);
        let (database, position, state) = StateDatabase::open(&dir.join(name), identity.cluster)?;
        let database = Arc::new(database);
        let shared = SharedState::new(state, &position, database.clone());
        let dir = dir.to_path_buf();
        Ok(Self {
            dir,
            identity,
            database,
            position,
            shared,
            snapshots,
            fatal,
            fault_injector: FaultInjector::default(),
            timings: StageTimings::default(),
        })
    }

    /// Sets the hooks with which tests inject faults into the Raft state machine.
    #[must_use]
    pub fn with_fault_injector(self, fault_injector: FaultInjector) -> Self {
        Self { fault_injector, ..self }
    }

    /// Makes the state machine record in `timings` when it applies Raft log entries.
    #[must_use]
    pub(super) fn with_timings(self, timings: StageTimings) -> Self {
        Self { timings, ..self }
    }

    /// Returns a read handle on the cluster metadata that this MDM has applied.
    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    /// Returns the Raft snapshot store, where received snapshots are staged.
    pub fn snapshots(&self) -> Arc<SnapshotStore> {
        self.snapshots.clone()
    }
}
