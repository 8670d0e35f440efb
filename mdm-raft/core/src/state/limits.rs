//! The limits that the state machine enforces (invariant I10), mostly four times PowerFlex's documented limits.
//!
//! They are part of the meaning of commands, so changing one requires a new `COMMAND_VERSION`.

/// Maximum number of protection domains.
pub const MAX_DOMAINS: usize = 1_024;
/// Maximum number of pools.
pub const MAX_POOLS: usize = 4_096;
/// Maximum number of fault sets: one for each SDS.
pub const MAX_FAULT_SETS: usize = 2_048;
/// Maximum number of servers (SDSs).
pub const MAX_SDS: usize = 2_048;
/// Maximum number of devices in the cluster: eight per SDS on average.
pub const MAX_DEVICES: usize = 16_384;
/// Maximum number of clients (SDCs).
pub const MAX_SDCS: usize = 8_192;
/// NVMe hosts, which also count as clients. Every gateway knows all of them.
pub const MAX_HOSTS: usize = 1_024;
/// Networks of one NVMe host. The cluster map carries those of all hosts.
pub const MAX_HOST_NETWORKS: usize = 32;
/// NVMe gateways. Each has 1,000 of a host's 65,520 controller ids.
pub const MAX_GATEWAYS: usize = 64;
/// Claims of one NVMe host. The count has 24 bits in the ids of writes.
pub const MAX_CLAIMS: u32 = (1 << 24) - 2;
/// Maximum number of registered MDMs and web consoles.
pub const MAX_CONTROL_DAEMONS: usize = 1_024;
/// MDM ids ever used; each replaced MDM adds one.
pub const MAX_MDM_IDS: usize = 4_096;
/// Maximum number of volumes.
pub const MAX_VOLUMES: usize = 524_288;
/// Snapshots of one volume: PowerFlex's documented limit.
pub const MAX_SNAPSHOTS_PER_VOLUME: usize = 126;
/// Volumes in one volume tree. Every change sends the whole tree to all servers of its pool.
pub const MAX_TREE_VOLUMES: usize = 1_024;
/// Volumes in one snapshot barrier.
pub const MAX_BARRIER_VOLUMES: usize = 1_024;
/// Concurrent volume moves. They share each device's copy capacity, so more would not finish sooner.
pub const MAX_CONCURRENT_MOVES: usize = 16;
/// Snapshot schedules. Each is checked every second.
pub const MAX_POLICIES: usize = 256;
/// Retention levels of one schedule, such as hours, days, weeks, months and years.
pub const MAX_POLICY_LEVELS: usize = 6;
/// Open snapshot barriers. All are scanned on name checks and after each change of primaries.
pub const MAX_BARRIERS: usize = 256;
/// Bytes of a snapshot's full name. `a@b@c` is a snapshot of a writable snapshot.
pub const MAX_SNAPSHOT_NAME_BYTES: usize = 255;
/// The longest deletion protection that one command can give a snapshot: ten years. A protection cannot be shortened.
pub const MAX_PROTECTED_MS: u64 = 3_653 * 86_400_000;
/// Backup targets. Each keeps one internal snapshot of every volume that was backed up to it.
pub const MAX_BACKUP_TARGETS: usize = 16;
/// Workers of one backup target.
pub const MAX_BACKUP_WORKERS: usize = 64;
/// Backup schedules: one for each snapshot schedule.
pub const MAX_BACKUP_SCHEDULES: usize = 256;
/// Unfinished backup jobs: one for each backup schedule, and as many again.
pub const MAX_BACKUP_JOBS: usize = 512;
/// Unfinished backups of one volume. Each holds an internal snapshot, which adds a layer to the volume.
pub const MAX_BACKUP_JOBS_PER_VOLUME: usize = 16;
/// Finished backup jobs that stay in the job list. The events have a longer record.
pub const MAX_BACKUP_JOBS_KEPT: usize = 256;
/// Backups of one target that are remembered as damaged. The oldest are forgotten first.
pub const MAX_DAMAGED_BACKUPS: usize = 128;
/// Finished rebuild, drain and rebalance jobs kept per pool, so that a flapping disk cannot evict other pools' history.
pub const MAX_JOBS_KEPT: usize = 8;
/// Maximum length of the stored reason for a rebuild job.
pub const MAX_JOB_REASON_BYTES: usize = 256;
/// Mappings of one volume: every watcher of the cluster map gets them all with each change.
pub const MAX_MAPPINGS_PER_VOLUME: usize = 1_024;
/// Maximum size of a volume: 1 PiB.
pub const MAX_VOLUME_BYTES: u64 = 1 << 50;
/// Placement groups (PGs) per pool. One command writes all their rows when the pool is placed or split, and one map
/// update of at most 4 MiB carries them.
pub const MAX_PGS_PER_POOL: u32 = 16_384;
/// PGs per pool up to command version 9.
pub const OLD_MAX_PGS_PER_POOL: u32 = 4_096;
/// PGs per coded pool. A further split would separate shards that share a row on their holders.
pub const MAX_PGS_PER_CODED_POOL: u32 = 4_096;
/// Replica moves per command. Each briefly pauses its PG's IO, and the next command follows a second later.
pub const MAX_MOVES: usize = 512;
/// Maximum number of replicas per placement group.
pub const MAX_COPIES: u32 = 4;
/// Maximum length of an object's name.
pub const MAX_NAME_BYTES: usize = 63;
/// Maximum number of user-defined labels on one object. Every MDM holds them in memory.
pub const MAX_LABELS: usize = 16;
/// Maximum length of the value of a user-defined label.
pub const MAX_LABEL_BYTES: usize = 255;
/// Maximum length of free text in the MDM state, such as an address, a version or a path.
pub const MAX_TEXT_BYTES: usize = 1_024;
/// Maximum number of devices that a server may list when it registers.
pub const MAX_DEVICES_PER_SDS: usize = 64;
/// Maximum number of PG configuration proposals, volumes or IO token usage reports in one command, so that one apply
/// stays short.
pub const MAX_BATCH: usize = 16_384;
/// Unreachable servers that one client may report; further ones are omitted.
pub const MAX_UNREACHABLE: usize = 64;
/// Maximum number of volumes that a client reports as blocked by one unreachable server.
pub const MAX_WAITING_VOLUMES: usize = 64;
/// Per-IO tokens issued by one command. Each leaves a record, and the result is kept for retries.
pub const MAX_PER_IO_TOKENS: usize = 512;
/// Failure detection verdicts per command; enough for all SDSs of a typical pool. Each adds text to the audit event.
pub const MAX_VERDICTS: usize = 512;

