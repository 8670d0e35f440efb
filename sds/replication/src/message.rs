//! Messages between the replicas of a placement group. `worker::network::wire` encodes them.
//!
//! Every message carries the epoch and the incarnations of sender and receiver (safety rule S2). A receiver in a newer
//! epoch rejects the message; a receiver in an older epoch fetches the configuration before acting.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, Epoch, LayerId, Member, PgId, Sequence, Version};
use pflex_proto::layer_tree::Tree;

use super::erasure::ShardMessage;
use super::types::{
    ChunkDelta, ChunkEntry, ChunkRange, Digests, Extent, LayerSelection, ListCursor, LiveLayer, OperationEntry,
    OperationSnapshot, OrderedWrite, ReservationId, Round, Space, VerifiedChunk,
};

/// A message between two replicas of a PG, with its sender, receiver and epoch.
#[derive(Clone, Debug, PartialEq)]
pub struct Message<D> {
    /// The replica that sends the message, with its device's incarnation.
    pub from: Member,
    /// The replica that the message is meant for, with its device's incarnation.
    pub to: Member,
    /// The placement group whose replicas exchange the message.
    pub pg: PgId,
    /// The PG's configuration epoch as the sending replica knows it.
    pub epoch: Epoch,
    /// The request or reply that one replica sends to the other.
    pub body: Body<D>,
}

