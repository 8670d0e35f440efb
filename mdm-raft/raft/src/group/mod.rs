//! The handle to the local Raft member: the interface that the rest of the MDM uses.
//!
//! Raft runs on its own small tokio runtime, so that API traffic never delays a heartbeat; the handle may be used from
//! any runtime.

mod batcher;
mod check_quorum;
mod checkpoint;
mod commit_stall;
mod config;
mod early_election;
mod election_eligibility;
mod joint_consensus;
mod linearizable_read;
mod membership;
mod propose;
mod quorum;
mod shutdown;
mod silence;
mod standing;
mod startup;
mod store_watch;
mod superseded;
mod view;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize},
    },
};

use futures::future::BoxFuture;
use openraft::{EntryPayload, Raft};
use pflex_common::net::TlsContext;
use tokio::{
    runtime::Runtime,
    sync::{Semaphore, broadcast, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;

pub use super::{replicated_clock::TooFarAhead, state_store::Committed};
pub use config::GroupConfig;
pub use linearizable_read::ReadError;
pub use membership::{GroupStatus, MembershipError, Role};
pub use pflex_mdm_core::quorum::MemberStatus;
use pflex_proto::ids::{ClusterGeneration, LogTime, Revision};
pub use propose::{MAX_PROPOSALS, ProposeError, new_leadership};
pub use startup::OpenError;
pub use view::{LeaderInfo, LeaderView, Members};

use pflex_mdm_core::{
    command::Command,
    state::{RestoredState, State},
};

use super::{
    log_store::{SyncCount, SyncCounter, WeakLogStore},
    network::{
        link_probes::LinkProbes, quorum_contact::QuorumContact, removal::RemovalNotice, succession::Succession,
        vote_guard::RollbackCheck,
    },
    openraft_types::{MemberRecord, TypeConfig, log_id},
    restore::{self, InitialPosition},
    snapshot::SnapshotStore,
    state_store::{SharedState, StateStore},
    store_error::StoreError,
    store_identity::StoreIdentity,
    store_swap,
    timings::{StageLatencies, StageTimings},
};
use crate::watch::Watched;

/// The local member of the Raft group. Clones share it.
#[derive(Clone)]
pub struct Group(Arc<Inner>);

struct Inner {
    config: GroupConfig,
    dir: PathBuf,
    identity: StoreIdentity,
    listen_address: std::net::SocketAddr,
    raft: Raft<TypeConfig, StateStore>,
    shared: SharedState,
    snapshots: Arc<SnapshotStore>,
    leader: Watched<LeaderView>,
    members: Watched<Members>,
    quorum_contact: QuorumContact,
    link_probes: LinkProbes,
    succession: Succession,
    member_timers: Mutex<quorum::Timers>,
    /// Set while this MDM, as a leader without a quorum, sends no heartbeats (`silence`).
    is_silent: Arc<AtomicBool>,
    stall: commit_stall::CommitStall,
    removal: RemovalNotice,
    superseded: (watch::Sender<Option<ClusterGeneration>>, Watched<Option<ClusterGeneration>>),
    log: WeakLogStore,
    rollback_check: RollbackCheck,
    syncs: SyncCounter,
    timings: StageTimings,
    proposals: Semaphore,
    batcher: batcher::Batcher,
    /// The last term in which this MDM, as leader, committed the random marker that tells its history from those of
    /// MDMs with rolled-back files (safety rule S18).
    marked_term: AtomicU64,
    /// Held while the leader proposes its term's random marker, by which rolled-back MDM files are detected.
    marker_lock: tokio::sync::Mutex<()>,
    log_at_start: u64,
    /// The number of changes of the Raft voters in progress on this MDM.
    changes: AtomicUsize,
    relayed: Mutex<Option<tokio::sync::mpsc::Receiver<crate::RelayedCall>>>,
    server: Mutex<Option<JoinHandle<()>>>,
    stop: CancellationToken,
    runtime: Mutex<Option<Runtime>>,
}

impl Group {
    /// Creates an empty store in `dir`, which must not hold one. Call it only once per member: a member that loses its
    /// store must rejoin under a new id.
    ///
    /// # Errors
    /// When there is a store already, or the directory cannot be written.
    pub fn create_store(dir: &Path, identity: StoreIdentity) -> Result<(), StoreError> {
        startup::create_store(dir, identity)
    }

    /// Moves the store in `dir` to `previous-store` if it is that of `cluster`, whose creation was interrupted.
    ///
    /// # Errors
    /// When the directory cannot be read or written.
    pub fn abandon_store(dir: &Path, cluster: pflex_proto::ids::ClusterId) -> Result<(), StoreError> {
        match crate::store_identity::read(dir)? {
            Some((identity, _)) if identity.cluster == cluster => crate::store_swap::set_aside(dir),
            Some(_) | None => Ok(()),
        }
    }

    /// Creates the store of a single-member Raft group whose initial state is `restored` from a backup (safety rule
    /// S19).
    ///
    /// # Errors
    /// When there is a store already, or the directory cannot be written.
    pub fn restore_store(
        dir: &Path,
        identity: StoreIdentity,
        node: MemberRecord,
        restored: &RestoredState,
    ) -> Result<(), StoreError> {
        startup::refuse_existing(dir)?;
        // The Raft term and log index both begin at the restored revision, which is ahead of all earlier ones.
        let start = restored.revision.get().max(State::RESTORE_SKIP);
        let position =
            InitialPosition { last: log_id(start, start), revision: restored.revision, log_time: restored.log_time };
        restore::make_store(dir, identity, node, &restored.state, position)
    }

    /// Like [`restore_store`](Self::restore_store), for a store that replaces this member's at its next start. Blocks.
    pub fn prepare_next_store(&self, node: MemberRecord, restored: &RestoredState) -> Result<(), StoreError> {
        let identity = StoreIdentity { store: node.store, ..self.identity() };
        store_swap::prepare(&self.0.dir, |dir| Self::restore_store(dir, identity, node, restored))
    }

    /// Returns the commands in the log after `applied`, which may not be committed. Blocks.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn commands_after(&self, applied: Revision) -> Result<Vec<(Revision, LogTime, Command)>, StoreError> {
        let commands =
            self.0.log.entries_from(applied.get() + 1)?.into_iter().filter_map(|entry| match entry.payload {
                EntryPayload::Normal(it) => {
                    Some((Revision(entry.log_id.index), it.log_time, Command::clone(&it.command)))
                }
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            });
        Ok(commands.collect())
    }

    /// Refuses a directory as [`restore_store`](Self::restore_store) does, without writing to it.
    ///
    /// # Errors
    /// When `dir` holds a store.
    pub fn refuse_existing_store(dir: &Path) -> Result<(), StoreError> {
        startup::refuse_existing(dir)
    }

    /// Opens the store in `dir`, replays the entries that the state lacks, and starts the member.
    ///
    /// # Errors
    /// When the store is missing, belongs to another MDM, is damaged or in use, or the Raft port is taken.
    pub fn open(dir: &Path, config: GroupConfig) -> BoxFuture<'_, Result<Self, OpenError>> {
        // Boxed, so that openraft's core is compiled once, in this crate, and not again in each caller's.
        Box::pin(startup::open(dir, config))
    }

    /// Returns this MDM's cluster, id and store uuid.
    pub fn identity(&self) -> StoreIdentity {
        self.0.identity
    }

    /// Returns this MDM's TLS context.
    pub fn tls(&self) -> &TlsContext {
        &self.0.config.tls
    }

    /// Returns the bound address of the Raft port, which is useful when the configured port is 0.
    pub fn raft_address(&self) -> std::net::SocketAddr {
        self.0.listen_address
    }

    /// Returns the API calls that other MDMs relay to the Raft port; `None` after the first time.
    pub fn take_relayed_calls(&self) -> Option<tokio::sync::mpsc::Receiver<crate::RelayedCall>> {
        self.0.relayed.lock().ok()?.take()
    }

    /// Returns a watch on the current leader, as this MDM knows it.
    pub fn leader(&self) -> Watched<LeaderView> {
        self.0.leader.clone()
    }

    /// Returns a watch on the members' client addresses, as this MDM knows them.
    pub fn members(&self) -> Watched<Members> {
        self.0.members.clone()
    }

    /// Subscribes to the map changes of commands applied from now on. A subscriber that falls far behind gets a lag
    /// error and must relist.
    pub fn subscribe(&self) -> broadcast::Receiver<Committed> {
        self.0.shared.subscribe()
    }

    /// Returns a revision at or after the last cluster map change by any command that this MDM has answered.
    pub fn map_revision(&self) -> Revision {
        self.0.shared.map_revision()
    }

    /// Runs `f` on the cluster metadata as this MDM has applied it, however old that is.
    pub fn read_stale<T>(&self, f: impl FnOnce(&State) -> T) -> (Revision, T) {
        self.0.shared.read(f)
    }

    /// Returns the current log time (the Raft log's clock), as this MDM would stamp it on a command.
    pub fn log_time(&self) -> LogTime {
        self.0.shared.log_time()
    }

    /// Advances log time (the Raft log's clock) to at least `reported`, the value reported by an SDS.
    ///
    /// # Errors
    /// When `reported` is further ahead than an outage can explain.
    pub fn catch_up(&self, reported: LogTime) -> Result<(), TooFarAhead> {
        self.0.shared.catch_up(reported)
    }

    /// The cluster generation, which each restore from backup raises, as applied here (safety rule S19), without
    /// waiting for an apply; 0 before the first command.
    pub fn generation(&self) -> ClusterGeneration {
        self.0.shared.generation()
    }

    /// Whether the rollback check after startup is still running (`network::vote_guard`). While it is, pass
    /// callers' revisions to [`record_seen_revision`](Self::record_seen_revision), which reveals whether this member's
    /// files are stale.
    pub fn is_checking_rollback(&self) -> bool {
        !self.0.rollback_check.has_ended()
    }

    /// Records that `caller` has seen revision `revision` of the current cluster generation, as evidence for the
    /// startup check that this MDM's files were not rolled back.
    pub fn record_seen_revision(&self, caller: &str, revision: Revision) {
        self.0.rollback_check.record_seen_index(caller, revision.get());
    }

    /// Returns the index of this MDM's last Raft log entry at startup.
    pub fn log_at_start(&self) -> u64 {
        self.0.log_at_start
    }

    /// During the startup check for rolled-back files, returns the index of a committed entry that this MDM lacks and
    /// another MDM may have.
    pub fn missing_committed_index(&self) -> Option<u64> {
        self.0.rollback_check.missing_index(self.status().last_log)
    }

    /// Returns the latency histograms of syncing, committing and applying Raft log entries.
    pub fn stage_latencies(&self) -> &StageLatencies {
        self.0.timings.latencies()
    }

    /// Returns the counts of log writes and syncs, which show how well group commit batches.
    pub fn sync_count(&self) -> SyncCount {
        self.0.syncs.get()
    }
}
