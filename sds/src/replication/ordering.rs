//! The primary's write path: deduplicate, wait for the chunk, order, commit, reply.

use pflex_proto::ids::{ChunkId, Member, Sequence, Version, VolatilityId};

use super::base::{Base, Cx};
use super::durability::Waiter;
use super::effect::Effect;
use super::event::{ClientFlush, ClientWrite};
use super::flight::Flight;
use super::holds::{Hold, Reason};
use super::join::Forward;
use super::limits::MAX_WAITERS;
use super::message::Body;
use super::operations::Lookup;
use super::planted::Bug;
use super::primary::Primary;
use super::repairs::{Elsewhere, Repaired, Wanted};
use super::stream::Stream;
use super::types::{Extent, Head, OrderedWrite, Outcome, Refusal, RequestId, WriteKind};

impl<D: Clone> Primary<D> {
    pub(super) fn on_write(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        if let Some(refusal) = self.not_ready(base) {
            return cx.refuse(write.request, refusal);
        }
        // S7: a resend is answered like the first send, and never ordered again.
        match base.operations.lookup(write.client, write.operation) {
            _ if base.planted.is(Bug::ForgetOperations) => {}
            Lookup::New => {}
            Lookup::Executed(version) => return self.on_resend(base, cx, write.request, version, write.fua),
            Lookup::Old => return cx.refuse(write.request, Refusal::OldOperation),
            Lookup::Full => return cx.refuse(write.request, Refusal::Busy),
            Lookup::TableFull => return cx.refuse(write.request, Refusal::OperationsFull),
        }
        if self.holds.is_held(write.chunk) {
            if let Err(request) = self.holds.queue(write) {
                cx.refuse(request, Refusal::Busy);
            }
            return;
        }
        if self.flight.is_full() {
            return cx.refuse(write.request, Refusal::Busy);
        }
        if write.creates_chunk && write.head.is_above() {
            return self.ask_for_room(base, cx, write);
        }
        if write.creates_chunk && !self.backups.is_empty() {
            return self.reserve(base, cx, write);
        }
        if self.flight.bars(write.chunk, write.head.layer, write.extent, base.most_apart()) {
            return self.holds.hold(write.chunk, Reason::Crowded(write));
        }
        if write.merge
            && let WriteKind::Data(data) = &write.kind
        {
            let (request, chunk, extent, data) = (write.request, write.chunk, write.extent, data.clone());
            let view = write.head.view.clone();
            self.holds.hold(chunk, Reason::Merging(write));
            return cx.emit(Effect::Merge { request, chunk, view, extent, data });
        }
        self.order(base, cx, write);
    }

    /// Discards a write that is not yet ordered (S9, S20). Ordered writes continue, and reads are checked when they are
    /// answered.
    pub(super) fn on_cancel(&mut self, cx: &mut Cx<'_, D>, request: RequestId) {
        if self.holds.cancel(request) || self.rooms.cancel(request) {
            cx.refuse(request, Refusal::Cancelled);
        }
    }

    fn on_resend(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, request: RequestId, version: Version, fua: bool) {
        if version.sequence > base.committed
            && let Some(entry) = self.flight.get_mut(version.sequence)
        {
            if entry.waiting.len() < MAX_WAITERS {
                entry.fua |= fua;
                entry.waiting.push(request);
            } else {
                cx.refuse(request, Refusal::Busy);
            }
            return;
        }
        self.held_everywhere(base, cx, request, version, fua);
    }

    /// Acknowledges a write that all replicas have in memory. A FUA write first waits until it is durable (S14).
    fn held_everywhere(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, request: RequestId, version: Version, fua: bool) {
        if !fua || version.sequence <= base.committed || base.planted.is(Bug::AnswerFuaWhenHeld) {
            return written(base, cx, request, version);
        }
        if !self.durability.wait(version.sequence, request, Waiter::Fua(version)) {
            cx.refuse(request, Refusal::Busy);
        }
    }

    /// Handles a FLUSH (S14). If the volatility id is unchanged, every in-sync replica still has all acknowledged
    /// writes, and the FLUSH waits until everything ordered so far is durable on each of them.
    pub(super) fn on_flush(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, flush: ClientFlush) {
        if let Some(refusal) = self.not_ready(base) {
            return cx.refuse(flush.request, refusal);
        }
        if !base.is_writeback() {
            return cx.emit(flushed(flush.request, flush.volatility));
        }
        let present = base.config.as_ref().map(|config| config.volatility).unwrap_or_default();
        if flush.volatility != present && !base.planted.is(Bug::FlushOfOtherMemory) {
            return cx.refuse(flush.request, Refusal::LostMemory { named: flush.volatility, present });
        }
        if !self.durability.wait(base.last, flush.request, Waiter::Flush) {
            return cx.refuse(flush.request, Refusal::Busy);
        }
        self.advance(base, cx);
    }

