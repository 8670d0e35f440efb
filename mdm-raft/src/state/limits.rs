//! What the state machine refuses to exceed (I10): PowerFlex's documented limits times four.
//!
//! They are part of what a command means: changing one is a change of `COMMAND_VERSION`.

/// Protection domains.
pub const MAX_DOMAINS: usize = 1_024;
/// Pools.
pub const MAX_POOLS: usize = 4_096;
/// Fault sets: one for each SDS at most.
pub const MAX_FAULT_SETS: usize = 2_048;
/// SDSs.
pub const MAX_SDS: usize = 2_048;
/// Devices, eight per SDS.
pub const MAX_DEVICES: usize = 16_384;
/// SDCs.
pub const MAX_SDCS: usize = 8_192;
/// Registered MDMs and consoles.
pub const MAX_NODES: usize = 1_024;
/// Ids that MDMs ever had: one more with each node that is replaced.
pub const MAX_MDM_IDS: usize = 4_096;
/// Volumes.
pub const MAX_VOLUMES: usize = 524_288;
/// Snapshots of one volume: PowerFlex's documented limit.
pub const MAX_SNAPSHOTS_PER_VOLUME: usize = 126;
/// Volumes of one tree, which each change of it sends to all servers of its pool.
pub const MAX_TREE_VOLUMES: usize = 1_024;
/// Volumes that go over to a new layer at one moment.
pub const MAX_CUT_VOLUMES: usize = 1_024;
/// Schedules of snapshots: each is looked at every second.
pub const MAX_POLICIES: usize = 256;
/// Levels of one: hours, days, weeks, months and years.
pub const MAX_POLICY_LEVELS: usize = 6;
/// Cuts that are open at a time: each is looked through for names and after each change of primaries.
pub const MAX_CUTS: usize = 256;
/// Bytes of a snapshot's name with those of its volumes before it: `a@b@c` is a snapshot of a snapshot that was
/// written.
pub const MAX_SNAPSHOT_NAME_BYTES: usize = 255;
/// How long a snapshot can be protected at a time: ten years. A mistake cannot be taken back.
pub const MAX_PROTECTED_MS: u64 = 3_653 * 86_400_000;
/// Finished rebuilds, drains and rebalances kept of each pool: a day of one disk that comes and goes does not push out those of other pools.
pub const MAX_JOBS_KEPT: usize = 8;
/// Bytes kept of what opened a rebuild.
pub const MAX_JOB_WHY_BYTES: usize = 256;
/// Mappings of one volume: every watcher gets them all with each change.
pub const MAX_MAPPINGS_PER_VOLUME: usize = 1_024;
/// Bytes of a volume: 1 PiB.
pub const MAX_VOLUME_BYTES: u64 = 1 << 50;
/// Placement groups of a pool; all are rows of one command when the pool is placed.
pub const MAX_PGS_PER_POOL: u32 = 4_096;
/// Copies that one command moves: each move stops its group's IO for a moment, and the next command follows a second later.
pub const MAX_MOVES: usize = 512;
/// Copies of a placement group.
pub const MAX_COPIES: u32 = 4;
/// Bytes of a name.
pub const MAX_NAME_BYTES: usize = 63;
/// Labels of one object. They are notes, and every MDM holds them in memory.
pub const MAX_LABELS: usize = 16;
/// Bytes of a label's value.
pub const MAX_LABEL_BYTES: usize = 255;
/// Bytes of an address, a version or a path.
pub const MAX_TEXT_BYTES: usize = 1_024;
/// Devices one registration may list.
pub const MAX_DEVICES_PER_SDS: usize = 64;
/// Proposals, volumes or token uses in one command, so that one apply stays short.
pub const MAX_BATCH: usize = 16_384;
/// Servers that one client may say it does not reach; the others are not named.
pub const MAX_UNREACHED: usize = 64;
/// Volumes that are named as waiting for one of them.
pub const MAX_WAITING_VOLUMES: usize = 64;
/// Operations that one command issues tokens for: each leaves a record, and its answer is kept for repeats.
pub const MAX_PLANS: usize = 512;
/// Verdicts about SDSs in one command: all of a pool of the usual size at once. Each leaves its words in the event.
pub const MAX_VERDICTS: usize = 512;

/// Volumes are thin: their sizes may add up to this many times what the pool can hold (its devices' bytes divided by
/// the copies). Five is what PowerFlex allows at most; beyond it a pool can fill up faster than anyone can react.
pub const OVERCOMMIT_RATIO: u64 = 5;

