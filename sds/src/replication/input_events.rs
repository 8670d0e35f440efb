//! Inputs of the replica state machine. The driver translates packets, I/O completions and timers into events, one at a
//! time, and makes no decisions itself.

use std::sync::Arc;

use pflex_proto::frame::TraceBytes;
use pflex_proto::ids::{ChunkId, Epoch, Member, OperationId, Version, VolatilityId};

use super::message::Message;
use super::types::{
    ChunkDelta, ChunkEntry, ClientKey, CoreConfig, EffectTicket, Extent, Head, LayerBlock, LiveLayer, RequestId,
    ReservationId, Round, Sums, Trees, VerifiedChunk, WriteKind,
};

/// An admitted client write: session, IO token and checksums are already verified, local space is reserved.
#[derive(Clone, Debug)]
pub struct ClientWrite<D> {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (S9).
    pub epoch: Epoch,
    /// The client that issued the write.
    pub client: ClientKey,
    /// The operation id, which is the same on every resend (S7).
    pub operation: OperationId,
    /// The client never resends operations below this id, so their deduplication records can be dropped.
    pub low_water: OperationId,
    /// The chunk stack (all snapshot layers of one chunk), identified by its layer 0 chunk whichever layer is written.
    pub chunk: ChunkId,
    /// The volume's writable layer and view; the default value for a volume without layers.
    pub head: Head,
    /// The byte range; block-aligned unless `merge` is set.
    pub extent: Extent,
    /// Data or zeros.
    pub kind: WriteKind<D>,
    /// The extent is not block-aligned, so the primary does a read-modify-write of the edge blocks (S15).
    pub merge: bool,
    /// Space must be reserved before the write is ordered. In layer 0: the local store lacks the chunk, so every
    /// secondary reserves one (S4). In a higher layer: some blocks may be new, so every replica, including the primary,
    /// reserves block slots (L14).
    pub creates_chunk: bool,
    /// The reservation may use the spare space kept for rebuilds, because a file system in a full pool must write in
    /// order to delete anything.
    pub spare: bool,
    /// Reply only when the write is durable on every in-sync replica, even in a writeback pool (S14).
    pub fua: bool,
    /// The request's distributed tracing context; see [`OrderedWrite::trace`](super::OrderedWrite::trace).
    pub trace: Option<TraceBytes>,
}

/// An admitted FLUSH. Only PGs of writeback pools receive these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientFlush {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (S9).
    pub epoch: Epoch,
    /// The volatility id under which the client's writes were acknowledged. If the PG's id has changed since, unflushed
    /// writes may be lost and the FLUSH fails (S14).
    pub volatility: VolatilityId,
}

/// A client read whose session and IO token are already verified.
#[derive(Clone, Debug)]
pub struct ClientRead {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (S9).
    pub epoch: Epoch,
    /// The chunk stack (all snapshot layers of one chunk), identified by its layer 0 chunk.
    pub chunk: ChunkId,
    /// The volume's view of the layers; the default value for a volume without layers.
    pub head: Head,
    /// The byte range.
    pub extent: Extent,
}