    /// Fails the FLUSHes and FUA writes that wait for durability, because the epoch or this primary has ended. The FUA
    /// writes are already ordered; the next primary answers their resends.
    pub(super) fn end_flushes(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, refusal: Refusal) {
        for (request, waiter) in self.durability.end() {
            let refusal = match waiter {
                Waiter::Flush => refusal,
                Waiter::Fua(_) => Refusal::OutcomeUnknown { epoch: base.epoch() },
            };
            cx.refuse(request, refusal);
        }
    }

    /// Assigns the next sequence number, then replicates and applies the write. A sequence is never given back (S4).
    pub(super) fn order(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        let ClientWrite { request, client, operation, low_water, chunk, head, extent, kind, fua, trace, .. } = write;
        let version = Version { epoch: base.epoch(), sequence: base.last.next() };
        if matches!(kind, WriteKind::Data(_)) && !head.is_above() {
            self.reservations.used(chunk);
        }
        let Head { layer, room, .. } = head;
        if let Some(ask) = room {
            self.rooms.used(ask);
        }
        let write = OrderedWrite { version, chunk, layer, extent, kind, room, client, operation, low_water, trace };
        self.touch_scrub(chunk);
        for backup in &mut self.backups {
            backup.send_write(base, cx, &write);
        }
        if let Some(join) = &mut self.join
            && join.forward(base, chunk) == Forward::Yes
        {
            join.stream.send_write(base, cx, &write);
        }
        let ticket = base.apply(cx, write.clone());
        if base.is_writeback() {
            self.durability.ordered(version.sequence, ticket);
        }
        self.flight.push(write, ticket, request, fua);
    }

    /// Reserves space for a new chunk on every secondary before its first write is ordered (S4).
    pub(super) fn reserve(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        let chunk = write.chunk;
        for backup in &mut self.backups {
            backup.owe(cx.now);
            self.reservations.ask(chunk, backup.member);
            base.send(cx, backup.member, Body::Reserve { round: backup.round, chunk, spare: write.spare });
        }
        let members = self.backups.iter().map(|backup| backup.member).collect();
        self.holds.hold(chunk, Reason::Reserving(write, members));
    }

    pub(super) fn on_reserved(
        &mut self,
        base: &mut Base<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
        granted: bool,
    ) {
        let Some(Hold { reason: Reason::Reserving(write, missing), .. }) = self.holds.get_mut(chunk) else { return };
        if granted {
            missing.retain(|member| *member != from);
            if missing.is_empty() {
                write.creates_chunk = false;
                self.release(base, cx, chunk, true);
            }
            return;
        }
        if let Some(Hold { reason: Reason::Reserving(write, _), waiting, .. }) = self.holds.release(chunk) {
            cx.refuse(write.request, Refusal::NoSpace { device: from.device });
            self.hold_for_repair(base, cx, chunk);
            self.admit_again(base, cx, waiting.into());
        }
    }

    pub(super) fn on_merged(
        &mut self,
        base: &mut Base<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        merged: Option<(Extent, D)>,
    ) {
        let Some(chunk) = self.holds.merged(request) else { return };
        if merged.is_none()
            && self.elsewhere(base) == Elsewhere::Ask
            && let Some(extent) = self.holds.repair_for_merge(chunk)
        {
            self.repair(base, cx, chunk, extent, Wanted::Merge);
            return;
        }
        let Some(Hold { reason: Reason::Merging(mut write), waiting, cancelled, repaired }) = self.holds.release(chunk)
        else {
            return;
        };
        match merged {
            _ if cancelled => cx.refuse(request, Refusal::Cancelled),
            // The chunk has been locked since the read, so no write was ordered over the merged bytes (S15).
            Some((extent, data)) if !self.flight.is_full() => {
                write.extent = extent;
                write.kind = WriteKind::Data(data);
                self.order(base, cx, write);
            }
            Some(_) => cx.refuse(request, Refusal::Busy),
            None => {
                let refusal = match (repaired, self.elsewhere(base)) {
                    (Repaired::No, Elsewhere::Nowhere) => {
                        cx.emit(Effect::Unreadable { chunk, extent: write.extent });
                        Refusal::Unreadable
                    }
                    (repaired, _) => repaired.refusal(),
                };
                cx.refuse(request, refusal);
            }
        }
        self.hold_for_repair(base, cx, chunk);
        self.admit_again(base, cx, waiting.into());
    }

    /// Unlocks a chunk and readmits the writes that waited for it.
    pub(super) fn release(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, reserved: bool) {
        let Some(hold) = self.holds.release(chunk) else { return };
        let mut writes: Vec<ClientWrite<D>> = Vec::with_capacity(hold.waiting.len() + 1);
        match hold.reason {
            Reason::Syncing | Reason::Mending | Reason::Repairing(None) => {}
            Reason::Merging(write)
            | Reason::Reserving(write, _)
            | Reason::Crowded(write)
            | Reason::Repairing(Some(write)) => {
                if hold.cancelled {
                    cx.refuse(write.request, Refusal::Cancelled);
                } else {
                    writes.push(write);
                }
            }
        }
        writes.extend(hold.waiting);
        if reserved {
            writes.iter_mut().for_each(|write| write.creates_chunk = false);
        }
        self.hold_for_repair(base, cx, chunk);
        self.admit_again(base, cx, writes);
    }

