//! The primary's write path: deduplicate, wait for the chunk, order, commit, reply.

use pflex_proto::ids::{ChunkId, Member, Sequence, Version, VolatilityId};

use super::{
    Primary,
    durability::Waiter,
    locks::{ChunkLock, LockReason},
    stream::WriteStream,
    window::{InFlight, WriteWindow},
};
use crate::{
    effect::Effect,
    event::{ClientFlush, ClientWrite},
    limits::MAX_WAITERS,
    message::Body,
    operations::Lookup,
    rebuild::source::Forward,
    scrub::repair::{RepairResult, RepairSource, Requester},
    state::{Cx, ReplicaState},
    types::{Extent, Head, OrderedWrite, Outcome, PgRejection, RequestId, WriteKind},
};

impl<D: Clone> Primary<D> {
    pub(crate) fn on_write(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, mut write: ClientWrite<D>) {
        if let Some(refusal) = self.not_ready(base).or_else(|| base.below_min_in_sync()) {
            return cx.refuse(write.request, refusal);
        }
        // A resent write gets the reply of the original, and is never executed again (safety rule S7).
        match base.operations.lookup(write.client, write.operation) {
            Lookup::New => {}
            Lookup::Executed(version) => return self.on_resend(base, cx, write.request, version, write.fua),
            Lookup::Old => return cx.refuse(write.request, PgRejection::OldOperation),
            Lookup::Full => return cx.refuse(write.request, PgRejection::Busy),
            Lookup::TableFull => return cx.refuse(write.request, PgRejection::OperationsFull),
        }
        if self.locks.is_locked(write.chunk) {
            if let Err(request) = self.locks.queue(write) {
                cx.refuse(request, PgRejection::Busy);
            }
            return;
        }
        if base.needs_damaged_chunk(&write) {
            cx.emit(Effect::Unreadable { chunk: write.chunk, extent: write.extent });
            return cx.refuse(write.request, PgRejection::Unreadable);
        }
        if self.window.is_full() {
            return cx.refuse(write.request, PgRejection::Busy);
        }
        let would_diverge = self.window.would_diverge(write.chunk, write.head.layer, write.extent, base.max_divergence);
        if write.creates_chunk && (write.head.is_upper_layer() || !self.secondaries.is_empty()) {
            // A write that must wait anyway gets its own reservation, because the grant may be returned meanwhile.
            if !would_diverge && !write.merge && self.draw_grant(cx.now, &mut write) {
                return self.order(base, cx, write);
            }
            if write.head.is_upper_layer() {
                return self.reserve_blocks(base, cx, write);
            }
            return self.reserve(base, cx, write);
        }
        if would_diverge {
            return self.locks.lock(write.chunk, LockReason::DivergenceLimit(write));
        }
        if write.merge
            && let WriteKind::Data(data) = &write.kind
        {
            let request = write.request;
            let chunk = write.chunk;
            let extent = write.extent;
            let data = data.clone();
            let view = write.head.view.clone();
            self.locks.lock(chunk, LockReason::Merging(write));
            return cx.emit(Effect::Merge { request, chunk, view, extent, data });
        }
        self.order(base, cx, write);
    }

    /// Discards a cancelled write that has no sequence number yet (safety rules S9, S20). Ordered writes continue, and
    /// reads are checked when they are answered.
    pub(crate) fn on_cancel(&mut self, cx: &mut Cx<'_, D>, request: RequestId) {
        if self.locks.cancel(request) || self.block_reservations.cancel(request) {
            cx.refuse(request, PgRejection::Cancelled);
        }
    }

    fn on_resend(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        version: Version,
        fua: bool,
    ) {
        if version.sequence > base.committed
            && let Some(entry) = self.window.get_mut(version.sequence)
        {
            if entry.waiting.len() < MAX_WAITERS {
                entry.fua |= fua;
                entry.waiting.push(request);
            } else {
                cx.refuse(request, PgRejection::Busy);
            }
            return;
        }
        self.on_applied_everywhere(base, cx, request, version, fua);
    }

    /// Acknowledges a write that all replicas have in memory. A FUA write first waits until it is durable (safety rule
    /// S14).
    fn on_applied_everywhere(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        version: Version,
        fua: bool,
    ) {
        if !fua || version.sequence <= base.committed {
            return reply_written(base, cx, request, version);
        }
        if !self.durability.wait(version.sequence, request, Waiter::Fua(version)) {
            cx.refuse(request, PgRejection::Busy);
        }
    }

