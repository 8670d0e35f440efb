//! Plain data types shared by the replication state machine's inputs, outputs and messages.

use std::{sync::Arc, time::Duration};

use pflex_erasure::BlockBitmap;
use pflex_proto::frame::TraceBytes;
use pflex_proto::ids::{
    ChunkId, DeviceId, Epoch, LayerId, Member, OperationId, PgId, SdcId, Sequence, Version, VolatilityId, VolumeId,
};
use pflex_proto::layer_tree::Tree;
use pflex_proto::sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE};

use super::erasure::{CodedBlocks, Coding};
pub use super::{
    capacity::{blocks::ReservationId, grants::Space},
    digests::{BlockState, Digest, Digests, LayerSelection},
    layers::{Head, LayerBlock, LiveLayer, RunContent, Trees},
    version_lists::{ChunkRange, ListCursor, VersionPage},
};

/// Nanoseconds of this device's CLOCK_BOOTTIME. Never compared with another machine's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(pub u64);

impl Time {
    /// Returns this time plus `by`.
    #[must_use]
    pub const fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(by.as_nanos() as u64))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is in the future.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Sequence number of a store effect within one PG on this device. The store makes effects durable in ticket order and
/// reports progress cumulatively.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct EffectTicket(pub u64);

/// Identifies one attempt by a primary to reconcile or resync one peer. Rounds increase within an incarnation of the
/// primary's device, so late messages from a broken connection can be told from those of the current attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Round(pub u64);

/// Identifies a pending client request between the state machine and its caller, which sends the reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct RequestId(pub u64);

/// One configuration of a placement group, as the MDM committed it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoreConfig {
    /// The placement group that this configuration from the MDM describes.
    pub pg: PgId,
    /// The PG configuration's number, which grows by one with every change.
    pub epoch: Epoch,
    /// The device that orders writes and serves clients; `None` if the PG is unavailable.
    pub primary: Option<DeviceId>,
    /// The replicas that hold every acknowledged write.
    pub in_sync: Vec<Member>,
    /// With fewer in-sync replicas no write is acknowledged (safety rule S29). May change within an epoch.
    pub min_in_sync: u32,
    /// Changes when acknowledged but unflushed writes may have been lost; sent with each acknowledgement (safety rule
    /// S14).
    pub volatility: VolatilityId,
    /// Whether a write is acknowledged once it is in memory, rather than durable, on all in-sync replicas (safety rule
    /// S14). Never changes.
    pub writeback: bool,
    /// An operator force-promoted the primary while it was out of sync (safety rule S12), so its data is authoritative.
    pub forced: bool,
    /// The primary must not serve until the MDM has committed its activation (safety rule S11).
    pub needs_activation: bool,
    /// The scheme and the holders, in a coded pool.
    pub coding: Option<Arc<Coding>>,
}

impl CoreConfig {
    /// Returns the primary, with the incarnation that this epoch names (safety rule S2).
    pub fn primary_member(&self) -> Option<Member> {
        let device = self.primary?;
        self.in_sync.iter().copied().find(|member| member.device == device)
    }
}

/// The scope of operation ids, which are unique per (SDC, volume) (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientKey {
    /// The client host (SDC) that issues the writes; with the volume, it scopes their operation ids.
    pub sdc: SdcId,
    /// The volume that the client writes; with the client host, it scopes the writes' operation ids.
    pub volume: VolumeId,
}

impl ClientKey {
    /// Reserved client id for volume moves. Their writes are idempotent and always use operation 0 (layer rule L16).
    pub const MOVE: SdcId = SdcId(0);
    /// The client of seals. A seal has no operation id: like a move's, its writes share one record (S7).
    pub const SEALER: Self = Self { sdc: Self::MOVE, volume: VolumeId(0) };
}

/// A byte range within a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Extent {
    /// The offset of the range's first byte within its chunk.
    pub offset: u32,
    /// The length in bytes of the range within a chunk, at least one.
    pub length: u32,
}

impl Extent {
    /// Returns whether the two extents overlap.
    pub const fn overlaps(self, other: Self) -> bool {
        (self.offset as u64) < other.offset as u64 + other.length as u64
            && (other.offset as u64) < self.offset as u64 + self.length as u64
    }

    /// The byte range that covers a whole chunk.
    pub const CHUNK: Self = Self { offset: 0, length: CHUNK_SIZE };

    /// Returns the byte range of block `number` within its chunk.
    pub const fn block(number: u16) -> Self {
        Self { offset: number as u32 * BLOCK_SIZE, length: BLOCK_SIZE }
    }

    /// Returns this extent rounded outward to block boundaries.
    #[must_use]
    pub const fn whole_blocks(self) -> Self {
        let start = self.offset - self.offset % BLOCK_SIZE;
        let end = self.offset.saturating_add(self.length).div_ceil(BLOCK_SIZE).saturating_mul(BLOCK_SIZE);
        Self { offset: start, length: end - start }
    }

