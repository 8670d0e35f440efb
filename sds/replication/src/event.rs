//! Inputs of the replica state machine. The driver translates packets, I/O completions and timers into events, one at a
//! time, and makes no decisions itself.

use std::{collections::BTreeSet, sync::Arc};

use pflex_proto::frame::TraceBytes;
use pflex_proto::ids::{ChunkId, DeviceId, Epoch, LayerId, Member, OperationId, Version, VolatilityId};

use super::erasure::CodedEvent;
use super::message::Message;
use super::types::{
    ChunkDelta, ClientKey, CoreConfig, Digests, EffectTicket, Extent, Head, LayerBlock, LiveLayer, RequestId,
    ReservationId, Round, Trees, VerifiedChunk, VersionPage, WriteKind,
};

/// An admitted client write: session, IO token and checksums are already verified, local space is reserved.
#[derive(Clone, Debug)]
pub struct ClientWrite<D> {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (safety rule S9).
    pub epoch: Epoch,
    /// The client that issued the write.
    pub client: ClientKey,
    /// The client's id for this write, the same on every resend, so that the write executes only once (safety rule S7).
    pub operation: OperationId,
    /// The client never resends operations below this id, so their deduplication records can be dropped.
    pub low_water: OperationId,
    /// The chunk stack (all snapshot layers of one chunk), identified by its layer 0 chunk whichever layer is written.
    pub chunk: ChunkId,
    /// The snapshot layers that the volume writes to and reads through; the default if it has no layers.
    pub head: Head,
    /// The byte range that the client writes in the chunk; block-aligned unless `merge` is set.
    pub extent: Extent,
    /// Whether the client writes data or zeros.
    pub kind: WriteKind<D>,
    /// The extent is not block-aligned, so the primary does a read-modify-write of the edge blocks (safety rule S15).
    pub merge: bool,
    /// The write needs a grant or a reservation. In layer 0: the local store lacks the chunk, so every secondary needs
    /// space for one (safety rule S4). In a higher layer: some blocks may be new, so every replica, including the
    /// primary, needs block slots (L14).
    pub creates_chunk: bool,
    /// The reservation may use the spare space kept for rebuilds, because a file system in a full pool must write in
    /// order to delete anything.
    pub spare: bool,
    /// Reply only when the write is durable on every in-sync replica, even in a writeback pool (safety rule S14).
    pub fua: bool,
    /// The request's distributed tracing context; see [`OrderedWrite::trace`](super::OrderedWrite::trace).
    pub trace: Option<TraceBytes>,
}

/// A client's FLUSH request that has passed admission checks. Only PGs of writeback pools receive these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientFlush {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (safety rule S9).
    pub epoch: Epoch,
    /// The volatility id under which the client's writes were acknowledged. If the PG's id has changed since, unflushed
    /// writes may be lost and the FLUSH fails (safety rule S14).
    pub volatility: VolatilityId,
}

/// A client read whose session and IO token are already verified.
#[derive(Clone, Debug)]
pub struct ClientRead {
    /// Identifies the client request, so that the reply can be routed to it.
    pub request: RequestId,
    /// The PG epoch that the client knows; the request is rejected unless it is the replica's (safety rule S9).
    pub epoch: Epoch,
    /// The chunk stack (all snapshot layers of one chunk), identified by its layer 0 chunk.
    pub chunk: ChunkId,
    /// The snapshot layers that the client's read goes through; the default for a volume without layers.
    pub head: Head,
    /// The byte range that the client reads in the chunk.
    pub extent: Extent,
}

