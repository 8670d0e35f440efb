//! Planted bugs. Each breaks one rule, and the simulator must detect it.
//!
//! A bug acts from outside the core (`sim::sabotage`, or the simulator's models) or at a `planted!` line.

use std::cell::Cell;

use pflex_checksum::ChecksumKind;
use pflex_proto::ids::{ChunkId, LayerId, Member, Sequence};

use crate::{
    Body, Digest, Effect, Extent, LayerBlock, Message, VerifiedChunk, primary::window::WriteWindow, state::ReplicaState,
};

thread_local! {
    /// The bug of the simulation that runs on this thread.
    pub static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// A deliberate violation of one replication rule, which the simulator must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// S42: blocks count as equal if their CRC32C is.
    ChecksumAsDigest,
    /// Injected bug: a primary starts a new epoch without making the replicas identical (safety rule S1).
    SkipReconcile,
    /// Injected bug: a replica that restarted from older files is trusted to be up to date (safety rule S26).
    TrustOldFiles,
    /// Injected bug: a restarted device is mistaken for its earlier incarnation in the in-sync set (safety rule S2).
    AcceptOldIncarnation,
    /// Injected bug: writes are acknowledged without waiting for the replica that is being resynced (safety rule S3).
    JoinerNotAwaited,
    /// Injected bug: the resync of an unresponsive replica is never aborted (safety rule S10).
    KeepUnresponsiveJoiner,
    /// Injected bug: a resync does not compare the layers again that were written during its pre-copy (safety rule
    /// S10).
    ForgetWritesDuringPrecopy,
    /// Injected bug: a secondary applies writes although it has missed an earlier one (safety rule S4).
    AcceptGap,
    /// Injected bug: writes are acknowledged when they are durable on the primary alone (safety rule S4).
    AckBeforeSecondary,
    /// Injected bug: a read may return an uncommitted write (safety rule S5).
    DirtyRead,
    /// Injected bug: the primary serves reads without checking its read leases (safety rule S5).
    ReadWithoutLease,
    /// Injected bug: a chunk is reported as zeros before the zeroing is durable everywhere (safety rule S13).
    ZerosInFlight,
    /// Injected bug: a primary without read leases reports chunks as zeros (safety rule S13).
    ZerosWithoutLease,
    /// Injected bug: a new primary does not wait for the old primary's read lease to expire (safety rule S6).
    NoLeaseWait,
    /// S6: a primary that learns of a newer epoch returns its leases before it has stepped down.
    ReturnLeasesTooEarly,
    /// Injected bug: a timeout counts as proof that a peer is dead (safety rule S8).
    TimeoutIsProof,
    /// Injected bug: a primary serves IO before the MDM has recorded that its epoch is in use (safety rule S11).
    AnswerUnactivated,
    /// Injected bug: a replica that is being moved is deleted before its replacement is in sync.
    DropLeaving,
    /// Injected bug: a stale replica's chunks are deleted before its persisted PG configuration (safety rule S19).
    DropChunksFirst,
    /// Injected bug: a partly deleted replica takes part in its PG.
    UsePartlyDeleted,
    /// S25: a deleted replica keeps its watermark, so a later resync skips chunks that it no longer has.
    KeepWatermarkOfDeleted,
    /// Injected bug: a replica adopts the primary's committed sequence number before its resync ends (safety rule S25).
    WatermarkDuringResync,
    /// S25: a resync trusts a replica's watermark although the PG may have lost writes since (new volatility id).
    IgnoreWatermarkVolatility,
    /// Injected bug: an unreadable block is repaired from a different chunk version (safety rule S13).
    RepairFromOtherVersion,
    /// Injected bug: the space reserved for writes that were never ordered is not released (safety rule S4).
    KeepReservations,
    /// Injected bug: a renewed grant is not charged for the writes ordered while it was requested (safety rule S4).
    OverdrawGrant,
    /// Injected bug: an idle grant is not returned (safety rule S4).
    KeepGrant,
    /// Injected bug: scrub overwrites a differing replica without locking the chunk (safety rule S13).
    FixWithoutLock,
    /// Injected bug: in the repair of an unreadable block, an unresponsive replica is assumed to lack it too (safety
    /// rule S13).
    TimeoutIsLoss,
    /// Injected bug: a block that fails its checksum on the primary is sent to the other replicas (safety rule S13).
    RepairUnverified,
    /// Injected bug: a write that a client resends is executed again (safety rule S7).
    ForgetOperations,
    /// Injected bug: writes that were rolled back stay recorded as executed, so their resends are skipped (safety rule
    /// S7).
    KeepUndoneOperations,
    /// S10: a resync changes a chunk's blocks under its old version, without marking it unsynced first.
    SkipUnsyncedMark,
    /// Injected bug: a resync skips the chunks that are written while it lists chunk versions (safety rule S10).
    ForgetDirtyDuringList,
    /// Injected bug: a resync forwards writes to chunks that it has yet to compare (safety rule S10).
    ForwardUncompared,
    /// Injected bug: a resync takes the primary's page for the whole range that it requested (safety rule S10).
    SkipRestOfRange,
    /// Injected bug: a resync completes although it has stopped tracking chunks that it cannot copy (safety rule S10).
    ForgetSkippedChunks,
    /// Injected bug: reconciliation compares only the first page of the primary's list (safety rule S1).
    ReconcileFirstPage,
    /// Injected bug: a read waits only for the uncommitted writes of its own snapshot layer (layer rule L8).
    ReadByLayer,
    /// Injected bug: in-flight writes to several snapshot layers of one chunk are not limited (layer rule L9).
    NoDivergenceLimit,
    /// Injected bug: a replica merges snapshot layers using a tree that other replicas do not know yet (layer rule
    /// L11).
    MergeUnknown,
    /// Injected bug: a replica merges snapshot layers before it has applied the cluster map that permits it (layer rule
    /// L11).
    MergeBeforeMap,
    /// Injected bug: a queued write is ordered without rechecking whether it needs space reserved (layer rule L14).
    SkipReservation,
    /// S14: a FLUSH succeeds although unflushed writes may have been lost (its volatility id is old).
    FlushWithOldVolatility,
    /// Injected bug: a FLUSH does not wait for the secondaries' disks (safety rule S14).
    FlushPrimaryOnly,
    /// Injected bug: a FUA write is acknowledged when it is only in memory (safety rule S14).
    AckFuaFromMemory,
    /// Injected bug: the persisted committed sequence number covers writes that are only in memory (safety rule S14).
    WatermarkOfMemory,
    /// S14: the MDM keeps the volatility id after every replica has restarted, which hides the loss of unflushed
    /// writes.
    KeepVolatility,
    /// Injected bug: the MDM assumes that a restarted replica of a writeback pool kept its memory (safety rule S2).
    RestartStaysInSync,
    /// Injected bug: the new PG of a split loses the records that detect resent writes (safety rule S25).
    SplitForgetsOperations,
    /// Injected bug: the new PG of a split forgets which write sequence numbers were assigned (safety rule S25).
    SplitForgetsOrder,
    /// Injected bug: the new PG of a split forgets the read leases that this device granted (safety rule S25).
    SplitForgetsGrants,
    /// Injected bug: a replica keeps its role (primary or secondary) during a PG split (safety rule S25).
    SplitKeepsRole,
    /// E1: a coded write is ordered as soon as its shards are sent.
    OrderBeforeShardsAreDurable,
    /// E2: the audit of a holder goes on although a seal has skipped it.
    SkipAuditedHolder,
    /// E2: a holder is proposed as complete while a write that the audit saw may still be undone.
    CompleteBeforeWatermark,
    /// E2: a seal does without the holder that is proposed as complete.
    SkipProposedHolder,
    /// E3: a seal includes the blocks that were written after it read them.
    SealOverWrites,
    /// E4: a seal is ordered although the tree has changed since its read.
    SealAcrossTrees,
    /// E4: a device reports a new tree while a seal that it ordered under the old one is in flight.
    MergeBeforeSealCommits,
    /// E5: replicas are compared by their checksums alone.
    IgnoreLocations,
    /// E6: a stripe is deleted as soon as it has left the primary's row.
    DeleteBeforeWatermark,
    /// E7: an audit takes the shards of a seal in progress for orphans.
    AuditDeletesYoungStripes,
    /// E8: a stripe that only an unmerged layer names counts as in use.
    RebuildUnusedStripes,
    /// E8: an unreadable row counts as naming no stripe.
    DamagedRowIsEmpty,
    /// E9: a seal does without a complete holder.
    SkipCompleteHolder,
    /// E9: the source and the target of a move count as two holders.
    CountSourceAndTarget,
    /// E9: a seal is ordered although the minimum of replicas has risen above what its holders allow.
    KeepOldMinimum,
    /// E10: fetched blocks are not checked against the replica's checksums.
    TrustShards,
    /// E11: a holder that has not answered counts as lacking its shard.
    SilenceIsLoss,
    /// One bad sector makes a whole shard count as absent.
    BadSectorLosesShard,
    /// E13: a holder's new incarnation is not audited.
    NoAuditAfterRestart,
    /// E14: an audit deletes orphans beside a stripe in use that has fewer than k shards.
    DeleteBesideWeakStripe,
    /// E15: a whole chunk is ordered without the checks of a write, such as that for a resend.
    OrderWholeChunkUnchecked,
    /// E15: a whole chunk that waits for its shards cannot be cancelled.
    IgnoreCancelOfWholeChunk,
    /// E18: every seal may use the seal reserve.
    AnySealUsesReserve,
    /// A holder that lacks a shard stays complete until a resync ends.
    StayCompleteDuringResync,
    /// A holder passes an audit with a bad shard that could not be replaced.
    ForgetBadShard,
    /// A scrub leaves out the holders that are absent when it starts.
    ScrubSkipsAbsentHolder,
    /// A rebuild waits until a scrub ends.
    ScrubBeforeAudit,
}