    pub(super) fn admit_again(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, writes: Vec<ClientWrite<D>>) {
        // S4: zeroing may empty the chunk and free its space, so writes queued behind it must reserve again.
        let mut emptied = false;
        for mut write in writes {
            match write.kind {
                WriteKind::Zeroes => emptied = true,
                // L14: the check for existing blocks is stale after waiting. A reservation it holds stays valid.
                WriteKind::Data(_) if write.head.is_above() => {
                    write.creates_chunk = write.head.room.is_none() && !base.planted.is(Bug::HeldWithoutRoom);
                }
                WriteKind::Data(_) => write.creates_chunk |= emptied,
            }
            self.on_write(base, cx, write);
        }
        // The resync may have skipped the chunk while it was locked.
        if let Some(join) = &mut self.join {
            join.sync_next(base, cx, &mut self.holds);
        }
    }

    /// Commits and acknowledges the writes that are durable on the primary, all secondaries and the joiner. A joiner
    /// counts until it is dropped, and cannot be dropped while its proposal is pending (S3). A writeback pool
    /// acknowledges writes once they are in memory; the watermark and FLUSHes follow when they are durable (S14).
    pub(super) fn advance(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        // S4: a primary that could not apply a write acknowledges nothing after it.
        if !self.is_serving() || base.failed {
            return;
        }
        while let Some(first) = self.flight.front() {
            let sequence = first.write.version.sequence;
            let here = first.ticket <= if base.is_writeback() { base.held.max(base.durable) } else { base.durable };
            let backups =
                self.backups.iter().all(|backup| backup.covers(sequence)) || base.planted.is(Bug::AckBeforeBackup);
            let joiner = self.join.as_ref().is_none_or(|join| join.stream.covers(sequence))
                || base.planted.is(Bug::JoinerNotAwaited);
            if !(here && backups && joiner) {
                break;
            }
            self.commit_first(base, cx);
        }
        self.advance_watermark(base, cx);
        while let Some(chunk) = self.not_crowded(base) {
            self.release(base, cx, chunk, false);
        }
        self.release_reads(base, cx);
        self.start_repairs(base, cx);
    }

    /// Returns a chunk stack whose write was blocked by the L9 limit and can proceed.
    fn not_crowded(&self, base: &Base<D>) -> Option<ChunkId> {
        let most = base.most_apart();
        self.holds.not_crowded(|write| self.flight.bars(write.chunk, write.head.layer, write.extent, most))
    }

    fn commit_first(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        let Some(mut entry) = self.flight.pop_front() else { return };
        let version = entry.write.version;
        if !base.is_writeback() || base.planted.is(Bug::WatermarkOfMemory) {
            base.committed = version.sequence;
        }
        for request in entry.waiting.drain(..) {
            self.held_everywhere(base, cx, request, version, entry.fua && base.is_writeback());
        }
        self.flight.recycle(entry.waiting);
    }

    /// Advances a writeback pool's watermark, which means durable on all replicas as in a `sync` pool (S14).
    fn advance_watermark(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        if !base.is_writeback() {
            return;
        }
        let (backups, join) = (&self.backups, &self.join);
        let elsewhere = |sequence| {
            let backups = backups.iter().all(|backup| backup.covers_durably(sequence));
            (backups || base.planted.is(Bug::FlushHereAlone))
                && join.as_ref().is_none_or(|join| join.stream.covers_durably(sequence))
        };
        if let Some(reached) = self.durability.advance(base.durable, elsewhere) {
            base.committed = base.committed.max(reached);
        }
        let volatility = base.config.as_ref().map(|config| config.volatility).unwrap_or_default();
        while let Some((request, waiter)) = self.durability.release(base.committed) {
            match waiter {
                Waiter::Flush => cx.emit(flushed(request, volatility)),
                Waiter::Fua(version) => written(base, cx, request, version),
            }
        }
    }

    /// Returns the highest sequence that has left the in-flight window: acknowledged, or only waiting for durability.
    pub(super) fn answered(&self, base: &Base<D>) -> Sequence {
        self.flight.front().map_or(base.last, |first| Sequence(first.write.version.sequence.0 - 1))
    }
}

/// Resends all in-flight writes after `after` to a secondary, in order and with their original versions.
pub(super) fn resend<D: Clone>(
    base: &Base<D>,
    cx: &mut Cx<'_, D>,
    backup: &mut Stream,
    flight: &Flight<D>,
    after: Sequence,
) {
    backup.rewind(after);
    for entry in flight.after(after) {
        backup.send_write(base, cx, &entry.write);
    }
}

const fn flushed<D>(request: RequestId, volatility: VolatilityId) -> Effect<D> {
    Effect::Reply { request, outcome: Outcome::Flushed { volatility } }
}

pub(super) fn written<D: Clone>(base: &Base<D>, cx: &mut Cx<'_, D>, request: RequestId, version: Version) {
    cx.emit(Effect::Reply { request, outcome: Outcome::Written { volatility: base.volatility(), version } });
}