/// An input to a PG replica's replication state machine, [`super::Pg::handle`].
#[derive(Clone, Debug)]
pub enum Event<D> {
    /// The PG's configuration from the MDM, and the running out-of-sync replicas that may be resynced (joiners).
    /// Repeated with the same epoch, in order, when only the joiners or the holders in service change.
    /// Older epochs are ignored.
    Config {
        /// The PG's epoch, primary and in-sync set.
        config: CoreConfig,
        /// Running replicas outside `in_sync` that may be resynced, each in the incarnation that it registered.
        joiners: Vec<Member>,
    },
    /// A configuration that the device could not persist, and so must not act in (safety rule S19).
    UnpersistedConfig(CoreConfig),
    /// The layer trees from the cluster map. Must precede the `Config` events of the same map, because a new primary
    /// compares replicas using these trees (layer rules L5, L11).
    Trees(Arc<Trees>),
    /// A client's write request, for the PG's primary to order and replicate.
    Write(ClientWrite<D>),
    /// A client's read request, for the PG's primary to serve.
    Read(ClientRead),
    /// A client's request to make its acknowledged writes to this PG durable.
    Flush(ClientFlush),
    /// Discards a write whose client session or IO token became invalid, unless it is already ordered (safety rules S9,
    /// S20). The client gets `Cancelled`.
    Cancel {
        /// The client write to discard because its session or IO token became invalid.
        request: RequestId,
    },
    /// Completes the read of a read-modify-write (`Effect::Merge`), with the write extended to whole blocks.
    Merged {
        /// The unaligned client write whose read-modify-write has finished reading.
        request: RequestId,
        /// The unaligned write extended to whole blocks; `None` if the store could not read the edge blocks.
        merged: Option<(Extent, D)>,
    },
    /// Every store effect up to this ticket is applied in memory: reads see it, and only losing the process or the
    /// device can undo it. Cumulative, and implied by `Durable`. Used only in writeback pools (safety rule S14), where
    /// the driver delays it to throttle clients that write faster than the disk.
    Applied {
        /// The serial number (ticket) of the last store change that is applied in memory.
        through: EffectTicket,
    },
    /// The local store has made all of this PG's changes durable, up to a serial number (ticket).
    Durable {
        /// The serial number (ticket) of the last store change that is durable.
        through: EffectTicket,
    },
    /// The store failed to execute this ticket, and executes no later one of this PG until `Effect::ClearFailure`
    /// (safety rule S4). Neither this ticket nor a later one is ever reported durable. If the effect was not applied at
    /// all, this must be the very next event: later store reads lack the effect, and the primary would otherwise resync
    /// a joiner from them.
    StoreFailed {
        /// The serial number (ticket) of the first store change that failed.
        ticket: EffectTicket,
        /// The store change failed only for lack of space.
        no_space: bool,
    },
    /// All of this PG's chunks whose metadata the store cannot read (safety rule S13). Must precede the answer to any
    /// effect that met such a chunk. `ReadDigests` finds no blocks in it, `Verify` gets no answer, and other reads fail.
    Damaged(BTreeSet<ChunkId>),
    /// The local store has finished reading for a client, in answer to `Effect::Read`.
    ReadDone {
        /// The client read that the local store has finished.
        request: RequestId,
        /// The data that the local store read for the client; `None` if it is unreadable.
        data: Option<D>,
    },
    /// A page of the local store's list of chunk versions, in answer to `Effect::ListVersions`.
    Listed {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The PG's chunks that the local store listed, with their versions.
        page: VersionPage,
    },
    /// A page of a chunk stack's digests from the local store, in answer to `Effect::ReadDigests`.
    DigestsRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk that the local store has read.
        chunk: ChunkId,
        /// The local blocks, for comparison with another replica's.
        digests: Digests,
    },
    /// The blocks in which another replica differs, read from the local store for `Effect::ReadDelta`.
    DeltaRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk in which another replica differs from this one.
        chunk: ChunkId,
        /// The local chunk version and the blocks in which the other replica differs; `None` if unreadable.
        delta: Option<ChunkDelta<D>>,
        /// The layer at which the next page begins, if any is left.
        next: Option<LayerId>,
    },
    /// The blocks that the local store cannot read, in answer to `Effect::FindUnreadable`.
    UnreadableFound {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk that the local store searched for unreadable blocks.
        chunk: ChunkId,
        /// The local version of the chunk under repair; `None` if it is absent or only partly resynced.
        version: Option<Version>,
        /// The chunk's blocks that the local store cannot read, in ascending order.
        blocks: Vec<LayerBlock>,
    },
    /// Blocks read from the local store to repair another replica, in answer to `Effect::ReadBlocks`.
    BlocksRead {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk whose blocks were read to repair another replica.
        chunk: ChunkId,
        /// The snapshot layer whose blocks were read to repair another replica.
        live_layer: LiveLayer,
        /// The range of the chunk that was read to repair another replica.
        extent: Extent,
        /// The local chunk's version when its blocks were read to repair another replica.
        version: Option<Version>,
        /// The data read to repair another replica; `None` if it is unreadable on this replica too.
        data: Option<D>,
    },
    /// Reads this chunk on every replica and compares the results; answered by `Effect::Scrubbed`.
    Scrub {
        /// The chunk to scrub on every replica.
        chunk: ChunkId,
        /// An earlier scrub of this chunk already found that its replicas differ (`ScrubOutcome::Suspect`).
        confirmed: bool,
        /// The device whose replica the operator has chosen, if they still differ (safety rule S43).
        keep: Option<DeviceId>,
    },
    /// The result of verifying a local chunk's checksums for a scrub, in answer to `Effect::Verify`.
    Verified {
        /// The reconciliation, resync, repair or scrub attempt that this belongs to; older attempts are ignored.
        round: Round,
        /// The chunk whose checksums the local store verified for a scrub.
        chunk: ChunkId,
        /// The scrubbed chunk's version, digests and unreadable blocks in the local store.
        verified: VerifiedChunk,
    },
    /// Whether the local store reserved space for a new chunk, in answer to `Effect::Reserve`.
    Reserved {
        /// The new chunk for which the local store was asked to reserve space.
        chunk: ChunkId,
        /// Whether the local store reserved space for the new chunk.
        granted: bool,
    },
    /// Whether the local store reserved space for snapshot layer blocks, in answer to `Effect::ReserveBlocks`.
    BlocksReserved {
        /// The request to reserve space for blocks that the local store is answering.
        reservation: ReservationId,
        /// Whether the local store reserved space for the write's snapshot layer blocks.
        granted: bool,
    },
    /// Whether the local store holds space in advance, in answer to `Effect::HoldGrant`.
    GrantHeld {
        /// The request that the local store is answering.
        id: Round,
        /// Whether the store holds the space. If not, it still holds what it had.
        granted: bool,
    },
    /// The device wants this PG's grant back. Repeated until `Effect::ReleaseGrant`.
    RecallGrant,
    /// A message from another replica. The driver has checked its `from` against the connection it arrived on.
    Message(Message<D>),
    /// A connection to this incarnation of a peer is up. Messages arrive in order until the connection breaks.
    PeerConnected(Member),
    /// The connection to a peer broke, and messages may be lost. Precedes that peer's next `PeerConnected`.
    PeerDisconnected(Member),
    /// The MDM rejected the proposed PG configuration for good. An accepted proposal arrives as a `Config` instead.
    ProposalRejected {
        /// The PG epoch on which the configuration change that the MDM rejected was based.
        expected_epoch: Epoch,
    },
    /// The MDM has recorded that this epoch is in use (its activation), so its primary may serve IO (safety rule S11).
    Activated {
        /// The PG epoch that the MDM has recorded as in use, so that its primary may serve IO.
        epoch: Epoch,
    },
    /// The device deleted its stale replica of this PG, which is placed elsewhere. This replica is empty.
    ReplicaDeleted,
    /// Lets the primary resync one more chunk, in response to [`super::ResyncDemand::wants_permit`]. Ignored if there
    /// is no resync.
    SyncPermit,
    /// An input that only coded PGs have. Boxed, so that it does not enlarge the others.
    Coded(Box<CodedEvent<D>>),
    /// The timer tick that drives a replica's timeouts and retries; sent at least every `limits::TICK`.
    Tick {
        /// A random value, supplied with each timer tick, with which the replica jitters its retry delays.
        jitter: u16,
    },
}