/// One input of [`super::Pg::handle`].
#[derive(Clone, Debug)]
pub enum Event<D> {
    /// The PG's configuration from the MDM, and the running out-of-sync replicas that may be resynced (joiners).
    /// Repeated with the same epoch, in order, when only the joiners change. Older epochs are ignored.
    Config {
        /// The PG's epoch, primary and in-sync set.
        config: CoreConfig,
        /// Running replicas outside `in_sync` that may be resynced, each in the incarnation that it registered.
        joiners: Vec<Member>,
    },
    /// The layer trees from the cluster map. Must precede the `Config` events of the same map, because a new primary
    /// compares replicas using these trees (L5, L11).
    Trees(Arc<Trees>),
    /// A client's write.
    Write(ClientWrite<D>),
    /// A client's read.
    Read(ClientRead),
    /// A client's FLUSH.
    Flush(ClientFlush),
    /// Discards a write whose client session or IO token became invalid, unless it is already ordered (S9, S20). The
    /// client gets `Cancelled`.
    Cancel {
        /// The write to discard.
        request: RequestId,
    },
    /// Completes the read of a read-modify-write (`Effect::Merge`), with the write extended to whole blocks.
    Merged {
        /// The client request.
        request: RequestId,
        /// The aligned extent and its data; `None` if the store could not read the edge blocks.
        merged: Option<(Extent, D)>,
    },
    /// Every store effect up to this ticket is applied in memory: reads see it, and only losing the process or the
    /// device can undo it. Cumulative, and implied by `Durable`. Used only in writeback pools (S14), where the driver
    /// delays it to throttle clients that write faster than the disk.
    Applied {
        /// The ticket of the last store change that is applied in memory.
        through: EffectTicket,
    },
    /// Every store effect up to this ticket is durable. Cumulative.
    Durable {
        /// The ticket of the last store change that is durable.
        through: EffectTicket,
    },
    /// The store failed to execute this ticket, and executes no later one of this PG until `Effect::ClearFailure` (S4).
    /// Neither this ticket nor a later one is ever reported durable. If the effect was not applied at all, this must be
    /// the very next event: later store reads lack the effect, and the primary would otherwise resync a joiner from
    /// them.
    StoreFailed {
        /// The ticket of the first store change that failed.
        ticket: EffectTicket,
        /// Lack of space was the only cause.
        no_space: bool,
    },
    /// Completes `Effect::Read`.
    ReadDone {
        /// The client request.
        request: RequestId,
        /// The data; `None` if it is unreadable.
        data: Option<D>,
    },
    /// The local store's list of chunk versions, in answer to `Effect::ListVersions`.
    Listed {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The listed chunks with their versions, in any order.
        entries: Vec<ChunkEntry>,
    },
    /// A chunk's block checksums from the local store, in answer to `Effect::ReadSums`.
    SumsRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's block checksums.
        sums: Sums,
    },
    /// The blocks in which another replica differs, read from the local store for `Effect::ReadDelta`.
    DeltaRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The version and the differing blocks; `None` if they are unreadable.
        delta: Option<ChunkDelta<D>>,
    },
    /// The blocks that the local store cannot read, in answer to `Effect::FindUnreadable`.
    UnreadableFound {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's version; `None` if the chunk is unsynced or absent.
        version: Option<Version>,
        /// The blocks that cannot be read, in rising order.
        blocks: Vec<LayerBlock>,
    },
    /// Blocks read from the local store to repair another replica, in answer to `Effect::ReadBlocks`.
    BlocksRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The snapshot layer that was read.
        live_layer: LiveLayer,
        /// The blocks that were read.
        extent: Extent,
        /// The chunk version that the data belongs to.
        version: Option<Version>,
        /// The data; `None` if it is unreadable on this replica too.
        data: Option<D>,
    },
    /// Reads this chunk on every replica and compares the results; answered by `Effect::Scrubbed`.
    Scrub {
        /// The chunk.
        chunk: ChunkId,
        /// An earlier scrub already found a mismatch (`ScrubOutcome::Suspect`).
        confirmed: bool,
    },
    /// The result of verifying a local chunk's checksums for a scrub, in answer to `Effect::Verify`.
    Verified {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's version, stored checksums and unreadable blocks.
        verified: VerifiedChunk,
    },
    /// Whether the local store reserved space for a new chunk, in answer to `Effect::Reserve`.
    Reserved {
        /// The chunk.
        chunk: ChunkId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// Whether the local store reserved space for snapshot layer blocks, in answer to `Effect::ReserveBlocks`.
    BlocksReserved {
        /// The id of the space reservation.
        reservation: ReservationId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// A message from another replica. The driver has checked its `from` against the connection it arrived on.
    Message(Message<D>),
    /// A connection to this incarnation of a peer is up. Messages arrive in order until the connection breaks.
    PeerConnected(Member),
    /// The connection to a peer broke, and messages may be lost. Precedes that peer's next `PeerConnected`.
    PeerDisconnected(Member),
    /// The MDM rejected the proposed PG configuration for good. An accepted proposal arrives as a `Config` instead.
    ProposalRejected {
        /// The PG epoch that the rejected proposal expected to be current.
        expected_epoch: Epoch,
    },
    /// The MDM has recorded that this epoch is in use (its activation), so its primary may serve IO (S11).
    Activated {
        /// The PG epoch that was activated.
        epoch: Epoch,
    },
    /// The device deleted its stale replica of this PG, which is placed elsewhere. This replica is empty.
    ReplicaDeleted,
    /// Lets the primary resync one more chunk, in response to [`super::ResyncDemand::wants_permit`]. Ignored if there
    /// is no resync.
    SyncPermit,
    /// Time has passed; at least every `limits::TICK`.
    Tick {
        /// A random value for retry jitter.
        jitter: u16,
    },
}
