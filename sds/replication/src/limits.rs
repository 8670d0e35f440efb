//! All limits and timeouts of replication, each with its rationale.

use std::time::Duration;

/// Maximum ordered but uncommitted writes per PG. A device has a few hundred PGs, each with a far lower queue depth.
/// Also bounds the chunks that reconciliation compares after a failure.
pub const MAX_IN_FLIGHT: usize = 256;

/// Maximum writes per PG that wait for a chunk lock or a reservation. Their data stays in memory.
pub const MAX_QUEUED: usize = 256;

/// New chunks that a PG's replicas hold space for in advance. Consecutive chunks belong to different PGs, so half of
/// this outlasts a round trip.
pub const GRANT_CHUNKS: u32 = 4;
/// Like [`GRANT_CHUNKS`], for new blocks of layers above 0: four writes of the largest size.
pub const GRANT_BLOCKS: u32 = 1024;

/// A primary returns a grant that it has not used for this long. At 100 MiB/s, each of 256 PGs gets a new chunk every
/// 2.6 s.
pub const GRANT_IDLE: Duration = Duration::from_secs(10);

/// How long a primary waits after a refusal before it requests a grant again.
pub const GRANT_RETRY: Duration = Duration::from_secs(1);

/// Maximum reads in flight per PG.
pub const MAX_READS: usize = 1024;

/// Maximum requests (the original and its resends) that wait on one in-flight write. A client has one, or two around a
/// reconnect.
pub const MAX_WAITERS: usize = 8;

/// Maximum operation records per (SDC, volume) in one PG. Clients raise their low-water mark with every write, so only
/// a client that never does reaches this; it gets `Busy`.
pub const MAX_OPERATIONS_PER_CLIENT: usize = 4096;

/// Maximum operation records per PG. The whole table (56 bytes per operation, 20 per client) must fit into one frame,
/// one 4 MiB journal record, and lists of 65,536 entries. The margin is for writes that are already ordered.
pub const MAX_OPERATIONS_PER_PG: usize = 48 << 10;
/// Maximum (SDC, volume) pairs in one PG's table of executed operations; see [`MAX_OPERATIONS_PER_PG`].
pub const MAX_CLIENTS_PER_PG: usize = 48 << 10;
const _: () = assert!(56 * (MAX_OPERATIONS_PER_PG + 4096) + 20 * MAX_CLIENTS_PER_PG < (4 << 20) - (64 << 10));

/// Maximum FLUSHes and FUA writes per PG that wait for durability. Each client has a few at once.
pub const MAX_FLUSHES: usize = 4096;

/// Maximum chunks per message when a replica lists its chunk versions: at 40 bytes each, far below the frame limit.
pub const LIST_PAGE: usize = 8192;

/// A resync compares the next page of chunk versions when fewer chunks than this wait to be copied, so that copying
/// never waits for a list. It also tracks at most this many chunks that it cannot copy.
pub const RESYNC_BACKLOG: usize = 256;

/// A resync copies a block as lost once this many tries, over 3 s, have found it unreadable on every in-sync replica.
pub const LOSS_CONFIRMATIONS: u8 = 3;

/// Maximum blocks that one resync copies as lost. More suggest a fault of the whole disk, which may pass, and the joiner
/// may have the best copy of them.
pub const MAX_LOST_BLOCKS: u32 = 128;

/// Maximum layers of a chunk stack that one message describes or copies.
pub const PAGE_LAYERS: usize = 32;
/// Maximum runs in a delta: one for each block of a page.
pub const MAX_DELTA_RUNS: usize = PAGE_LAYERS * pflex_proto::sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK as usize;

/// Chunks compared or copied concurrently per PG and peer: enough to hide a round trip, at most 4 MiB of memory.
pub const SYNC_PARALLEL: usize = 4;

/// How often a replica's state machine gets the timer tick (`Event::Tick`) that drives its timeouts.
pub const TICK: Duration = Duration::from_millis(50);

/// The primary proposes to remove a secondary that owes a reply and makes no progress for this long (safety rule S23).
/// Writes stall until then.
pub const SECONDARY_TIMEOUT: Duration = Duration::from_secs(1);

/// Reply timeout for secondaries when the primary has just restarted. Longer than the MDM's heartbeat timeout
/// (`liveness.silence_ms`, 3 s), so it fires only for a secondary that this primary alone cannot reach.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a secondary has to reconnect before the primary proposes to remove it.
pub const RECONNECT_GRACE: Duration = Duration::from_millis(300);