    /// Handles a FLUSH (safety rule S14). If the volatility id is unchanged, every in-sync replica still has all
    /// acknowledged writes, and the FLUSH waits until everything ordered so far is durable on each of them.
    pub(crate) fn on_flush(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, flush: ClientFlush) {
        if let Some(refusal) = self.not_ready(base) {
            return cx.refuse(flush.request, refusal);
        }
        if !base.is_writeback() {
            return cx.emit(flushed(flush.request, flush.volatility));
        }
        let present = base.config.as_ref().map(|config| config.volatility).unwrap_or_default();
        if flush.volatility != present {
            return cx.refuse(flush.request, PgRejection::LostMemory { named: flush.volatility, present });
        }
        if let Some(refusal) = base.below_min_in_sync() {
            return cx.refuse(flush.request, refusal);
        }
        if !self.durability.wait(base.last, flush.request, Waiter::Flush) {
            return cx.refuse(flush.request, PgRejection::Busy);
        }
        self.advance(base, cx);
    }

    /// Fails the FLUSHes and FUA writes that wait for durability, because the epoch or this primary has ended. The FUA
    /// writes are already ordered; the next primary answers their resends.
    pub(crate) fn fail_flushes(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, refusal: PgRejection) {
        for (request, waiter) in self.durability.drain() {
            let refusal = match waiter {
                Waiter::Flush => refusal,
                Waiter::Fua(_) => PgRejection::OutcomeUnknown { epoch: base.epoch() },
            };
            cx.refuse(request, refusal);
        }
    }

    /// Assigns the next sequence number, then replicates and applies the write. A sequence is never given back (safety
    /// rule S4).
    pub(crate) fn order(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        let ClientWrite { request, client, operation, low_water, chunk, head, extent, kind, fua, trace, .. } = write;
        assert!(self.is_serving() && !base.failed, "only a serving primary orders writes (S1, S4)");
        assert!(!self.locks.is_locked(chunk), "no write is ordered on a locked chunk (S10, S13, S15)");
        let version = Version { epoch: base.epoch(), sequence: base.last.next() };
        if matches!(kind, WriteKind::Data(_)) && !head.is_upper_layer() {
            self.chunk_reservations.remove(chunk);
        }
        let Head { layer, reservation, .. } = head;
        if let Some(id) = reservation {
            self.block_reservations.remove(id);
        }
        let write =
            OrderedWrite { version, chunk, layer, extent, kind, reservation, client, operation, low_water, trace };
        self.touch_scrub(chunk);
        for secondary in &mut self.secondaries {
            secondary.send_write(base, cx, &write);
        }
        if let Some(join) = &mut self.resync
            && join.forward(chunk, layer) == Forward::Yes
        {
            join.stream.send_write(base, cx, &write);
        }
        let ticket = base.apply(cx, write.clone());
        if base.is_writeback() {
            self.durability.track(version.sequence, ticket);
        }
        self.window.push(write, ticket, request, fua);
        self.renew_grant(base, cx);
    }

    /// Reserves space for a new chunk on every secondary before its first write is ordered (safety rule S4).
    pub(crate) fn reserve(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        let chunk = write.chunk;
        for secondary in &mut self.secondaries {
            secondary.await_reply(cx.now);
            self.chunk_reservations.on_request(chunk, secondary.member);
            base.send(cx, secondary.member, Body::Reserve { round: secondary.round, chunk, spare: write.spare });
        }
        let members = self.secondaries.iter().map(|secondary| secondary.member).collect();
        self.locks.lock(chunk, LockReason::Reserving(write, members));
    }

    pub(crate) fn on_reserved(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
        granted: bool,
    ) {
        let Some(ChunkLock { reason: LockReason::Reserving(write, missing), .. }) = self.locks.get_mut(chunk) else {
            return;
        };
        if granted {
            missing.retain(|member| *member != from);
            if missing.is_empty() {
                write.creates_chunk = false;
                self.unlock(base, cx, chunk, true);
            }
            return;
        }
        if let Some(ChunkLock { reason: LockReason::Reserving(write, _), waiting, .. }) = self.locks.unlock(chunk) {
            cx.refuse(write.request, PgRejection::NoSpace { device: from.device });
            self.lock_for_repair(base, cx, chunk);
            self.readmit(base, cx, waiting.into());
        }
    }