impl Bug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

impl Digest {
    pub(crate) fn of_checksum(block: &[u8]) -> Self {
        let checksum = ChecksumKind::Crc32c.of(block).to_le_bytes();
        Self(std::array::from_fn(|at| checksum[at % checksum.len()]))
    }
}

impl<D: Clone> ReplicaState<D> {
    pub(crate) fn early_lease_return(&self, newer: &Message<D>) -> Effect<D> {
        Effect::Send(Message { epoch: newer.epoch, ..self.message(newer.from, Body::ReturnLeases) })
    }
}

impl<D> WriteWindow<D> {
    pub(crate) fn last_overlapping_in(&self, layer: LayerId, chunk: ChunkId, extent: Extent) -> Option<Sequence> {
        let writes = self.after(Sequence(0)).map(|entry| &entry.write).filter(|write| write.extent.overlaps(extent));
        writes.filter(|write| (write.chunk, write.layer) == (chunk, layer)).map(|write| write.version.sequence).max()
    }
}

impl VerifiedChunk {
    pub(crate) fn bad_blocks_blamed_on<T>(&self, others: &[(Member, T)]) -> Vec<(Member, LayerBlock)> {
        others.iter().flat_map(|(member, _)| self.bad.iter().map(|block| (*member, *block))).collect()
    }
}