/// Groups in one report of a device after a restore (S19): some 100 bytes each.
pub const MAX_REPORTED_GROUPS: usize = 1_024;
/// Volumes in one report of a device after a restore: three bytes each, as a rule.
pub const MAX_REPORTED_VOLUMES: usize = 16_384;
/// Groups that devices report after a restore and the backup does not know: pools that came after it.
pub const MAX_UNKNOWN_GROUPS: usize = 65_536;
/// Parts of a server's catalog, of 512 KiB each: twice the map of a cluster with the most volumes.
pub const MAX_CATALOG_PARTS: usize = 512;

/// Sessions open at once.
pub const MAX_SESSIONS: usize = 65_536;
/// Outcomes kept above a client's low-water mark (S17), one of 4 KiB and more counting for several; a client with more in
/// flight is refused until it moves it.
pub const MAX_OUTCOMES_PER_SESSION: u32 = 1_024;
/// A session unused for this long is forgotten: longer than any deadline of a retry, short enough that a command line
/// run each second holds a few thousand.
pub const SESSION_IDLE_MS: u64 = 3_600_000;

/// How long a token is good (S21).
pub const TOKEN_LIFE_MS: u64 = 60_000;
/// No token of before a revocation is good anywhere after this (S20): 68.5 s of real time bound it on an SDS that hears no
/// MDM, by the proof in the SDS's `admission::freshness`; the rest is for clocks that run apart (500 ppm are 34 ms).
pub const REVOKED_WITHIN_MS: u64 = 68_500 + 1_500;
/// How long an expired token stays in `io_tokens` for the audit.
pub const TOKEN_RETENTION_MS: u64 = 600_000;
/// Rows of `io_tokens`; beyond it the oldest go first, even before their retention ends.
pub const MAX_TOKENS: usize = 262_144;
/// Sources of refused tokens told apart: somebody who makes up names fills the table, and no more.
pub const MAX_BAD_SOURCES: usize = 4_096;
/// A source of refused tokens that was silent for so long makes room for another: a day.
pub const BAD_SOURCE_RETENTION_MS: u64 = 24 * 3_600_000;
/// Between two events about one source of refused tokens.
pub const BAD_SOURCE_TOLD_EVERY_MS: u64 = 60_000;
/// Events kept: days of a busy cluster, some twenty megabytes.
pub const MAX_EVENTS: usize = 65_536;
/// Samples of heartbeats kept: an hour of one a minute, each with all components.
pub const MAX_HEARTBEAT_SAMPLES: usize = 60;
/// Samples of sums over the cluster kept: a day of one a minute.
pub const MAX_METRIC_SAMPLES: usize = 1_440;
/// Metrics of one sample.
pub const MAX_METRICS_PER_SAMPLE: usize = 128;
/// Registrations that a component can count: what an SDC makes of them fits above its other counters.
pub const MAX_REGISTRATIONS: u64 = 1 << 20;
/// Registrations remembered per component.
pub const MAX_REGISTRATIONS_KEPT: usize = 16;

/// People.
pub const MAX_USERS: usize = 1_024;
/// Sessions of people, keys of programs and codes, all together.
pub const MAX_CREDENTIALS: usize = 16_384;
/// Tokens to join with that were not used, and those that were as long as their time lasts.
pub const MAX_JOIN_TOKENS: usize = 4_096;
/// A token to join with is for now, not for the drawer.
pub const MAX_JOIN_TOKEN_MS: u64 = 30 * 86_400_000;
/// Generations of the authority that are trusted at a time: one that signs, and those before it.
pub const MAX_AUTHORITIES: usize = 4;
/// Bytes of an authority's certificates by those before it.
pub const MAX_BETWEEN_BYTES: usize = 8 << 10;
/// By then every process that runs has a certificate of a new authority, and trusts it: they look each ten minutes, and wait for an
/// hour.
pub const AUTHORITY_OVERLAP_MS: u64 = 2 * 3_600_000;
/// Sessions of one user: a browser and a shell on each of his machines. The oldest one ends for a further one.
pub const MAX_LOGINS_PER_USER: usize = 32;
/// How long an access token is good.
pub const ACCESS_MS: u64 = 15 * 60_000;
/// How long a login lasts that nobody uses: a working day.
pub const LOGIN_IDLE_MS: u64 = 12 * 3_600_000;
/// How long one lasts that is used all the time.
pub const LOGIN_LIFE_MS: u64 = 30 * 24 * 3_600_000;
/// How long somebody has to follow a link.
pub const LOGIN_CODE_MS: u64 = 10 * 60_000;
/// Refused callers that are told apart in one event.
pub const MAX_REFUSED_CALLERS: usize = 64;
/// Bytes of a volume's wrapped key: 92 today.
pub const MAX_WRAPPED_KEY_BYTES: usize = 256;
/// Wrapped keys that one command replaces. Each changes a volume with all its snapshots and clones in one map update.
pub const MAX_REWRAPPED_KEYS: usize = 64;