    pub(crate) fn on_merged(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        merged: Option<(Extent, D)>,
    ) {
        let Some(chunk) = self.locks.merged(request) else { return };
        if merged.is_none()
            && self.repair_source(base) == RepairSource::Available
            && let Some(extent) = self.locks.repair_for_merge(chunk)
        {
            self.repair(base, cx, chunk, extent, Requester::Merge);
            return;
        }
        let Some(ChunkLock { reason: LockReason::Merging(mut write), waiting, cancelled, repaired }) =
            self.locks.unlock(chunk)
        else {
            return;
        };
        match merged {
            _ if cancelled => cx.refuse(request, PgRejection::Cancelled),
            // The chunk has been locked since the read, so no write was ordered over the merged bytes (safety rule
            // S15).
            Some((extent, data)) if !self.window.is_full() => {
                write.extent = extent;
                write.kind = WriteKind::Data(data);
                self.order(base, cx, write);
            }
            Some(_) => cx.refuse(request, PgRejection::Busy),
            None => {
                let refusal = match (repaired, self.repair_source(base)) {
                    (RepairResult::NotTried, RepairSource::Nowhere) => {
                        cx.emit(Effect::Unreadable { chunk, extent: write.extent });
                        PgRejection::Unreadable
                    }
                    (repaired, _) => repaired.refusal(),
                };
                cx.refuse(request, refusal);
            }
        }
        self.lock_for_repair(base, cx, chunk);
        self.readmit(base, cx, waiting.into());
    }

    /// Fails a read-modify-write whose coded edge blocks could not be fetched.
    pub(crate) fn refuse_merge(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        refusal: PgRejection,
    ) {
        let Some(chunk) = self.locks.merged(request) else { return };
        let Some(ChunkLock { waiting, cancelled, .. }) = self.locks.unlock(chunk) else { return };
        cx.refuse(request, if cancelled { PgRejection::Cancelled } else { refusal });
        self.lock_for_repair(base, cx, chunk);
        self.readmit(base, cx, waiting.into());
    }

    /// Unlocks a chunk and readmits the writes that waited for it.
    pub(crate) fn unlock(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, reserved: bool) {
        let Some(lock) = self.locks.unlock(chunk) else { return };
        let mut writes: Vec<ClientWrite<D>> = Vec::with_capacity(lock.waiting.len() + 1);
        match lock.reason {
            LockReason::Syncing | LockReason::Scrubbing | LockReason::Repairing(None) => {}
            LockReason::Merging(write)
            | LockReason::Reserving(write, _)
            | LockReason::DivergenceLimit(write)
            | LockReason::Repairing(Some(write)) => {
                if lock.cancelled {
                    cx.refuse(write.request, PgRejection::Cancelled);
                } else {
                    writes.push(write);
                }
            }
        }
        writes.extend(lock.waiting);
        if reserved {
            writes.iter_mut().for_each(|write| write.creates_chunk = false);
        }
        self.lock_for_repair(base, cx, chunk);
        self.readmit(base, cx, writes);
    }

    pub(crate) fn readmit(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, writes: Vec<ClientWrite<D>>) {
        // S4: zeroing may empty the chunk and free its space, so writes queued behind it must reserve again.
        let mut emptied = false;
        for mut write in writes {
            match write.kind {
                WriteKind::Zeroes | WriteKind::Coded(_) => emptied = true,
                // Blocks that existed when the write arrived may have been freed while it waited, so it must reserve
                // space (layer rule L14). A reservation that it already holds stays valid.
                WriteKind::Data(_) if write.head.is_upper_layer() => {
                    write.creates_chunk = write.head.reservation.is_none();
                    planted!(SkipReservation => write.creates_chunk = false);
                }
                WriteKind::Data(_) => write.creates_chunk |= emptied,
            }
            self.on_write(base, cx, write);
        }
        // The resync may have skipped the chunk while it was locked.
        if let Some(join) = &mut self.resync {
            join.sync_next(base, cx, &mut self.locks);
        }
    }

