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

/// A write that was admitted: session, token and checksums are already verified, local space is reserved.
#[derive(Clone, Debug)]
pub struct ClientWrite<D> {
    /// The driver's handle for the answer.
    pub request: RequestId,
    /// The client's epoch for this PG (S9).
    pub epoch: Epoch,
    /// The client that issued the write.
    pub client: ClientKey,
    /// The operation id, which is the same on every resend (S7).
    pub operation: OperationId,
    /// The client never resends operations below this id.
    pub low_water: OperationId,
    /// The chunk stack, identified by its layer 0 chunk regardless of the layer written.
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
    /// The reservation may use spare space, because a file system in a full pool needs some to delete anything.
    pub spare: bool,
    /// Reply only when the write is durable on every in-sync replica, even in a writeback pool (S14).
    pub fua: bool,
    /// See [`OrderedWrite::trace`](super::OrderedWrite::trace).
    pub trace: Option<TraceBytes>,
}

/// An admitted FLUSH. Only PGs of writeback pools receive these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientFlush {
    /// The driver's handle for the answer.
    pub request: RequestId,
    /// The client's epoch for this PG (S9).
    pub epoch: Epoch,
    /// The volatility id under which the client's writes were acknowledged (S14).
    pub volatility: VolatilityId,
}

/// A read that was admitted.
#[derive(Clone, Debug)]
pub struct ClientRead {
    /// The driver's handle for the answer.
    pub request: RequestId,
    /// The client's epoch for this PG (S9).
    pub epoch: Epoch,
    /// The chunk stack, identified by its layer 0 chunk.
    pub chunk: ChunkId,
    /// The volume's view of the layers; the default value for a volume without layers.
    pub head: Head,
    /// The byte range.
    pub extent: Extent,
}

/// One input of [`super::Pg::handle`].
#[derive(Clone, Debug)]
pub enum Event<D> {
    /// The MDM's configuration, and the live replicas outside it that may join. Repeated with the same epoch, in order,
    /// when only the joiners change. Older epochs are ignored.
    Config {
        /// The configuration.
        config: CoreConfig,
        /// Live replicas outside `in_sync`, with the incarnation they registered.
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
    /// Discards a write whose session or token became invalid, unless it is already ordered (S9, S20). The client gets
    /// `Cancelled`.
    Cancel {
        /// The write to discard.
        request: RequestId,
    },
    /// Completes `Effect::Merge` with the write extended to whole blocks.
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
        /// The last applied ticket.
        through: EffectTicket,
    },
    /// Every store effect up to this ticket is durable. Cumulative.
    Durable {
        /// The last durable ticket.
        through: EffectTicket,
    },
    /// The store failed to execute this ticket, and executes no later one of this PG until `Effect::ClearFailure` (S4).
    /// Neither this ticket nor a later one is ever reported durable. If the effect was not applied at all, this must be
    /// the very next event: later store reads lack the effect, and the primary would otherwise resync a joiner from
    /// them.
    StoreFailed {
        /// The first failed ticket.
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
    /// The answer to `Effect::ListVersions`.
    Listed {
        /// The attempt.
        round: Round,
        /// The chunks asked for, in any order.
        entries: Vec<ChunkEntry>,
    },
    /// The answer to `Effect::ReadSums`.
    SumsRead {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's block checksums.
        sums: Sums,
    },
    /// The answer to `Effect::ReadDelta`.
    DeltaRead {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The version and the differing blocks; `None` if they are unreadable.
        image: Option<ChunkDelta<D>>,
    },
    /// The answer to `Effect::FindUnreadable`.
    UnreadableFound {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The chunk's version; `None` if the chunk is unsynced or absent.
        version: Option<Version>,
        /// The blocks that cannot be read, in rising order.
        blocks: Vec<LayerBlock>,
    },
    /// The answer to `Effect::ReadBlocks`.
    BlocksRead {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The layer that was read.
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
    /// The answer to `Effect::Verify`.
    Verified {
        /// The attempt.
        round: Round,
        /// The chunk.
        chunk: ChunkId,
        /// The verification result.
        verified: VerifiedChunk,
    },
    /// The answer to `Effect::Reserve`.
    Reserved {
        /// The chunk.
        chunk: ChunkId,
        /// Whether the space was reserved.
        granted: bool,
    },
    /// The answer to `Effect::ReserveBlocks`.
    BlocksReserved {
        /// The reservation id.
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
    /// The MDM rejected the proposal, which can never commit. A committed proposal arrives as a `Config` instead.
    ProposalRejected {
        /// The epoch that the proposal expected.
        expected_epoch: Epoch,
    },
    /// The MDM has committed the activation of this epoch, so its primary may serve (S11).
    Activated {
        /// The epoch.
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
