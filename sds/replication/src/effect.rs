//! Outputs of the replica state machine. The driver executes effects in the order they are emitted.
//!
//! Persist-before-send: a `Send` or `Reply` may always go out immediately, because it is emitted only after the changes
//! it depends on were reported durable. Effects with an [`EffectTicket`] change the store and are completed by
//! `Event::Durable`. A store read sees every change emitted before it.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, LayerId, PgId, Sequence, Version};
use pflex_proto::layer_tree::{Tree, View};

use super::erasure::CodedEffect;
use super::message::Message;
use super::types::{
    ChunkDelta, ChunkRange, Digests, EffectTicket, Extent, LayerSelection, LiveLayer, OperationEntry,
    OperationSnapshot, OrderedWrite, Outcome, Proposal, RequestId, ReservationId, Round, ScrubOutcome, Space,
};

/// An action that a PG replica's state machine, [`super::Pg::handle`], asks its caller to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect<D> {
    /// Apply a write: data, chunk version and operation record in one atomic step. After a crash each chunk holds
    /// exactly a prefix of its writes, with the operation records of exactly that prefix (safety rules S4, S7).
    Apply {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The ordered client write for the local store to apply.
        write: OrderedWrite<D>,
        /// For zeroing a snapshot layer above 0: the layers that the volume sees, so that zero markers are stored only
        /// where they hide data. With `None`, they are always stored.
        view: Option<Arc<View>>,
        /// The watermark, up to which in-sync replicas are identical (safety rule S1). A hint to persist with the
        /// write; the store may do so later or never.
        watermark: Sequence,
    },
    /// Make a chunk equal to another replica's. Writes the blocks and the version, and replaces the chunk's
    /// operation records, in one crash-atomic step (safety rules S1, S7).
    FixChunk {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk; created if it is missing.
        chunk: ChunkId,
        /// The chunk's new version and the differing blocks. A version of `None` deletes the chunk.
        delta: ChunkDelta<D>,
        /// The records of the client operations that wrote this chunk, which detect resent writes.
        operations: Vec<OperationEntry>,
    },
    /// Mark a chunk unsynced on a replica under resync, creating it if missing. It is listed without a version until
    /// `SetVersion`, so a partial copy never passes for a complete one (safety rule S10).
    MarkUnsynced {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk to mark as incomplete (unsynced) while a resync copies it.
        chunk: ChunkId,
    },
    /// Write blocks of an unsynced chunk; need not be atomic. Zero markers are always stored, because the data they
    /// hide may arrive later.
    WriteBlocks {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk into which a resync writes the primary's blocks.
        chunk: ChunkId,
        /// The primary's blocks for the replica under resync to store. The delta's version is ignored.
        delta: ChunkDelta<D>,
    },
    /// Set the version of a chunk that now equals the primary's, so that it no longer counts as partly resynced.
    SetVersion {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk that now equals the primary's and takes its version.
        chunk: ChunkId,
        /// The primary's version of the chunk, for this replica to adopt; `None` deletes the chunk.
        version: Option<Version>,
    },
    /// Atomically replace this PG's table of executed client operations and its watermark (which may fall).
    ReplaceOperations {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The table of executed client operations, which detects resent writes, to replace the stored one.
        operations: OperationSnapshot,
        /// The new watermark: the write sequence up to which in-sync replicas are identical. Valid only for the current
        /// configuration's volatility id (safety rule S25).
        watermark: Sequence,
        /// Write sequence numbers up to this one may have been assigned; after a restart, new ones start above it
        /// (safety rule S4, S25).
        last: Sequence,
    },
    /// Persist the watermark soon, best effort, when there is no write to carry it. This lets a replica that lost its
    /// last writes be detected (safety rule S26).
    NoteWatermark {
        /// The write sequence up to which all in-sync replicas are durable and identical.
        watermark: Sequence,
    },
    /// Accept changes again after a `StoreFailed`: everything emitted before this and not yet done is dropped.
    ClearFailure {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
    },
    /// Read from the local store to serve a client's read; answered by `ReadDone`.
    Read {
        /// The client read that the local store is to serve.
        request: RequestId,
        /// The chunk that the client reads.
        chunk: ChunkId,
        /// The snapshot layers that the client's read goes through; `None` if there is only layer 0.
        view: Option<Arc<View>>,
        /// The byte range that the client reads in the chunk.
        extent: Extent,
    },
    /// Read the edge blocks of an unaligned write and merge its bytes in; answered by `Merged` (safety rule S15). The
    /// driver still has the request's own bytes. Other writes to this chunk wait meanwhile.
    Merge {
        /// The unaligned client write that needs a read-modify-write.
        request: RequestId,
        /// The chunk whose edge blocks are read for an unaligned write's read-modify-write.
        chunk: ChunkId,
        /// The snapshot layers that the volume reads through; `None` if there is only layer 0.
        view: Option<Arc<View>>,
        /// The unaligned byte range that the client writes, to be extended to whole blocks.
        extent: Extent,
        /// The bytes of the client's unaligned write, to be merged into the stored edge blocks.
        data: D,
    },
    /// List this PG's chunks whose last write is above a sequence number, or all chunks, and in both cases the partly
    /// resynced (unsynced) ones; answered by `Listed`. The driver may answer later, and for only a prefix of the range.
    /// A PG's new request supersedes its unanswered one.
    ListVersions {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// List only chunks last written above this sequence number; `None` lists all.
        above: Option<Sequence>,
        /// List only chunks in this range.
        range: ChunkRange,
    },
    /// Read a page of a chunk stack and compute its digests, to compare replicas; answered by `DigestsRead`.
    ReadDigests {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk that the local store is to read.
        chunk: ChunkId,
        /// The snapshot layer tree that says which layers count as merged; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
        /// The layers, of which the first page is read.
        layers: LayerSelection,
    },
    /// Read the chunk's version and the blocks that another replica is not known to have, for the first page of the
    /// layers that it has described; answered by `DeltaRead`. A driver that limits resync memory delays these.
    ReadDelta {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk from which to read the blocks that differ on another replica.
        chunk: ChunkId,
        /// What the other replica has.
        theirs: Digests,
    },
    /// Find the blocks of a chunk that the local store cannot read, to repair them; answered by `UnreadableFound`.
    FindUnreadable {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk to search for unreadable blocks.
        chunk: ChunkId,
        /// The snapshot layer tree, all of whose live layers are checked; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
        /// The block-aligned range of the chunk to search for unreadable blocks.
        extent: Extent,
    },
    /// Read local blocks to repair another replica that cannot read them; answered by `BlocksRead`.
    ReadBlocks {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk whose blocks are read to repair another replica.
        chunk: ChunkId,
        /// The snapshot layer whose blocks are read to repair another replica.
        live_layer: LiveLayer,
        /// The block-aligned range of the chunk to read for the repair of another replica.
        extent: Extent,
    },
    /// Rewrite unreadable blocks. Succeeds without doing anything if the chunk's version has changed or the data does
    /// not match the locally stored checksums (safety rule S13).
    Repair {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The local chunk whose unreadable blocks are rewritten with another replica's data.
        chunk: ChunkId,
        /// The snapshot layer whose unreadable blocks are rewritten with another replica's data.
        live_layer: LiveLayer,
        /// The version of the chunk under repair, both here and on the replica that supplied the data.
        version: Version,
        /// The block-aligned range of the local chunk that is unreadable and is rewritten.
        extent: Extent,
        /// Another replica's intact data, which replaces the unreadable local blocks.
        data: D,
    },
    /// Like `ReadDigests` for a scrub, which also needs the version and the unreadable blocks; answered by `Verified`.
    Verify {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk that the local store is to read and verify for a scrub.
        chunk: ChunkId,
        /// The snapshot layer tree that says which layers count as merged; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
        /// The layer at which the page begins.
        from: LayerId,
    },
    /// Report how the scrub of a chunk, started by `Event::Scrub`, ended.
    Scrubbed {
        /// The chunk whose scrub has ended.
        chunk: ChunkId,
        /// How the scrub of the chunk ended, and what it found.
        outcome: ScrubOutcome,
    },
    /// Report to the operator that no in-sync replica can read this range.
    Unreadable {
        /// The chunk with data that no in-sync replica can read.
        chunk: ChunkId,
        /// The byte range of the chunk that no in-sync replica can read.
        extent: Extent,
    },
    /// Reserve space for a chunk until it is created or `ReleaseReservations`; answered by `Reserved` (safety rule S4).
    Reserve {
        /// The new chunk for which the local store is to reserve space.
        chunk: ChunkId,
        /// The reservation may use the spare space that is normally kept free for rebuilds.
        spare: bool,
    },
    /// Release the space that the local store reserved for a new chunk, unless the chunk was created.
    Unreserve {
        /// The chunk whose unused space reservation the local store is to release.
        chunk: ChunkId,
    },
    /// Release all space that the local store reserved for chunks of this PG that were never created.
    ReleaseReservations,
    /// Reserve local space for a write's blocks in a snapshot layer above 0 (layer rule L14); answered by
    /// `BlocksReserved`.
    ReserveBlocks {
        /// Identifies the space reservation that the local store is asked to make for one write.
        reservation: ReservationId,
        /// The number of blocks for which the local store is to reserve space.
        blocks: u32,
        /// The reservation may use the spare space that is normally kept free for rebuilds.
        spare: bool,
    },
    /// Release slots from `ReserveBlocks`, either for the write that follows or because their write was abandoned.
    ReleaseBlocks {
        /// The number of reserved blocks to release; `None` releases all of this PG's.
        blocks: Option<u32>,
    },
    /// Hold space in advance for this PG's writes (safety rule S4); answered by `GrantHeld`.
    HoldGrant {
        /// Identifies the request.
        id: Round,
        /// The total to hold from now on.
        space: Space,
    },
    /// Release a part of the grant, for the write that follows.
    DrawGrant {
        /// The most that the write can need.
        space: Space,
    },
    /// Release all of this PG's grant.
    ReleaseGrant,
    /// Send a message to another replica, `message.to`. Dropped when no connection to it is up.
    Send(Message<D>),
    /// Send a client the reply to its read, write or FLUSH.
    Reply {
        /// The client read, write or FLUSH that is being answered.
        request: RequestId,
        /// The result of the client's read, write or FLUSH, or why it was rejected.
        outcome: Outcome<D>,
    },
    /// Propose a PG configuration change to the MDM. The driver retries under one exactly-once sequence number until it
    /// is committed or definitively rejected, and batches the proposals of several PGs.
    Propose(Proposal),
    /// A newer epoch of the PG was seen: get its configuration from the MDM.
    FetchConfig {
        /// The placement group whose newer configuration is needed from the MDM.
        pg: PgId,
        /// The newer PG epoch that this replica has seen; the configuration from the MDM must be at least as new.
        at_least: Epoch,
    },
    /// Request read leases from the other replicas for the new epoch now, instead of at the next periodic renewal.
    RenewLeases,
    /// An action that only coded PGs have. Boxed, so that it does not enlarge the others.
    Coded(Box<CodedEffect<D>>),
}