/// Volumes are thin: their sizes may add up to this many times what the pool can hold (its devices' bytes divided by
/// the copies). Five is what PowerFlex allows at most; beyond it a pool can fill up faster than anyone can react.
pub const OVERCOMMIT_RATIO: u64 = 5;

/// PGs in one device report after a restore from backup (safety rule S19), at about 100 bytes each.
pub const MAX_REPORTED_PGS: usize = 1_024;
/// Volumes in one report of a device after a restore: three bytes each, as a rule.
pub const MAX_REPORTED_VOLUMES: usize = 16_384;
/// PGs that devices report after a restore but the backup lacks, because their pools were created later.
pub const MAX_UNKNOWN_PGS: usize = 65_536;
/// Volume trees that devices report after a restore. Every volume may have one, and deleted ones count too.
pub const MAX_REPORTED_TREES: usize = 2 * MAX_VOLUMES;
/// Maximum number of 512 KiB parts in which a server uploads its stored cluster map after a restore: twice the map of a
/// cluster with the most volumes.
pub const MAX_CATALOG_PARTS: usize = 512;

/// Maximum number of open exactly-once sessions of API clients.
pub const MAX_SESSIONS: usize = 65_536;
/// Maximum number of command outcomes stored for a client's retries until it acknowledges them (safety rule S17); one
/// of 4 KiB or more counts as several. Beyond it, requests are refused until the client acknowledges some.
pub const MAX_OUTCOMES_PER_SESSION: u32 = 1_024;
/// An idle exactly-once session expires after this long: longer than any retry deadline, yet short enough that one CLI
/// call per second keeps only a few thousand open.
pub const SESSION_IDLE_MS: u64 = 3_600_000;

pub use pflex_base::grace::{REVOKED_WITHIN_MS, TOKEN_LIFETIME_MS};

/// The most terms of the grace that are not retired. Further changes wait.
pub const MAX_GRACE_TERMS: usize = 8;
/// How long an expired IO token stays in `io_tokens` for the audit.
pub const TOKEN_RETENTION_MS: u64 = 600_000;
/// Maximum number of IO token records; beyond it the oldest are dropped, even before their retention ends.
pub const MAX_TOKENS: usize = 262_144;
/// Distinct senders of rejected IO tokens that are tracked, so that forged identities cannot grow the table without
/// bound.
pub const MAX_REJECTION_SOURCES: usize = 4_096;
/// A sender of rejected IO tokens may be dropped from the table after this long without one: a day.
pub const REJECTION_SOURCE_RETENTION_MS: u64 = 24 * 3_600_000;
/// The minimum interval between audit events about one sender of rejected IO tokens.
pub const REJECTION_EVENT_INTERVAL_MS: u64 = 60_000;
/// Audit events kept: days of a busy cluster, some twenty megabytes.
pub const MAX_EVENTS: usize = 65_536;
/// Samples of heartbeat statistics kept: an hour at one per minute, each covering all components.
pub const MAX_HEARTBEAT_SAMPLES: usize = 60;
/// Samples of cluster-wide totals kept: a day at one per minute.
pub const MAX_METRIC_SAMPLES: usize = 1_440;
/// Maximum number of values in one sample of cluster-wide metrics.
pub const MAX_METRICS_PER_SAMPLE: usize = 128;
/// The maximum registration count of a component. An SDC packs the count into the bits above its other counters.
pub const MAX_REGISTRATIONS: u64 = 1 << 20;
/// Maximum number of process starts kept in a component's registration history.
pub const MAX_REGISTRATIONS_KEPT: usize = 16;