    /// Returns the smallest extent that contains both extents.
    #[must_use]
    pub fn span(self, other: Self) -> Self {
        let end = |extent: Self| extent.offset.saturating_add(extent.length);
        let offset = self.offset.min(other.offset);
        Self { offset, length: end(self).max(end(other)) - offset }
    }
}

/// What a write stores: data, zeros, or references to a stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteKind<D> {
    /// The write stores these bytes, with their checksums.
    Data(D),
    /// Zeros: TRIM and WRITE_ZEROES are ordered writes too (safety rule S13).
    Zeroes,
    /// These blocks are in a stripe from now on. The extent is their span, whose other blocks do not change. Only the
    /// primary makes such a write.
    Coded(Arc<CodedBlocks>),
}

/// A write that has a sequence number. Every replica applies, journals and records it in one step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OrderedWrite<D> {
    /// The epoch and sequence number of the write; becomes the chunk's version.
    pub version: Version,
    /// The chunk stack. All its layers share one order, version and set of operation ids (layer rule L8).
    pub chunk: ChunkId,
    /// The snapshot layer of the chunk that this replicated write goes to.
    pub layer: LayerId,
    /// The byte range within the chunk that this replicated write covers.
    pub extent: Extent,
    /// What this replicated write stores.
    pub kind: WriteKind<D>,
    /// The space reservation that every replica holds for this write (layer rule L14), or [`ReservationId::GRANT`].
    pub reservation: Option<ReservationId>,
    /// The client that issued the write, which replicas record in order to detect resends (safety rule S7).
    pub client: ClientKey,
    /// The client's id for this write, the same on every resend, so that the write executes only once (safety rule S7).
    pub operation: OperationId,
    /// The client never resends operations below this id, so their records are dropped.
    pub low_water: OperationId,
    /// The client write's distributed tracing context. Forwarded to replicas, but never interpreted or stored.
    pub trace: Option<TraceBytes>,
}

/// Records which write executed an operation, to detect resends (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OperationEntry {
    /// The client whose executed write is recorded here, to detect resends.
    pub client: ClientKey,
    /// The client's id for the executed write, by which a resend is recognized.
    pub operation: OperationId,
    /// The chunk version that the write got when first executed, which is also the reply to a resend.
    pub version: Version,
    /// The chunk that the recorded write changed. Rolling back a chunk's writes also removes their records.
    pub chunk: ChunkId,
}

/// A PG's whole table of executed client operations, which detects resent writes, as persisted and as sent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OperationSnapshot {
    /// The executed writes that their clients may still resend, kept to detect duplicates.
    pub entries: Vec<OperationEntry>,
    /// For each client, the operation id below which it never resends.
    pub low_waters: Vec<(ClientKey, OperationId)>,
}

/// What the store found for a placement group when the device was opened.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The highest write sequence number of any stored chunk, operation record or deleted chunk's tombstone.
    pub highest: Sequence,
    /// The last persisted watermark, the write sequence up to which in-sync replicas are identical. It may be stale,
    /// but is never too high.
    pub watermark: Sequence,
    /// The volatility id under which the watermark was persisted. That id changes when the PG may have lost writes,
    /// which invalidates the watermark (safety rule S25).
    pub watermark_volatility: VolatilityId,
    /// The table of executed client operations, which detects resent writes.
    pub operations: OperationSnapshot,
}

/// A chunk and its version, in the lists by which replicas are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkEntry {
    /// The chunk whose version a replica lists for comparison with another replica.
    pub chunk: ChunkId,
    /// The chunk's version; `None` if it is partly resynced (*unsynced*), which matches no other replica (safety rule
    /// S10).
    pub version: Option<Version>,
}

/// The result of reading a page of a chunk stack on one replica for a scrub.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifiedChunk {
    /// The scrubbed chunk's version on this replica; `None` if it is absent or only partly resynced.
    pub version: Option<Version>,
    /// What this replica has read.
    pub digests: Digests,
    /// The page's blocks that this replica cannot read, in ascending order.
    pub bad: Vec<LayerBlock>,
}

/// How the scrub of one chunk ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScrubOutcome {
    /// The scrub read and compared all replicas of the chunk, and repaired errors where possible.
    Checked(ScrubFindings),
    /// The chunk is being written or changed during the scrub; scrub it again later.
    Busy,
    /// The replicas appear to differ, or one was just copied over another; scrub again later to confirm.
    Suspect,
    /// The scrub could not run or finish, for example because a replica is unreachable or the primary changed.
    Interrupted,
}