/// The payload of a message. Requests go from the primary to a secondary or joiner, and replies go back.
#[derive(Clone, Debug, PartialEq)]
pub enum Body<D> {
    /// The primary asks another replica to apply a write. `previous` lets the receiver detect a missed one (safety rule
    /// S4).
    Write {
        /// The attempt in which the receiver was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The sequence number of the write sent before this one, so that the receiver can detect a gap.
        previous: Sequence,
        /// The watermark: writes up to here are durable on every in-sync replica (safety rule S1).
        committed: Sequence,
        /// The client write that the primary has ordered and is replicating.
        write: OrderedWrite<D>,
    },
    /// Reply: writes up to this sequence are durable, or in a writeback pool in memory (safety rule S14). Cumulative.
    WriteAck {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The replica acknowledges every write that the primary sent it up to this sequence number.
        through: Sequence,
    },
    /// Reply, in writeback pools only: writes up to this sequence are durable (safety rule S14). Cumulative.
    Durable {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The replica has made durable every write that the primary sent it up to this sequence number.
        through: Sequence,
    },
    /// A replica tells the primary that it missed a write and needs everything after `after` resent.
    Gap {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// The sequence number of the last write received before the gap.
        after: Sequence,
    },
    /// A replica tells the primary that it cannot apply writes and must leave the in-sync set (safety rule S4).
    CannotApply,
    /// Request: advance the watermark of committed writes. Sent when there is no write to carry it.
    Committed {
        /// The attempt in which the secondary was reconciled or began its resync; older attempts are ignored.
        round: Round,
        /// Writes up to this sequence are durable on every in-sync replica.
        through: Sequence,
    },
    /// Request that starts reconciliation in a new epoch: list the chunks written after your watermark, the only ones
    /// in which in-sync replicas can differ (safety rule S1).
    Collect {
        /// Identifies the primary's attempt to make the in-sync replicas identical at the start of an epoch.
        round: Round,
    },
    /// Request that starts a resync: list the chunks above your watermark, or all if it is not valid (safety rules S10,
    /// S25).
    JoinStart {
        /// Identifies the primary's attempt to resync an out-of-sync replica.
        round: Round,
    },
    /// The primary asks a replica under resync for the next page of its chunk list.
    ListMore {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The end of the previous page.
        from: ListCursor,
    },
    /// Reply to `JoinStart` and to `ListMore`: the chunk list for one range. Everything listed is durable.
    VersionPage {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The sender lists only chunks above this write sequence, or all if it is zero.
        watermark: Sequence,
        /// The range of chunks for which `entries` is complete.
        range: ChunkRange,
        /// The chunk versions that the replica lists for the primary to compare.
        entries: Vec<ChunkEntry>,
    },
    /// Reply to `Collect`: one part of the chunk list. Everything listed is durable.
    VersionList {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The highest write sequence number that the sender has applied or seen. New writes get higher ones.
        highest: Sequence,
        /// The write sequence up to which the sender knows all in-sync replicas to be identical.
        watermark: Sequence,
        /// One page of the chunk versions that a replica lists for the primary to compare.
        entries: Vec<ChunkEntry>,
        /// Another page of the replica's list of chunk versions follows this message.
        more: bool,
    },
    /// The primary asks another replica for the digests of a chunk's blocks, to find those that differ.
    DigestsRequest {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk whose digests the primary requests.
        chunk: ChunkId,
        /// The primary's snapshot layer tree, if there may be layers above 0.
        tree: Option<Arc<Tree>>,
        /// The reply has the first page of these layers.
        layers: LayerSelection,
    },
    /// Reply to `DigestsRequest`. From the primary, it asks a secondary for a `Fix` instead (safety rule S43).
    Digests {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk that the digests describe.
        chunk: ChunkId,
        /// The sender's blocks, for the receiver to compare with its own.
        digests: Digests,
    },
    /// Request to a secondary: apply this delta and replace the chunk's operation records (safety rules S1, S7).
    Fix {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk that the secondary must make equal to the primary's.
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
        /// The chunk that the secondary has made equal to the primary's.
        chunk: ChunkId,
    },
    /// The primary tells a secondary that their chunks are now equal, so it may accept the new epoch's writes.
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
    /// Request to a joiner: mark the chunk unsynced, apply this delta, then set the version (safety rule S10). The
    /// chunk stays unsynced if more parts follow.
    SyncChunk {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk that the primary is copying to the replica under resync.
        chunk: ChunkId,
        /// The primary's chunk version and the blocks in which the receiver differs.
        delta: ChunkDelta<D>,
    },
    /// Reply to `SyncChunk`: the replica under resync has persisted the chunk's blocks.
    ChunkSynced {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk whose blocks the replica under resync has persisted.
        chunk: ChunkId,
    },
    /// Request that ends a resync: all chunks are equal, so make everything durable and reply.
    JoinEnd {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The resyncing replica was sent every write up to this sequence number, in copied chunks or forwarded.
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
    /// The primary asks a secondary to reserve space for a new chunk before its first write is ordered (safety rule
    /// S4).
    Reserve {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The new chunk for which the secondary is asked to reserve space.
        chunk: ChunkId,
        /// May use the spare space kept for rebuilds; see [`ClientWrite::spare`](super::ClientWrite::spare).
        spare: bool,
    },
    /// Reply to `Reserve`: whether the secondary reserved space for the new chunk.
    Reserved {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The new chunk for which the secondary was asked to reserve space.
        chunk: ChunkId,
        /// Whether the secondary reserved space for the new chunk.
        granted: bool,
    },
    /// Reply to `SyncChunk`: the replica under resync has no space and left the chunk unchanged (safety rule S10).
    ChunkRefused {
        /// The attempt to bring a replica up to date that this message belongs to; older ones are ignored.
        round: Round,
        /// The chunk for which the replica under resync has no space.
        chunk: ChunkId,
    },
    /// A replica under resync tells the primary that it ran out of space while applying a change.
    NoSpace,
    /// Reply to a message from an older epoch or for another incarnation. The header carries the replier's epoch.
    Refused,
    /// The primary asks a secondary for blocks that it cannot read itself, to repair them (safety rule S13).
    FetchBlocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk in which the primary cannot read some blocks.
        chunk: ChunkId,
        /// The snapshot layer from which the secondary is to read the blocks that the primary cannot.
        live_layer: LiveLayer,
        /// The block-aligned range of the chunk that the primary cannot read and asks a secondary for.
        extent: Extent,
    },
    /// Reply to `FetchBlocks`. Also sent by the primary to repair blocks that a secondary cannot read (safety rule
    /// S13).
    Blocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk whose blocks are sent to repair the receiving replica.
        chunk: ChunkId,
        /// The snapshot layer of the blocks that are sent to repair the receiving replica.
        live_layer: LiveLayer,
        /// The block-aligned range of the chunk that is sent to repair the receiving replica.
        extent: Extent,
        /// The sender's version of the chunk from which it read the blocks for the repair.
        version: Option<Version>,
        /// The data to repair the receiver's unreadable blocks with; `None` if the sender cannot read it either.
        data: Option<D>,
    },
    /// Request: release the space reserved for this chunk, because its write was never ordered.
    Unreserve {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The chunk whose unused space reservation the secondary is to release.
        chunk: ChunkId,
    },
    /// Scrub request: read a page of the chunk stack, verify its checksums, and compute its digests.
    Verify {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Identifies this scrub of the chunk, because the reply to an earlier one may still be in flight.
        scrub: Round,
        /// The chunk that the secondary is to read and verify for a scrub.
        chunk: ChunkId,
        /// The primary's snapshot layer tree, if there may be layers above 0.
        tree: Option<Arc<Tree>>,
        /// The layer at which the page begins.
        from: LayerId,
    },
    /// Reply to `Verify`: what the secondary found when it read the chunk for a scrub.
    Verified {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Identifies the scrub of the chunk that this reply belongs to.
        scrub: Round,
        /// The chunk that the secondary read and verified for a scrub.
        chunk: ChunkId,
        /// The chunk's version, digests and unreadable blocks on the secondary.
        verified: VerifiedChunk,
    },
    /// Request: reserve block slots in layers above 0 before the write that needs them is ordered (layer rule L14).
    ReserveBlocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Identifies the space reservation that the primary requests from a secondary for one write.
        reservation: ReservationId,
        /// The number of blocks for which the secondary is asked to reserve space.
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
        /// Whether the secondary reserved space for the write's blocks.
        granted: bool,
    },
    /// The primary asks a secondary to release all space reserved for blocks, except the listed reservations.
    KeepBlocks {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The space reservations that the secondary must keep, because their writes are waiting or in flight.
        wanted: Vec<ReservationId>,
    },
    /// The primary asks a secondary to hold space in advance (safety rule S4).
    HoldGrant {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// Increases with each request.
        id: Round,
        /// The last ordered write. The space is for later ones.
        after: Sequence,
        /// The total to hold. Nothing returns the grant, and gets no reply.
        space: Space,
    },
    /// Reply to `HoldGrant`. A secondary that is short of space also sends a refusal unasked, to recall its grant.
    GrantHeld {
        /// The attempt in which the primary reconciled the secondary; messages of older attempts are ignored.
        round: Round,
        /// The request that this answers.
        id: Round,
        /// Whether the secondary holds the space. If not, it still holds what it had.
        granted: bool,
    },
    /// From a former primary to the current one: the sender has stepped down and returns its leases (safety rule S6).
    ReturnLeases,
    /// Between the primary of a coded PG and a holder, which need not have a replica.
    Shard(Box<ShardMessage<D>>),
}
