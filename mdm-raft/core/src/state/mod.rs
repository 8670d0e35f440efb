//! The replicated state and what commands do to it: pure, no clock, no randomness, no I/O.
//!
//! Reading order: `model` (domain types), `table` and `rows` (storage format), `tracked_table` (a table that records
//! its changes), `tag` (indexes), `query` (lookups), [`feature`] (who may change what), `apply` (commands), `check`
//! (invariants), `map_events` and `limits`. The other modules have the queries and derived state of their features.
//!
//! Invariants:
//!
//! - the same commands give the same state, rows and outcomes on every MDM;
//! - loading the rows written by all applies reproduces the state: only what `load` derives lives in memory alone;
//! - a refused command changes nothing but its exactly-once session.

mod apply;
mod auth;
mod capacity;
mod check;
pub(crate) mod erasure;
pub mod feature;
mod kept_bytes;
pub mod limits;
mod map_events;
mod min_in_sync;
pub mod model;
mod name_index;
mod nodes;
mod nvme;
mod object_lookup;
mod pg_activation;
mod pool_totals;
mod project_bugs;
mod projects;
mod query;
mod reachability;
mod rebuild;
pub mod recovery;
mod replication;
pub mod rows;
mod slow_disks;
mod snapshot;
pub mod table;
mod tag;
mod tag_lookup;
#[cfg(test)]
mod tests;
mod tracked_table;
mod transfer_index;
mod verification;
mod volume_backup;
mod why;

use pflex_proto::ids::{LogTime, Revision};

pub use apply::{SnapshotObstacle, listed};
pub use auth::{
    bearer::{AuthenticatedCaller, BearerRejection},
    joining::{JoinApplicant, JoinRejection},
};
pub use capacity::{
    Allocation, CodedReports, DeviceReports, DeviceSpace, DoesNotFit, Operation, PoolHeadroom, PoolSpace, VolumeUsage,
};
pub(crate) use erasure::{describe_fault_domains, describe_survival};
pub use map_events::{MapChange, MapEvent, ObjectRef};
pub use nodes::{Daemon, Node, remote_host};
pub use projects::{ProjectUsage, Scope};
pub use query::{PgState, PoolUsage};
pub use rebuild::{
    moves::DrainBlocker,
    replacement::{MoveSuspension, RebuildOutlook, ReplicaTargets},
};
pub use recovery::restore_backup::{RestoreError, RestoredState};
pub use table::{RowChange, Table};
pub use tag::{Checksum, Tag};
pub use tracked_table::Tracked;
pub use verification::Unsettled;
pub use volume_backup::JobWait;
pub use why::{Cause, Explanation, describe_limits};

use self::{
    model::{
        Barrier, CaKey, CatalogPart, Cluster, ClusterMetrics, ControlDaemon, Counters, Device, Domain, Event,
        EvictionHold, FaultSet, Health, HeartbeatLog, HistoryRow, IoToken, Job, JoinToken, Mapping, MdmStores,
        NodeMetadata, Pg, PgReports, Policy, Pool, Position, Properties, RejectedTokens, ReportedTree, Sdc, Sds,
        SecretRow, Session, Settings, StoredOutcome, TokenChain, TrustedCa, Volume, VolumeTree,
    },
    name_index::NameIndex,
    pool_totals::PoolTotals,
    rows::{
        RowError,
        config::{ConfigKey, ConfigRow},
    },
};
use crate::command::Outcome;

/// The effects of applying one Raft command to the MDM state.
#[derive(Debug)]
pub struct Applied {
    /// The applied command's result, for the caller that proposed it.
    pub outcome: Outcome,
    /// The rows that the applied command changed, which the store writes in one batch.
    pub rows: Vec<RowChange>,
    /// The changes for watchers of the cluster map.
    pub events: Vec<MapEvent>,
}

/// A row that could not be loaded; the store is damaged or newer than this binary.
#[derive(Debug, thiserror::Error)]
#[error(
    "row {key:02x?} of table {table} cannot be loaded (the MDM metadata is damaged or from a newer release)",
    table = table.name()
)]
pub struct LoadError {
    /// The table of the MDM state whose row could not be loaded.
    pub table: Table,
    /// The key of the row of the MDM state that could not be loaded.
    pub key: Vec<u8>,
    /// Why the row failed to decode.
    #[source]
    pub source: RowError,
}

/// A row of the MDM state as it is stored on disk: table, key, value.
pub type StoredRow = (Table, Box<[u8]>, Box<[u8]>);

/// The replicated state of the cluster. A clone shares its rows, so a long read can work on one without a lock.
#[derive(Clone, Default)]
pub struct State {
    config: Tracked<ConfigRow>,
    secrets: Tracked<SecretRow>,
    sessions: Tracked<Session>,
    outcomes: Tracked<StoredOutcome>,
    domains: Tracked<Domain>,
    pools: Tracked<Pool>,
    fault_sets: Tracked<FaultSet>,
    sds: Tracked<Sds>,
    devices: Tracked<Device>,
    sdcs: Tracked<Sdc>,
    control_daemons: Tracked<ControlDaemon>,
    history: Tracked<HistoryRow>,
    metadata: Tracked<NodeMetadata>,
    health: Tracked<Health>,
    heartbeats: Tracked<HeartbeatLog>,
    metrics: Tracked<ClusterMetrics>,
    pgs: Tracked<Pg>,
    volumes: Tracked<Volume>,
    trees: Tracked<VolumeTree>,
    barriers: Tracked<Barrier>,
    policies: Tracked<Policy>,
    reported_trees: Tracked<ReportedTree>,
    catalog_parts: Tracked<CatalogPart>,
    jobs: Tracked<Job>,
    mappings: Tracked<Mapping>,
    properties: Tracked<Properties>,
    tokens: Tracked<IoToken>,
    bad_tokens: Tracked<RejectedTokens>,
    events: Tracked<Event>,
    pg_reports: Tracked<PgReports>,
    accounts: apply::Accounts,
    authorities: Tracked<TrustedCa>,
    authority_keys: Tracked<CaKey>,
    join_tokens: Tracked<JoinToken>,
    backups: apply::BackupTables,
    peers: apply::Peers,
    replications: Tracked<model::Replication>,
    host_secrets: Tracked<model::HostSecrets>,
    shared_alerts: Tracked<model::SharedAlerts>,
    projects: Tracked<model::Project>,
    differences: Tracked<model::Difference>,
    node_records: Tracked<model::NodeRecord>,
    upgrades: Tracked<model::Upgrade>,
    /// Indexes from object names to ids, derived from the tables after each apply and at load.
    names: NameIndex,
    /// Per-pool totals such as capacity, derived from the tables and never stored.
    totals: PoolTotals,
}