/// What a scrub found in one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubFindings {
    /// The number of blocks of the chunk that the scrub found unreadable on the primary.
    pub bad_on_primary: usize,
    /// The number of blocks of the chunk that the scrub found unreadable on secondaries.
    pub bad_on_secondaries: usize,
    /// Number of secondaries that differ from the primary. Critical, because in-sync replicas must be identical
    /// (invariant I4).
    pub differing: usize,
    /// The blocks of the chunk in which they differ, in any layer.
    pub differing_blocks: BlockBitmap,
    /// Whether the content was compared. A secondary of release 0.6.0 gives no digests.
    pub is_compared: bool,
}

/// Consecutive blocks of one snapshot layer of a chunk, sent to a replica on which they differ.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BlockRun<D> {
    /// The snapshot layer that contains this run of consecutive blocks.
    pub layer: LayerId,
    /// The number, within the chunk, of the first of the consecutive blocks sent to another replica.
    pub first_block: u16,
    /// The number of consecutive blocks in this run, which is sent to a replica on which they differ.
    pub blocks: u16,
    /// What this run of blocks holds in its snapshot layer: data, zeros or nothing.
    pub content: RunContent<D>,
}

/// The delta that makes another replica of a chunk equal to the primary's: the version and the differing blocks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkDelta<D> {
    /// The primary's version; `None` if the primary has no such chunk, so the receiver deletes its own.
    pub version: Option<Version>,
    /// The layer tree that the runs refer to; `None` if there is only layer 0. The delta is applied under the same
    /// tree, so layers that the receiver has merged since are treated as they were at the comparison (layer rule L11).
    pub tree: Option<Arc<Tree>>,
    /// The chunk's blocks in which another replica differs from the primary, in ascending order.
    pub runs: Vec<BlockRun<D>>,
    /// Further parts of the chunk follow, so the receiver must not set the version yet.
    pub more: bool,
}

impl<D> ChunkDelta<D> {
    /// Returns the number of blocks that the sender cannot read.
    pub fn lost_blocks(&self) -> u32 {
        let lost = self.runs.iter().filter(|run| matches!(run.content, RunContent::Lost(_)));
        lost.map(|run| u32::from(run.blocks)).sum()
    }
}

/// A configuration change that a primary asks the MDM for, by compare-and-set on the epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The placement group whose configuration the primary asks the MDM to change.
    pub pg: PgId,
    /// The MDM rejects the proposed configuration unless this is the PG's current epoch.
    pub expected_epoch: Epoch,
    /// The in-sync replicas that the primary proposes to the MDM for the PG's next epoch.
    pub in_sync: Vec<Member>,
    /// Why the primary proposes to change the PG's configuration; shown in events and by `pflex why`.
    pub reason: ProposalReason,
}

/// Why a primary asks the MDM to change its PG's configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalReason {
    /// A secondary timed out or disconnected, so the primary proposes to remove it from the in-sync set.
    SecondaryTimedOut(Member),
    /// A secondary reported that it cannot apply an ordered write (safety rule S4).
    SecondaryCannotApply(Member),
    /// A replica has finished its resync, so the primary proposes to add it to the in-sync set (safety rule S3).
    JoinerSynced(Member),
    /// The primary cannot apply an ordered write and steps down (safety rule S4).
    PrimaryCannotApply(Member),
    /// The primary is ready to serve and asks the MDM to record that; the in-sync set stays the same (safety rule S11).
    /// `Event::Activated` reports the commit.
    Activation,
    /// The primary has just restarted, and this in-sync replica has newer writes and should be primary instead (safety
    /// rule S26).
    HasNewerWrites(Member),
    /// This replica restarted without committed writes (safety rule S26). It is removed even if it is the last one, and
    /// is not made primary again.
    LostWrites(Member),
    /// This incarnation of a holder has passed an audit, and is complete; the in-sync set stays the same (E2).
    HolderComplete(Member),
    /// This holder lacks a shard, or seals must skip it, so it is incomplete; the in-sync set stays the same (E9).
    HolderIncomplete(DeviceId),
}

