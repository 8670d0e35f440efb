//! Messages between the replicas of a placement group. `worker::peers::wire` encodes them.
//!
//! Every message carries the epoch and the incarnations of sender and receiver (S2). A receiver in a newer epoch
//! rejects the message; a receiver in an older epoch fetches the configuration before acting.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, Member, PgId, Sequence, Version};
use pflex_proto::layer_tree::Tree;

use super::types::{
    ChunkDelta, ChunkEntry, Extent, LiveLayer, OperationEntry, OperationSnapshot, OrderedWrite, ReservationId, Round,
    Sums, VerifiedChunk,
};

/// A message between two replicas of a PG, with its sender, receiver and epoch.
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
    /// The request or reply that the message carries.
    pub body: Body<D>,
}

/// The payload of a message. Requests go from the primary to a secondary or joiner, and replies go back.
#[derive(Clone, Debug, PartialEq)]
pub enum Body<D> {
    /// Request: apply this write. `previous` lets the receiver detect a gap (S4).
    Write {
        /// The attempt in which the receiver was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The sequence number of the write sent before this one, so that the receiver can detect a gap.
        previous: Sequence,
        /// The watermark: writes up to here are durable on every in-sync replica (S1).
        committed: Sequence,
        /// The write.
        write: OrderedWrite<D>,
    },
    /// Reply: writes up to this sequence are durable, or in a writeback pool in memory (S14). Cumulative.
    WriteAck {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// Covers every write sent on this stream up to this sequence.
        through: Sequence,
    },
    /// Reply, in writeback pools only: writes up to this sequence are durable (S14). Cumulative.
    Durable {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// Covers every write sent on this stream up to this sequence.
        through: Sequence,
    },
    /// Reply: a write is missing; resend everything that follows `after`.
    Gap {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The sequence number of the last write received before the gap.
        after: Sequence,
    },
    /// Reply: the sender cannot apply ordered writes and must be removed (S4).
    CannotApply,
    /// Request: advance the watermark of committed writes. Sent when there is no write to carry it.
    Committed {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// Writes up to this sequence are durable on every in-sync replica.
        through: Sequence,
    },
    /// Request that starts reconciliation in a new epoch: list the chunks written after your watermark, the only ones
    /// in which in-sync replicas can differ (S1).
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
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The highest write sequence number that the sender has applied or seen. New writes get higher ones.
        highest: Sequence,
        /// The write sequence up to which the sender knows all in-sync replicas to be identical.
        watermark: Sequence,
        /// The chunks, with their versions, on this page of the list.
        entries: Vec<ChunkEntry>,
        /// Another page of the chunk list follows.
        more: bool,
    },
    /// Request: send the block checksums of this chunk.
    SumsRequest {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The primary's snapshot layer tree, if there may be layers above 0.
        tree: Option<Arc<Tree>>,
    },
    /// Reply to `SumsRequest`: a chunk's block checksums, from which the primary finds the blocks that differ.
    Sums {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's block checksums.
        sums: Sums,
    },
    /// Request to a secondary: apply this delta and replace the chunk's operation records (S1, S7).
    Fix {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The primary's chunk version and the blocks in which the receiver differs.
        delta: ChunkDelta<D>,
        /// The primary's records of the client operations that wrote this chunk, which detect resent writes.
        operations: Vec<OperationEntry>,
    },
    /// Reply to `Fix`: the secondary has durably made the chunk equal to the primary's.
    Fixed {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Request that ends reconciliation: all chunks are equal, so start accepting writes.
    Open {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The primary's stream of writes continues after this sequence number.
        last: Sequence,
        /// The primary's table of executed client operations, which replaces the receiver's.
        operations: OperationSnapshot,
    },
    /// Reply to `Open`, which ends reconciliation: the secondary has persisted the primary's operation table.
    Opened {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
    },
    /// Request to a joiner: mark the chunk unsynced, apply this delta, then set the version (S10). The chunk stays
    /// unsynced if more parts follow.
    SyncChunk {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The primary's chunk version and the blocks in which the receiver differs.
        delta: ChunkDelta<D>,
    },
    /// Reply to `SyncChunk`: the replica under resync has persisted the chunk's blocks.
    ChunkSynced {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Request that ends a resync: all chunks are equal, so make everything durable and reply.
    JoinEnd {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// Every write up to this sequence is in the copied chunks or has been forwarded.
        last: Sequence,
        /// The resynced replica's new watermark: the write sequence up to which in-sync replicas are identical.
        watermark: Sequence,
        /// The primary's table of executed client operations, which replaces the resynced replica's.
        operations: OperationSnapshot,
    },
    /// Reply to `JoinEnd`: the resynced replica has made everything durable and can be added to the in-sync set.
    JoinReady {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
    },
    /// Request: reserve space for a new chunk before its first write is ordered (S4).
    Reserve {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// May use the spare space kept for rebuilds; see [`ClientWrite::spare`](super::ClientWrite::spare).
        spare: bool,
    },
    /// Reply to `Reserve`: whether the secondary reserved space for the new chunk.
    Reserved {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// Reply to `SyncChunk`: the joiner has no space and left the chunk unchanged (S10).
    ChunkRefused {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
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
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer to read.
        live_layer: LiveLayer,
        /// A block-aligned range of the chunk.
        extent: Extent,
    },
    /// Reply to `FetchBlocks`. Also sent by the primary to repair blocks that a secondary cannot read (S13).
    Blocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer that the blocks belong to.
        live_layer: LiveLayer,
        /// The block-aligned range of the chunk that the data covers.
        extent: Extent,
        /// The chunk version that the data belongs to.
        version: Option<Version>,
        /// The data; `None` if the sender cannot read it either.
        data: Option<D>,
    },
    /// Request: release the space reserved for this chunk, because its write was never ordered.
    Unreserve {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
    },
    /// Scrub request: read the whole chunk and verify each block's checksum.
    Verify {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Identifies this scrub of the chunk, because the reply to an earlier one may still be in flight.
        scrub: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The primary's snapshot layer tree, if there may be layers above 0.
        tree: Option<Arc<Tree>>,
    },
    /// Reply to `Verify`: what the secondary found when it read the chunk for a scrub.
    Verified {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Identifies the scrub of the chunk that this reply belongs to.
        scrub: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's version, stored checksums and unreadable blocks on the secondary.
        verified: VerifiedChunk,
    },
    /// Request: reserve block slots in layers above 0 before the write that needs them is ordered (L14).
    ReserveBlocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The id of the space reservation.
        reservation: ReservationId,
        /// The number of blocks to reserve space for.
        blocks: u32,
        /// May use the spare space kept for rebuilds; see [`ClientWrite::spare`](super::ClientWrite::spare).
        spare: bool,
    },
    /// Reply to `ReserveBlocks`: whether the secondary reserved space for the blocks.
    BlocksReserved {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The id of the space reservation that this reply answers.
        reservation: ReservationId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// Request: release all space reserved for blocks, except the listed reservations.
    KeepBlocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The reservations of writes that are waiting or in flight.
        wanted: Vec<ReservationId>,
    },
    /// From a former primary to the current one: the sender has stepped down and returns its leases (S6).
    ReturnLeases,
}