    /// The commit rule: a write must be durable on the primary, all secondaries and the joiner. A joiner counts until
    /// it is dropped, and cannot be dropped while its proposal is pending (safety rule S3). In a writeback pool memory
    /// suffices; the watermark and FLUSHes follow when the write is durable (S14).
    fn may_commit(&self, base: &ReplicaState<D>, entry: &InFlight<D>) -> bool {
        let sequence = entry.write.version.sequence;
        let here = entry.ticket <= if base.is_writeback() { base.applied.max(base.durable) } else { base.durable };
        let secondaries = self.secondaries.iter().all(|secondary| secondary.has_acked(sequence));
        let joiner = self.resync.as_ref().is_none_or(|join| join.stream.has_acked(sequence));
        planted!(AckBeforeSecondary => return here && joiner);
        planted!(JoinerNotAwaited => return here && secondaries);
        here && secondaries && joiner
    }

    /// Commits and acknowledges writes in order, and resumes what waited for them.
    pub(crate) fn advance(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        // S4: a primary that could not apply a write acknowledges nothing after it.
        if !self.is_serving() || base.failed {
            return;
        }
        while self.window.front().is_some_and(|first| self.may_commit(base, first)) {
            self.commit_first(base, cx);
        }
        self.advance_watermark(base, cx);
        while let Some(chunk) = self.next_unthrottled(base) {
            self.unlock(base, cx, chunk, false);
        }
        self.release_reads(base, cx);
        self.start_repairs(base, cx);
    }

    /// Returns a chunk stack whose write was held back to limit replica divergence (layer rule L9) and can now proceed.
    fn next_unthrottled(&self, base: &ReplicaState<D>) -> Option<ChunkId> {
        let limit = base.max_divergence;
        self.locks
            .next_unthrottled(|write| self.window.would_diverge(write.chunk, write.head.layer, write.extent, limit))
    }

    fn commit_first(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(mut entry) = self.window.pop_front() else { return };
        let version = entry.write.version;
        if !base.is_writeback() {
            base.committed = version.sequence;
        }
        planted!(WatermarkOfMemory => base.committed = version.sequence);
        for request in entry.waiting.drain(..) {
            self.on_applied_everywhere(base, cx, request, version, entry.fua && base.is_writeback());
        }
        self.window.recycle(entry.waiting);
    }

    /// Advances a writeback pool's watermark to the writes that are durable on all replicas; being acknowledged from
    /// memory is not enough (safety rule S14).
    fn advance_watermark(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if !base.is_writeback() {
            return;
        }
        let secondaries = &self.secondaries;
        let join = &self.resync;
        let elsewhere = |sequence| {
            let joiner = join.as_ref().is_none_or(|join| join.stream.has_durable(sequence));
            planted!(FlushPrimaryOnly => return joiner);
            joiner && secondaries.iter().all(|secondary| secondary.has_durable(sequence))
        };
        if let Some(reached) = self.durability.advance(base.durable, elsewhere) {
            base.committed = base.committed.max(reached);
        }
        let volatility = base.config.as_ref().map(|config| config.volatility).unwrap_or_default();
        while let Some((request, waiter)) = self.durability.release(base.committed) {
            match waiter {
                Waiter::Flush => cx.emit(flushed(request, volatility)),
                Waiter::Fua(version) => reply_written(base, cx, request, version),
            }
        }
    }

    /// Returns the highest sequence that has left the in-flight window: acknowledged, or only waiting for durability.
    pub(crate) fn last_acknowledged(&self, base: &ReplicaState<D>) -> Sequence {
        self.window.front().map_or(base.last, |first| Sequence(first.write.version.sequence.0 - 1))
    }
}

/// Resends all in-flight writes after `after` to a secondary, in order and with their original versions.
pub(crate) fn resend<D: Clone>(
    base: &ReplicaState<D>,
    cx: &mut Cx<'_, D>,
    secondary: &mut WriteStream,
    window: &WriteWindow<D>,
    after: Sequence,
) {
    secondary.rewind(after);
    for entry in window.after(after) {
        secondary.send_write(base, cx, &entry.write);
    }
}

const fn flushed<D>(request: RequestId, volatility: VolatilityId) -> Effect<D> {
    Effect::Reply { request, outcome: Outcome::Flushed { volatility } }
}

pub(crate) fn reply_written<D: Clone>(
    base: &ReplicaState<D>,
    cx: &mut Cx<'_, D>,
    request: RequestId,
    version: Version,
) {
    cx.emit(Effect::Reply { request, outcome: base.write_outcome(version) });
}