/// Why a request was not executed. The client may retry under the same operation id, except after `OldOperation` and
/// `LostMemory`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PgRejection {
    /// This replica is not the PG's primary; the client must send its request to the current one.
    #[error("this replica is not the primary in epoch {epoch}")]
    NotPrimary {
        /// The PG epoch known to the replica that rejects the request because it is not the primary.
        epoch: Epoch,
    },
    /// The client's request is rejected because it names a different PG epoch than this replica's.
    #[error("the placement group is in epoch {epoch}, but the request names another")]
    WrongEpoch {
        /// The PG epoch of the replica that rejects the request; lower than the client's if the replica is behind.
        epoch: Epoch,
    },
    /// The primary of a new epoch is still reconciling or waiting for old leases (safety rules S1, S6).
    #[error(
        "the primary is not serving epoch {epoch} yet: it is reconciling replicas or waiting for old read leases \
         to end"
    )]
    Opening {
        /// The new PG epoch, which the primary is not ready to serve yet.
        epoch: Epoch,
    },
    /// The PG has too few in-sync replicas to acknowledge a write or a FLUSH (safety rule S29).
    #[error("the placement group has fewer than {minimum} in-sync replicas, its pool's minimum; see `pflex status`")]
    BelowMinInSync {
        /// The pool's minimum of in-sync replicas.
        minimum: u32,
    },
    /// A read needs leases from all in-sync replicas, and one is missing or has expired (safety rule S5).
    #[error("the primary lacks a read lease from an in-sync replica in epoch {epoch}")]
    NoLease {
        /// The PG epoch in which the primary lacks a read lease and so rejects the read.
        epoch: Epoch,
    },
    /// The PG has too many requests in flight: a limit in `limits` has been reached.
    #[error("the placement group has too many requests in flight")]
    Busy,
    /// The PG's table of executed operations, which detects resent writes, is full (safety rule S7).
    #[error(
        "the placement group's table for detecting resent writes is full (too many clients and volumes); delete \
         unused volumes"
    )]
    OperationsFull,
    /// An in-sync replica has no space for the write (safety rule S4).
    #[error("device {device} has no space for another chunk")]
    NoSpace {
        /// The device whose lack of space made the primary reject the write.
        device: DeviceId,
    },
    /// The operation id is below the client's low-water mark: the client promised never to send it again.
    #[error("the write is a late duplicate of one that the client has finished, so it is not executed")]
    OldOperation,
    /// This replica lost the primary role after ordering the write, which may yet commit or be rolled back. The client
    /// must resend it.
    #[error("the write's outcome is unknown in epoch {epoch}: it may yet commit or be rolled back")]
    OutcomeUnknown {
        /// The PG epoch known to the former primary, which cannot tell whether the write will commit.
        epoch: Epoch,
    },
    /// The client's request fails because no in-sync replica can read the data.
    #[error("the data is unreadable on every in-sync replica")]
    Unreadable,
    /// The local read failed, but another in-sync replica may have the data (see `scrub::repair`), or a holder (E11).
    #[error("the data is unreadable on the primary; another replica may still have it")]
    Unrepaired,
    /// A FLUSH named an old volatility id: unflushed writes acknowledged under that id may be lost (safety rule S14).
    #[error(
        "unflushed writes may be lost: no replica kept them in memory (volatility id changed from {named} to \
         {present})"
    )]
    LostMemory {
        /// The volatility id that the FLUSH named: the one under which the client's writes were acknowledged.
        named: VolatilityId,
        /// The PG's current volatility id, which changed when unflushed writes may have been lost.
        present: VolatilityId,
    },
    /// The write's client session or IO token became invalid before the write was ordered (safety rules S9, S20).
    #[error("the request was cancelled before it was executed")]
    Cancelled,
    /// The request is rejected because this replica's store failed a change and it awaits replacement (safety rule S4).
    #[error("this replica cannot apply writes and has left the placement group")]
    ReplicaFailed,
}

/// A replica's answer to a client's read, write or FLUSH.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome<D> {
    /// The write is durable (in a writeback pool: in memory) on every in-sync replica. Resends get the same reply.
    Written {
        /// The PG's volatility id. The client names it in its next FLUSH, which fails if it has changed (safety rule
        /// S14).
        volatility: VolatilityId,
        /// The chunk version that the acknowledged write got when it was first executed.
        version: Version,
    },
    /// All writes that this PG acknowledged under this volatility id are durable on every in-sync replica (safety rule
    /// S14).
    Flushed {
        /// The PG's volatility id, unchanged since the writes were acknowledged, so none of them was lost.
        volatility: VolatilityId,
    },
    /// The client's read succeeded.
    Read {
        /// The data that the primary read for the client.
        data: D,
    },
    /// Not executed in this attempt (but see `OutcomeUnknown`); an earlier attempt of the same operation may have been.
    Refused(PgRejection),
}

/// Why the resync of a reachable joiner is stalled. The primary retries with exponential backoff.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResyncStall {
    /// The resync is stalled because the primary cannot read a chunk that it must copy.
    Unreadable {
        /// The chunk that stalls the resync because the primary cannot read it.
        chunk: ChunkId,
    },
    /// The resync is stalled because the receiving replica has no space for a chunk.
    NoSpace {
        /// The device of the resyncing replica that has no space.
        device: DeviceId,
    },
    /// The resync is stalled because the receiving replica could not apply a write.
    CannotApply {
        /// The device of the resyncing replica that could not apply a write.
        device: DeviceId,
    },
}
