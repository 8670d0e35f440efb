//! Messages between the replicas of a placement group. `worker::peers::wire` encodes them.
//!
//! Every message carries the epoch and the incarnations of sender and receiver (S2). A receiver in a newer epoch
//! rejects the message; a receiver in an older epoch fetches the configuration before acting.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, Member, PgId, Sequence, Version};
use pflex_proto::tree::Tree;

use super::types::{
    ChunkDelta, ChunkEntry, Extent, LiveLayer, OperationEntry, OperationSnapshot, OrderedWrite, ReservationId, Round,
    Sums, VerifiedChunk,
};

/// A message with its addresses.
#[derive(Clone, Debug, PartialEq)]
pub struct Message<D> {
    /// The sender, with its incarnation.
    pub from: Member,
    /// The intended receiver, with its incarnation.
    pub to: Member,
    /// The placement group.
    pub pg: PgId,
    /// The sender's epoch.
    pub epoch: Epoch,
    /// The payload.
    pub body: Body<D>,
}

/// The payload of a message. Requests go from the primary to a secondary or joiner, and replies go back.
#[derive(Clone, Debug, PartialEq)]
pub enum Body<D> {
    /// Request: apply this write. `previous` lets the receiver detect a gap (S4).
    Write {
        /// The round in which the receiver was reconciled or began its resync.
        round: Round,
        /// The sequence of the write sent before this one.
        previous: Sequence,
        /// The watermark: writes up to here are durable on every in-sync replica (S1).
        committed: Sequence,
        /// The write.
        write: OrderedWrite<D>,
    },
    /// Reply: writes up to this sequence are durable, or in a writeback pool in memory (S14). Cumulative.
    WriteAck {
        /// As in `Write`.
        round: Round,
        /// Covers every write sent on this stream up to this sequence.
        through: Sequence,
    },
    /// Reply, in writeback pools only: writes up to this sequence are durable (S14). Cumulative.
    Durable {
        /// As in `Write`.
        round: Round,
        /// Covers every write sent on this stream up to this sequence.
        through: Sequence,
    },
    /// Reply: a write is missing; resend everything that follows `after`.
    Gap {
        /// As in `Write`.
        round: Round,
        /// The sequence of the last write received.
        after: Sequence,
    },
    /// Reply: the sender cannot apply ordered writes and must be removed (S4).
    CannotApply,
    /// Request: advance the watermark. Sent when there is no write to carry it.
    Committed {
        /// As in `Write`.
        round: Round,
        /// Writes up to this sequence are durable on every in-sync replica.
        through: Sequence,
    },
    /// Request that starts reconciliation in a new epoch: list the chunks above your watermark (S1).
    Collect {
        /// Identifies this reconciliation attempt.
        round: Round,
    },
    /// Request that starts a resync: list the chunks above your watermark, or all if it is not valid (S10, S25).
    JoinStart {
        /// Identifies this resync attempt.
        round: Round,
    },
    /// Reply to `Collect` and `JoinStart`: one page of the chunk list. Everything listed is durable.
    VersionList {
        /// The attempt.
        round: Round,
        /// The highest sequence that the sender has applied or seen. New writes get higher ones.
        highest: Sequence,
        /// The sender's watermark.
        watermark: Sequence,
        /// The chunks on this page.
        entries: Vec<ChunkEntry>,
        /// Another page follows.
        more: bool,
    },
    /// Request: send the block checksums of this chunk.
    SumsRequest {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The primary's tree, if there may be layers above 0.
        tree: Option<Arc<Tree>>,
    },
    /// Reply to `SumsRequest`.
    Sums {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's block checksums.
        sums: Sums,
    },
    /// Request to a secondary: apply this delta and replace the chunk's operation records (S1, S7).
    Fix {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The delta.
        image: ChunkDelta<D>,
        /// All operation records of the chunk at the primary.
        operations: Vec<OperationEntry>,
    },
    /// Reply to `Fix`: the delta is durable.
    Fixed {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Request that ends reconciliation: all chunks are equal, so start accepting writes.
    Open {
        /// The attempt.
        round: Round,
        /// The write stream continues after this sequence.
        last: Sequence,
        /// Replaces the receiver's operation table.
        operations: OperationSnapshot,
    },
    /// Reply to `Open`: the operation table is durable.
    Opened {
        /// The attempt.
        round: Round,
    },
    /// Request to a joiner: mark the chunk unsynced, apply this delta, then set the version (S10). The chunk stays
    /// unsynced if more parts follow.
    SyncChunk {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The delta.
        image: ChunkDelta<D>,
    },
    /// Reply to `SyncChunk`: the delta is durable.
    ChunkSynced {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Request that ends a resync: all chunks are equal, so make everything durable and reply.
    JoinEnd {
        /// The attempt.
        round: Round,
        /// Every write up to this sequence is in the copied chunks or has been forwarded.
        last: Sequence,
        /// The joiner's new watermark.
        watermark: Sequence,
        /// Replaces the joiner's operation table.
        operations: OperationSnapshot,
    },
    /// Reply to `JoinEnd`: everything is durable.
    JoinReady {
        /// The attempt.
        round: Round,
    },
    /// Request: reserve space for a new chunk before its first write is ordered (S4).
    Reserve {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// See [`ClientWrite::spare`](super::ClientWrite::spare).
        spare: bool,
    },
    /// Reply to `Reserve`.
    Reserved {
        /// As in `Reserve`.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// Reply to `SyncChunk`: the joiner has no space and left the chunk unchanged (S10).
    ChunkRefused {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Reply from a joiner that ran out of space while applying a change.
    NoSpace,
    /// Reply to a message from an older epoch or for another incarnation. The header carries the replier's epoch.
    Refused,
    /// Request: send these blocks, which the primary cannot read (S13).
    FetchBlocks {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The layer to read.
        live_layer: LiveLayer,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Reply to `FetchBlocks`. Also sent by the primary to repair blocks that a secondary cannot read (S13).
    Blocks {
        /// As in `FetchBlocks`.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// As in `FetchBlocks`.
        live_layer: LiveLayer,
        /// As in `FetchBlocks`.
        extent: Extent,
        /// The chunk version that the data belongs to.
        version: Option<Version>,
        /// The data; `None` if the sender cannot read it either.
        data: Option<D>,
    },
    /// Request: release this chunk's `Reserve`, because its write was never ordered.
    Unreserve {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Scrub request: read the whole chunk and verify each block's checksum.
    Verify {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// Identifies this scrub of the chunk, because the reply to an earlier one may still be in flight.
        scrub: Round,
        /// The chunk.
        chunk: ChunkId,
        /// As in `SumsRequest`.
        tree: Option<Arc<Tree>>,
    },
    /// Reply to `Verify`.
    Verified {
        /// As in `Verify`.
        round: Round,
        /// As in `Verify`.
        scrub: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The verification result.
        verified: VerifiedChunk,
    },
    /// Request: reserve block slots in layers above 0 before the write that needs them is ordered (L14).
    ReserveBlocks {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// The reservation id.
        reservation: ReservationId,
        /// The number of blocks.
        blocks: u32,
        /// See [`ClientWrite::spare`](super::ClientWrite::spare).
        spare: bool,
    },
    /// Reply to `ReserveBlocks`.
    BlocksReserved {
        /// As in `ReserveBlocks`.
        round: Round,
        /// As in `ReserveBlocks`.
        reservation: ReservationId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// Request: release all block reservations except these.
    KeepBlocks {
        /// The round in which the receiver was reconciled.
        round: Round,
        /// The reservations of writes that are waiting or in flight.
        wanted: Vec<ReservationId>,
    },
    /// From a former primary to the current one: the sender has stepped down and returns its leases (S6).
    ReturnLeases,
}