/// Runs the same code on every table of the MDM state. A table that is not listed does not compile.
macro_rules! each_table {
    ($state:expr, $table:ident => $code:expr) => {{
        each_table!(@ $state, $table => $code; config secrets sessions outcomes domains pools fault_sets sds devices
            sdcs control_daemons history metadata health heartbeats metrics pgs volumes trees barriers policies
            reported_trees catalog_parts jobs mappings properties tokens bad_tokens events pg_reports accounts
            authorities authority_keys join_tokens backups peers replications host_secrets shared_alerts projects
            differences node_records upgrades);
    }};
    (@ $state:expr, $table:ident => $code:expr; $($field:ident)*) => {
        let State { $($field,)* names: _, totals: _ } = $state;
        $({ let $table = $field; $code; })*
    };
}
use each_table;

impl State {
    /// Builds the state from a store's rows, which may come in any order.
    ///
    /// # Errors
    /// At the first row that does not decode.
    pub fn load(rows: impl Iterator<Item = StoredRow>) -> Result<Self, LoadError> {
        let mut state = Self::default();
        for (table, key, value) in rows {
            state.load_row(table, &key, &value).map_err(|source| LoadError { table, key: key.into(), source })?;
        }
        state.names = NameIndex::build(&state);
        state.totals = PoolTotals::compute(&state);
        Ok(state)
    }

    fn load_row(&mut self, stored_in: Table, key: &[u8], value: &[u8]) -> Result<(), RowError> {
        each_table!(self, table => if let Some(result) = table.load(stored_in, key, value) { return result });
        Err(RowError::Key { key: key.to_vec() })
    }

    /// Returns whether the current command has changed anything but bookkeeping.
    fn has_effects(&self) -> bool {
        each_table!(self, table => if table.has_effects() { return true });
        false
    }

    /// Returns every row of the MDM state in its stored encoding.
    pub fn dump(&self) -> Vec<StoredRow> {
        let mut rows = Vec::new();
        each_table!(self, table => rows.extend(table.dump()));
        rows
    }

    /// Returns the Raft log position of the last command applied.
    pub fn position(&self) -> Position {
        match self.config.get(ConfigKey::Position) {
            Some(ConfigRow::Position(position)) => *position,
            _ => Position::default(),
        }
    }

    /// Raft log index of the last command applied.
    pub fn revision(&self) -> Revision {
        self.position().revision
    }

    /// Log time of the last command applied.
    pub fn log_time(&self) -> LogTime {
        self.position().log_time
    }

    /// Returns the cluster's identity, or `None` before the bootstrap command.
    pub fn cluster(&self) -> Option<&Cluster> {
        match self.config.get(ConfigKey::Cluster) {
            Some(ConfigRow::Cluster(cluster)) => Some(cluster),
            _ => None,
        }
    }

    fn counters(&self) -> Counters {
        match self.config.get(ConfigKey::Counters) {
            Some(ConfigRow::Counters(counters)) => counters.clone(),
            _ => Counters::default(),
        }
    }

    /// Returns the cluster settings.
    pub fn settings(&self) -> Settings {
        match self.config.get(ConfigKey::Settings) {
            Some(ConfigRow::Settings(settings)) => settings.clone(),
            _ => Settings::default(),
        }
    }

    /// Whether a restore from backup is not over yet (safety rule S19).
    pub fn is_recovering(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.recovering)
    }

    /// Whether all MDMs and servers are known to run 0.7.0 or later, for good.
    pub fn has_content_checks(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.content_checks)
    }

    /// Returns the UUID of the data store that each MDM id belongs to.
    pub fn mdm_stores(&self) -> MdmStores {
        match self.config.get(ConfigKey::MdmStores) {
            Some(ConfigRow::MdmStores(stores)) => stores.clone(),
            _ => MdmStores::default(),
        }
    }

    /// Returns the last time that the mass-failure guard kept an MDM leader from declaring most servers down (safety
    /// rule S23), if ever.
    pub fn eviction_hold(&self) -> Option<EvictionHold> {
        match self.config.get(ConfigKey::EvictionHold) {
            Some(ConfigRow::EvictionHold(hold)) => Some(*hold),
            _ => None,
        }
    }

    fn token_chain(&self) -> TokenChain {
        match self.config.get(ConfigKey::TokenChain) {
            Some(ConfigRow::TokenChain(chain)) => *chain,
            _ => TokenChain::default(),
        }
    }
}

/// Two MDM states are equal when their tables are.
impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.dump() == other.dump()
    }
}

/// Prints row counts only: the tables are large and hold secrets (invariant I7).
impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State")
            .field("position", &self.position())
            .field("sds", &self.sds.len())
            .field("pgs", &self.pgs.len())
            .field("volumes", &self.volumes.len())
            .finish_non_exhaustive()
    }
}