/// Maximum number of projects. A change of one sends all of them to each watcher of the cluster map.
pub const MAX_PROJECTS: usize = 1_024;

/// How long a project's credential may protect a snapshot, whose space not even an administrator can free meanwhile.
pub const MAX_PROJECT_PROTECTION_MS: u64 = 30 * 86_400_000;

/// Maximum number of unexpired join tokens of one project, so that no project can fill their table.
pub const MAX_PROJECT_JOIN_TOKENS: usize = MAX_JOIN_TOKENS / 4;

/// Returns how many rows of another table one project may cause, given the table's limit.
pub fn share_of(limit: usize) -> usize {
    #[cfg(test)]
    if HAS_TINY_SHARES.get() {
        return if limit == MAX_VOLUMES { 16 } else { 2 };
    }
    limit / 4
}

#[cfg(test)]
thread_local! {
    /// Lets a short test reach every share.
    pub(super) static HAS_TINY_SHARES: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Maximum number of user accounts.
pub const MAX_USERS: usize = 1_024;
/// Logins, API keys and login codes in total.
pub const MAX_CREDENTIALS: usize = 16_384;
/// Join tokens, including used ones that have not expired.
pub const MAX_JOIN_TOKENS: usize = 4_096;
/// The longest lifetime of a join token, which is meant for prompt use.
pub const MAX_JOIN_TOKEN_MS: u64 = 30 * 86_400_000;
/// CA generations trusted at once: the signing one and its predecessors.
pub const MAX_TRUSTED_CAS: usize = 4;
/// Bytes of a CA's cross-signed certificates.
pub const MAX_CROSS_SIGNED_BYTES: usize = 8 << 10;
/// The time within which every running process trusts a new CA and has a certificate from it. Processes check every ten
/// minutes and wait an hour before renewing.
pub const CA_OVERLAP_MS: u64 = 2 * 3_600_000;
/// Logins per user; enough for a browser and a shell on each machine. A further login ends the oldest.
pub const MAX_LOGINS_PER_USER: usize = 32;
/// The lifetime of a login's access token for the API.
pub const ACCESS_TOKEN_MS: u64 = 15 * 60_000;
/// The idle timeout of a login: a working day.
pub const LOGIN_IDLE_MS: u64 = 12 * 3_600_000;
/// The maximum lifetime of a login, even in constant use.
pub const LOGIN_LIFETIME_MS: u64 = 30 * 24 * 3_600_000;
/// The lifetime of the code in a login link.
pub const LOGIN_CODE_MS: u64 = 10 * 60_000;
/// Maximum number of distinct denied API callers in one audit event.
pub const MAX_REFUSED_CALLERS: usize = 64;
/// Bytes of a volume's wrapped key: 92 today.
pub const MAX_WRAPPED_KEY_BYTES: usize = 256;
/// Wrapped keys that one command replaces. Each changes a volume with all its snapshots and clones in one map update.
pub const MAX_REWRAPPED_KEYS: usize = 64;

/// The maximum number of other clusters that this one replicates with.
pub const MAX_PEERS: usize = 16;
/// The maximum number of clients that transfer data for one peer.
pub const MAX_PEER_WORKERS: usize = 16;
/// The maximum number of replications. Each takes a snapshot barrier and a few Raft commands per transfer.
pub const MAX_REPLICATIONS: usize = 256;
/// The maximum number of volumes in one replication; their description must fit into one small request.
pub const MAX_REPLICATED_VOLUMES: usize = 64;
/// The most recovery points that a primary keeps: those that the peer has or is receiving, and a new one.
pub const MAX_RECOVERY_POINTS: usize = 6;
/// The shortest recovery point objective. A transfer starts every third of it.
pub const MIN_RPO_MS: u64 = 15_000;
/// The longest recovery point objective; backups serve longer ones better.
pub const MAX_RPO_MS: u64 = 24 * 3_600_000;

/// Differing chunks that are recorded: 64 GiB of data. A PG with a further one counts as unverified.
pub const MAX_DIFFERENCES: usize = 65_536;
