//! Outputs of the replica state machine. The driver executes effects in the order they are emitted.
//!
//! Persist-before-send: a `Send` or `Reply` may always go out immediately, because it is emitted only after the changes
//! it depends on were reported durable. Effects with an [`EffectTicket`] change the store and are completed by
//! `Event::Durable`. A store read sees every change emitted before it.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, PgId, Sequence, Version};
use pflex_proto::layer_tree::{Tree, View};

use super::message::Message;
use super::types::{
    ChunkDelta, EffectTicket, Extent, LiveLayer, OperationEntry, OperationSnapshot, OrderedWrite, Outcome, Proposal,
    RequestId, ReservationId, Round, ScrubOutcome, Sums,
};

/// One output of [`super::Pg::handle`].
#[derive(Clone, Debug, PartialEq)]
pub enum Effect<D> {
    /// Apply a write: data, chunk version and operation record in one atomic step. After a crash each chunk holds
    /// exactly a prefix of its writes, with the operation records of exactly that prefix (S4, S7).
    Apply {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The write.
        write: OrderedWrite<D>,
        /// For zeroing a snapshot layer above 0: the layers that the volume sees, so that zero markers are stored only
        /// where they hide data. With `None`, they are always stored.
        view: Option<Arc<View>>,
        /// The watermark, up to which in-sync replicas are identical (S1). A hint to persist with the write; the store
        /// may do so later or never.
        watermark: Sequence,
    },
    /// Make a secondary's chunk equal to the primary's. Writes the blocks and the version, and replaces the chunk's
    /// operation records, in one crash-atomic step (S1, S7).
    FixChunk {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk; created when missing.
        chunk: ChunkId,
        /// The primary's chunk version and differing blocks. A version of `None` deletes the chunk.
        delta: ChunkDelta<D>,
        /// The records of the client operations that wrote this chunk, which detect resent writes.
        operations: Vec<OperationEntry>,
    },
    /// Mark a chunk unsynced on a replica under resync, creating it if missing. It is listed without a version until
    /// `SetVersion`, so a partial copy never passes for a complete one (S10).
    MarkUnsynced {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Write blocks of an unsynced chunk; need not be atomic. Zero markers are always stored, because the data they
    /// hide may arrive later.
    WriteBlocks {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The blocks. The delta's version is ignored.
        delta: ChunkDelta<D>,
    },
    /// Set the version of a chunk that equals the primary's, and clear its unsynced mark.
    SetVersion {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's new version; `None` deletes the chunk.
        version: Option<Version>,
    },
    /// Atomically replace this PG's table of executed client operations and its watermark (which may fall).
    ReplaceOperations {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The new table of executed client operations.
        operations: OperationSnapshot,
        /// The new watermark: the write sequence up to which in-sync replicas are identical. Valid only for the current
        /// configuration's volatility id (S25).
        watermark: Sequence,
        /// Write sequence numbers up to this one may have been assigned; after a restart, new ones start above it (S4,
        /// S25).
        last: Sequence,
    },
    /// Persist the watermark soon, best effort, when there is no write to carry it. This lets a replica that lost its
    /// last writes be detected (S26).
    NoteWatermark {
        /// The write sequence up to which all in-sync replicas are durable and identical.
        watermark: Sequence,
    },
    /// Accept changes again after a `StoreFailed`: everything emitted before this and not yet done is dropped.
    ClearFailure {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
    },
    /// Read for a client; answered by `ReadDone`.
    Read {
        /// The client request.
        request: RequestId,
        /// The chunk.
        chunk: ChunkId,
        /// The volume's view of the layers; `None` if there is only layer 0.
        view: Option<Arc<View>>,
        /// The byte range.
        extent: Extent,
    },
    /// Read the edge blocks of an unaligned write and merge its bytes in; answered by `Merged` (S15). The driver still
    /// has the request's own bytes. Other writes to this chunk wait meanwhile.
    Merge {
        /// The client request.
        request: RequestId,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layers that the volume reads through; `None` if there is only layer 0.
        view: Option<Arc<View>>,
        /// The client's unaligned byte range.
        extent: Extent,
        /// The client's data.
        data: D,
    },
    /// List this PG's chunks whose last write is above a sequence number, or all chunks, and in both cases the partly
    /// resynced (unsynced) ones; answered by `Listed`.
    ListVersions {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// List only chunks last written above this sequence number; `None` lists all.
        above: Option<Sequence>,
    },
    /// Read a chunk's block checksums; answered by `SumsRead`.
    ReadSums {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer tree that says which layers count as merged; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
    },
    /// Read the chunk's version and those blocks whose checksums differ from these, a mebibyte of them at most;
    /// answered by `DeltaRead`. A driver that limits resync memory delays these.
    ReadDelta {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The other replica's checksums.
        theirs: Sums,
    },
    /// Find the unreadable blocks in a range; answered by `UnreadableFound`.
    FindUnreadable {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer tree, all of whose live layers are checked; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Read blocks for another replica; answered by `BlocksRead`.
    ReadBlocks {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer to read.
        live_layer: LiveLayer,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Rewrite unreadable blocks. Succeeds without doing anything if the chunk's version has changed or the data does
    /// not match the locally stored checksums (S13).
    Repair {
        /// The serial number of this store change, by which its completion is reported.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer to repair.
        live_layer: LiveLayer,
        /// The chunk's version, both here and on the replica that supplied the data.
        version: Version,
        /// A block-aligned range of the chunk.
        extent: Extent,
        /// The intact data, from another replica.
        data: D,
    },
    /// Read a whole chunk and verify each block's checksum; answered by `Verified`.
    Verify {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer tree that says which layers count as merged; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
    },
    /// Report how the scrub of a chunk, started by `Event::Scrub`, ended.
    Scrubbed {
        /// The chunk.
        chunk: ChunkId,
        /// The scrub result.
        outcome: ScrubOutcome,
    },
    /// Report to the operator that no in-sync replica can read this range.
    Unreadable {
        /// The chunk.
        chunk: ChunkId,
        /// The unreadable byte range.
        extent: Extent,
    },
    /// Reserve space for a chunk until it is created or `ReleaseReservations`; answered by `Reserved` (S4).
    Reserve {
        /// The chunk.
        chunk: ChunkId,
        /// The reservation may use the spare space that is normally kept free for rebuilds.
        spare: bool,
    },
    /// Release this chunk's reservation if it is unused.
    Unreserve {
        /// The chunk.
        chunk: ChunkId,
    },
    /// Release all unused chunk reservations of this PG.
    ReleaseReservations,
    /// Reserve block slots in layers above 0 (L14); answered by `BlocksReserved`.
    ReserveBlocks {
        /// The id of the space reservation.
        reservation: ReservationId,
        /// The number of blocks to reserve space for.
        blocks: u32,
        /// The reservation may use the spare space that is normally kept free for rebuilds.
        spare: bool,
    },
    /// Release slots from `ReserveBlocks`, either for the write that follows or because their write was abandoned.
    ReleaseBlocks {
        /// The number of reserved blocks to release; `None` releases all of this PG's.
        blocks: Option<u32>,
    },
    /// Send a message to another replica, `message.to`. Dropped when no connection to it is up.
    Send(Message<D>),
    /// Answer a client.
    Reply {
        /// The client request.
        request: RequestId,
        /// The result of the client's request.
        outcome: Outcome<D>,
    },
    /// Propose a PG configuration change to the MDM. The driver retries under one exactly-once sequence number until it
    /// is committed or definitively rejected, and batches the proposals of several PGs.
    Propose(Proposal),
    /// A newer epoch of the PG was seen: get its configuration from the MDM.
    FetchConfig {
        /// The placement group.
        pg: PgId,
        /// The minimum epoch to fetch.
        at_least: Epoch,
    },
    /// Request read leases from the other replicas for the new epoch now, instead of at the next periodic renewal.
    RenewLeases,
}
