//! Outputs of the replica state machine. The driver executes effects in the order they are emitted.
//!
//! Persist-before-send: a `Send` or `Reply` may always go out immediately, because it is emitted only after the changes
//! it depends on were reported durable. Effects with an [`EffectTicket`] change the store and are completed by
//! `Event::Durable`. A store read sees every change emitted before it.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, PgId, Sequence, Version};
use pflex_proto::tree::{Tree, View};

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
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The write.
        write: OrderedWrite<D>,
        /// For zeroing above layer 0: the volume's view, so that zero markers are stored only over data. With `None`,
        /// they are always stored.
        view: Option<Arc<View>>,
        /// The watermark, up to which in-sync replicas are identical (S1). A hint to persist with the write; the store
        /// may do so later or never.
        watermark: Sequence,
    },
    /// Make a secondary's chunk equal to the primary's. Writes the blocks and the version, and replaces the chunk's
    /// operation records, in one crash-atomic step (S1, S7).
    FixChunk {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The chunk; created when missing.
        chunk: ChunkId,
        /// The delta. A version of `None` deletes the chunk.
        image: ChunkDelta<D>,
        /// All operation records of this chunk.
        operations: Vec<OperationEntry>,
    },
    /// Mark a joiner's chunk unsynced, creating it if missing. It is listed without a version until `SetVersion` (S10).
    MarkUnsynced {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Write blocks of an unsynced chunk; need not be atomic. Zero markers are always stored, because the data they
    /// hide may arrive later.
    WriteBlocks {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The blocks. The delta's version is ignored.
        image: ChunkDelta<D>,
    },
    /// Set the version of a chunk that equals the primary's, and clear its unsynced mark.
    SetVersion {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The version; `None` deletes the chunk.
        version: Option<Version>,
    },
    /// Replace this placement group's operation table and its watermark (which may fall), atomically.
    ReplaceOperations {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The new table.
        operations: OperationSnapshot,
        /// The new watermark, valid for the current configuration's volatility id (S25).
        watermark: Sequence,
        /// Sequences up to this one may have been assigned; a later incarnation starts above it (S4, S25).
        last: Sequence,
    },
    /// Persist the watermark soon, best effort, when there is no write to carry it. This lets a replica that lost its
    /// last writes be detected (S26).
    NoteWatermark {
        /// The watermark.
        watermark: Sequence,
    },
    /// Accept changes again after a `StoreFailed`: everything emitted before this and not yet done is dropped.
    ClearFailure {
        /// The position in the store's order.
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
        /// As in `Read`.
        view: Option<Arc<View>>,
        /// The client's unaligned byte range.
        extent: Extent,
        /// The client's data.
        data: D,
    },
    /// List this placement group's chunks with a version above the sequence, or all of them, and in both cases all
    /// unsynced ones; answered by `Listed`.
    ListVersions {
        /// The attempt.
        round: Round,
        /// List only chunks above this sequence; `None` lists all.
        above: Option<Sequence>,
    },
    /// Read a chunk's block checksums; answered by `SumsRead`.
    ReadSums {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The tree that says which layers count as merged; `None` if there is only layer 0.
        tree: Option<Arc<Tree>>,
    },
    /// Read the chunk's version and those blocks whose checksums differ from these, a mebibyte of them at most;
    /// answered by `DeltaRead`. A driver that limits resync memory delays these.
    ReadDelta {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The other replica's checksums.
        theirs: Sums,
    },
    /// Find the unreadable blocks in a range; answered by `UnreadableFound`.
    FindUnreadable {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// As in `ReadSums`. Every live layer is checked.
        tree: Option<Arc<Tree>>,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Read blocks for another replica; answered by `BlocksRead`.
    ReadBlocks {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The layer to read.
        live_layer: LiveLayer,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Rewrite unreadable blocks. Succeeds without doing anything if the chunk's version has changed or the data does
    /// not match the locally stored checksums (S13).
    Repair {
        /// The position in the store's order.
        ticket: EffectTicket,
        /// The chunk.
        chunk: ChunkId,
        /// The layer to repair.
        live_layer: LiveLayer,
        /// The chunk's version, both here and on the replica that supplied the data.
        version: Version,
        /// A block-aligned range of the chunk.
        extent: Extent,
        /// The data.
        data: D,
    },
    /// Read a whole chunk and verify each block's checksum; answered by `Verified`.
    Verify {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// As in `ReadSums`.
        tree: Option<Arc<Tree>>,
    },
    /// The answer to `Event::Scrub`.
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
        /// The reservation may use spare space.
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
        /// The reservation id.
        reservation: ReservationId,
        /// The number of blocks.
        blocks: u32,
        /// As in `Reserve`.
        spare: bool,
    },
    /// Release slots from `ReserveBlocks`, either for the write that follows or because their write was abandoned.
    ReleaseBlocks {
        /// The number of blocks; `None` releases all of this PG's.
        blocks: Option<u32>,
    },
    /// Send to `message.to`. Dropped when no connection to that member is up.
    Send(Message<D>),
    /// Answer a client.
    Reply {
        /// The client request.
        request: RequestId,
        /// The result.
        outcome: Outcome<D>,
    },
    /// Send a proposal to the MDM. The driver retries under one exactly-once sequence number until it is committed or
    /// definitively rejected, and batches the proposals of several PGs.
    Propose(Proposal),
    /// A newer epoch was seen: get the configuration.
    FetchConfig {
        /// The placement group.
        pg: PgId,
        /// The minimum epoch to fetch.
        at_least: Epoch,
    },
    /// Request fresh leases for the new epoch immediately instead of at the next periodic renewal.
    RenewLeases,
}
