//! Injected bugs. Each breaks one rule, and the simulator must detect it. They can be enabled only in tests.

/// A deliberate violation of one rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// S1: a new epoch skips reconciliation.
    SkipReconcile,
    /// S26: a replica that restarted from older files is trusted to be up to date.
    TrustOldFiles,
    /// S2: a restarted device is mistaken for its earlier incarnation in the in-sync set.
    AcceptOldIncarnation,
    /// S3: writes are acknowledged without waiting for the replica that is being resynced.
    JoinerNotAwaited,
    /// S10: the resync of an unresponsive replica is never aborted.
    KeepUnresponsiveJoiner,
    /// S4: a secondary applies writes after a gap.
    AcceptGap,
    /// S4: writes are acknowledged when they are durable on the primary alone.
    AckBeforeSecondary,
    /// S5: a read may return an uncommitted write.
    DirtyRead,
    /// S5: reads do not check leases.
    ReadWithoutLease,
    /// S13: a chunk is reported as zeros before the zeroing is durable everywhere.
    ZerosInFlight,
    /// S13: a primary without leases reports chunks as zeros.
    ZerosWithoutLease,
    /// S6: a new primary does not wait for the old primary's lease to expire.
    NoLeaseWait,
    /// S6: a primary that learns of a newer epoch returns its leases before it has stepped down.
    ReturnLeasesTooEarly,
    /// S8: a timeout counts as proof of death.
    #[cfg(test)]
    TimeoutIsProof,
    /// S11: a primary serves IO before the MDM has recorded that its epoch is in use.
    AnswerUnactivated,
    /// A replica that is being moved is deleted before its replacement is in sync.
    #[cfg(test)]
    DropLeaving,
    /// S19: a stale replica's chunks are deleted before its configuration row.
    #[cfg(test)]
    DropChunksFirst,
    /// A partly deleted replica takes part in its PG.
    #[cfg(test)]
    UsePartlyDeleted,
    /// S25: a deleted replica keeps its watermark, so a later resync skips chunks that it no longer has.
    #[cfg(test)]
    KeepWatermarkOfDeleted,
    /// S25: a joiner adopts the primary's watermark before its resync is complete.
    WatermarkDuringResync,
    /// S25: a resync trusts a replica's watermark although the PG may have lost writes since (new volatility id).
    IgnoreWatermarkVolatility,
    /// S13: an unreadable block is repaired from a different chunk version.
    RepairFromOtherVersion,
    /// S4: the reservations of writes that were never ordered are not released.
    KeepReservations,
    /// S13: scrub overwrites a differing replica without locking the chunk.
    FixWithoutLock,
    /// S13: an unresponsive replica is assumed to lack the block too.
    TimeoutIsLoss,
    /// S13: a block that fails its checksum on the primary is sent to the other replicas.
    RepairUnverified,
    /// S7: a resent operation is ordered again.
    ForgetOperations,
    /// S7: rolling back a chunk's writes keeps their operation ids.
    KeepUndoneOperations,
    /// S10: a resync changes a chunk's blocks under its old version, without marking it unsynced first.
    SkipUnsyncedMark,
    /// S10: chunks written while the version lists are being read are considered synced.
    ForgetDirtyDuringList,
    /// L8: a read waits for uncommitted writes of its own layer alone.
    ReadByLayer,
    /// L9: in-flight writes to several layers of a chunk stack are not limited.
    NoDivergenceLimit,
    /// L11: a replica merges layers using a tree that other replicas do not know yet.
    #[cfg(test)]
    MergeUnknown,
    /// L11: a replica merges layers before it has applied the map that permits the merge.
    #[cfg(test)]
    MergeBeforeMap,
    /// L14: a queued write is ordered without rechecking whether it needs a reservation.
    SkipReservation,
    /// S14: a FLUSH succeeds although unflushed writes may have been lost (its volatility id is old).
    FlushWithOldVolatility,
    /// S14: a FLUSH does not wait for the secondaries' disks.
    FlushPrimaryOnly,
    /// S14: a FUA write is answered when it is in memory.
    AckFuaFromMemory,
    /// S14: the persisted watermark covers writes that are only in memory.
    WatermarkOfMemory,
    /// S14: the MDM keeps the volatility id after every replica has restarted, which hides the loss of unflushed
    /// writes.
    #[cfg(test)]
    KeepVolatility,
    /// S2: the MDM assumes that a restarted replica of a writeback pool kept its memory.
    #[cfg(test)]
    RestartStaysInSync,
    /// S25: the new PG of a split loses its operation records.
    SplitForgetsOperations,
    /// S25: the new PG of a split forgets which sequences were assigned.
    SplitForgetsOrder,
    /// S25: the new PG of a split forgets the leases that this device granted.
    SplitForgetsGrants,
    /// S25: a replica keeps its role during a PG split.
    SplitKeepsRole,
}

/// The bug injected into one replica, if any.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct InjectedBug(pub(crate) Option<Bug>);

impl InjectedBug {
    /// Returns whether `bug` is the injected one. Always false outside tests, which is known at compile time.
    pub(crate) fn is(self, bug: Bug) -> bool {
        cfg!(test) && self.0 == Some(bug)
    }
}