/// How long the primary waits for a resyncing replica's reply before it aborts the resync (safety rule S10).
pub const JOINER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the primary waits for each page of a resyncing replica's list after the first. No write waits for a page,
/// and the pages of all the replica's PGs take turns.
pub const NEXT_PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Initial delay before retrying an aborted resync, or a chunk that could not be copied.
pub const RESYNC_RETRY: Duration = Duration::from_secs(1);

/// Maximum resync backoff for persistent errors (no space, an unreadable block).
pub const MAX_RESYNC_RETRY: Duration = Duration::from_secs(60);

/// Initial delay before repeating a configuration proposal that the MDM rejected; gives the cluster map that explains
/// the rejection time to arrive.
pub const PROPOSAL_RETRY: Duration = TICK;

/// Maximum backoff for configuration proposals. The delay doubles with each rejection, because each costs the MDM a
/// Raft log entry.
pub const MAX_PROPOSAL_RETRY: Duration = Duration::from_secs(5);

/// Maximum chunks of a PG that its primary remembers as too busy for a scrub: more than a driver retries at a time.
pub const MAX_BUSY_CHUNKS: usize = 512;

/// Timeout for scrubbing one chunk. Each replica reads 1 MiB, queued behind its other disk I/O.
pub const SCRUB_TIMEOUT: Duration = Duration::from_secs(30);

/// Read lease duration as the holder (the primary) counts it, from when it sent the request.
pub const LEASE: Duration = Duration::from_secs(3);

/// Read lease duration as the granting replica counts it, from its reply. 10 % longer, to allow for clock drift.
pub const LEASE_GRANTED: Duration = Duration::from_millis(3300);

/// Interval at which read leases are renewed with replicas that reply.
pub const LEASE_RENEWAL: Duration = Duration::from_millis(500);

/// Read lease renewal interval for replicas that do not reply. It is longer because each request that a replica
/// receives extends the next primary's wait for old leases, even if the grant is lost.
pub const LEASE_UNANSWERED: Duration = Duration::from_secs(1);

/// Maximum layers that one PG seals at once: as many as its device may. Each holds up to 3 MiB.
pub const MAX_SEALS: usize = 8;

/// Maximum writes of whole chunks per PG that wait for their shards. More are replicated. Consecutive chunks belong to
/// different PGs, so one has few.
pub const MAX_WHOLE_CHUNKS: usize = 16;

/// A seal that is not ordered by then ends. It delays only merges (E4).
pub const SEAL_TIMEOUT: Duration = Duration::from_secs(5);

/// A whole chunk that is not ordered by then is replicated. Its client waits meanwhile.
pub const WHOLE_CHUNK_TIMEOUT: Duration = Duration::from_secs(1);

/// A request to a holder counts as refused after this long. Above `SEAL_TIMEOUT`, so that a seal sees who is late.
pub const HOLDER_TIMEOUT: Duration = Duration::from_secs(6);

/// A read decodes around a holder that has not answered for this long, which is far above a busy disk's latency.
pub const SLOW_HOLDER: Duration = Duration::from_millis(100);

/// How long later reads avoid such a holder.
pub const SLOW_HOLDER_AVOIDED: Duration = Duration::from_secs(1);

/// How long a holder has to reconnect before a seal has it marked incomplete, which costs an epoch and an audit (E9).
pub const HOLDER_GRACE: Duration = Duration::from_secs(1);

/// The delay before a deletion or a list is requested again from a holder that refused it: time for its map to arrive.
pub const HOLDER_RETRY: Duration = Duration::from_millis(250);

/// How often an audit repeats a page for such a holder before it goes on without it.
pub const AUDIT_PAGE_RETRIES: u32 = 4;

/// Maximum shard stacks in a page of a holder's list. Each is a row to read.
pub const AUDIT_PAGE_STACKS: usize = 64;

/// Maximum shards in such a page: at up to 180 bytes each, they fit a frame.
pub const AUDIT_PAGE_SHARDS: usize = 16 << 10;

/// Maximum stripes per PG in each stage of deletion, and for each holder. An audit finds the others.
pub const MAX_DELETIONS: usize = 1024;

/// Maximum stripes in one request to delete shards. Each may be a row to read.
pub const DELETION_BATCH: usize = 64;

/// Maximum shards per PG that reads found bad and that wait for their rebuild. Later reads find the others again.
pub const MAX_SUSPECT_SHARDS: usize = 64;
