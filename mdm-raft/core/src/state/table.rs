//! The tables of `state.db` and what an apply changes in them.

macro_rules! tables {
    ($($(#[$doc:meta])* $table:ident = $name:literal,)*) => {
        /// A table of the replicated state: one column family each.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Table {
            $($(#[$doc])* $table,)*
        }

        impl Table {
            /// Every table of the MDM's replicated state.
            pub const ALL: &'static [Self] = &[$(Self::$table),*];

            /// Returns the column family name, which is part of the on-disk format and must never change.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$table => $name,)*
                }
            }
        }
    };
}

tables! {
    /// Cluster identity, id counters, Raft log position and IO token hash chain; also the properties of objects
    /// (`rows::properties`).
    Config = "config",
    /// Generations of the cluster secret that signs IO tokens.
    Secrets = "secrets",
    /// Exactly-once sessions (safety rule S17).
    Sessions = "sessions",
    /// The outcomes of commands, stored for retries by session and sequence number.
    SessionOutcomes = "session_outcomes",
    /// Protection domains.
    ProtectionDomains = "protection_domains",
    /// Storage pools.
    StoragePools = "storage_pools",
    /// Fault sets.
    FaultSets = "fault_sets",
    /// SDSs.
    SdsNodes = "sds_nodes",
    /// Devices.
    Devices = "devices",
    /// SDCs.
    SdcClients = "sdc_clients",
    /// Registered MDMs and consoles.
    ClusterNodes = "cluster_nodes",
    /// The last registrations of every component.
    RegistrationHistory = "registration_history",
    /// Host information of components.
    NodeMetadata = "node_metadata",
    /// Samples of heartbeat statistics.
    HeartbeatLog = "heartbeat_log",
    /// Samples of cluster-wide metrics.
    ClusterMetrics = "cluster_metrics",
    /// ACTIVE, STALE or DOWN, per component.
    ComponentHealth = "component_health",
    /// Placement groups.
    PlacementGroups = "replicas",
    /// Volumes.
    Volumes = "volumes",
    /// Volume trees, snapshot barriers, schedules, catalog parts, backups, peers, replications, projects, nodes,
    /// and chunks whose replicas differ.
    DataProtection = "snapshots",
    /// Rebuild, drain and rebalance jobs.
    RebuildJobs = "rebuild_jobs",
    /// Which SDC may use which volume.
    VolumeMappings = "volume_mappings",
    /// Issued IO tokens and their use.
    IoTokens = "io_tokens",
    /// Counts of IO tokens that SDSs rejected, by source.
    RejectedTokens = "bad_tokens",
    /// The most recent audit events.
    Events = "events",
    /// Placement group configurations that devices report after a restore.
    PgReports = "group_reports",
    /// User accounts.
    Users = "users",
    /// Password hashes.
    Passwords = "passwords",
    /// Login sessions, API keys and one-time login codes.
    Credentials = "credentials",
    /// Certificates of the cluster's certificate authorities (CAs).
    Authorities = "authorities",
    /// Private keys of the CAs.
    AuthorityKeys = "authority_keys",
    /// Secrets that metadata backups omit: join tokens, and the keys of backup targets, peers and NVMe hosts.
    UnexportedSecrets = "join_tokens",
}

/// One row of the MDM state that applying a command wrote (`Some`) or deleted (`None`).
#[derive(Clone, PartialEq, Eq)]
pub struct RowChange {
    /// The table of the MDM state that holds the changed row.
    pub table: Table,
    /// The changed row's key, big-endian so that the store sorts by id.
    pub key: Vec<u8>,
    /// The encoded row, a format byte followed by protobuf; `None` if the row was deleted.
    pub value: Option<Vec<u8>>,
}

/// Omits the changed row's value, because rows hold secrets that must never be logged (invariant I7).
impl std::fmt::Debug for RowChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowChange")
            .field("table", &self.table)
            .field("key", &self.key)
            .field("bytes", &self.value.as_ref().map(Vec::len))
            .finish()
    }
}
