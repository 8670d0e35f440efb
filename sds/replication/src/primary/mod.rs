//! The primary role: orders, replicates, commits and acknowledges writes, and serves reads.
//!
//! This file has the epoch's lifecycle and handles the other replicas' messages. `writes` and `reads` serve
//! clients, `reconciliation` opens the epoch, `locks` makes writes wait, `membership` proposes
//! configurations, and `rebuild::source` resyncs a joiner.

pub(super) mod durability;
pub(super) mod locks;
pub(super) mod membership;
mod min_in_sync;
pub(super) mod reads;
pub(super) mod reconciliation;
pub(super) mod stream;
pub(super) mod window;
pub(super) mod writes;

use std::collections::BTreeSet;

use pflex_proto::ids::{ChunkId, LayerId, Member};

use super::{
    capacity::{blocks::BlockReservations, chunks::ChunkReservations, grants::Grant},
    effect::Effect,
    message::Body,
    rebuild::source::Resync,
    scrub::{
        Scrub,
        repair::{RepairSource, Repairs, Requester},
    },
    state::{Cx, ReplicaState},
    types::{ChunkDelta, Extent, PgRejection, ResyncStall, Round, ScrubOutcome, VersionPage},
};
use durability::Durability;
use locks::ChunkLocks;
use membership::Membership;
use reads::Reads;
use reconciliation::Reconcile;
use stream::WriteStream;
use window::WriteWindow;
use writes::{reply_written, resend};

/// The state of a PG's primary replica during one configuration epoch.
#[derive(Debug)]
pub(super) struct Primary<D> {
    pub(super) phase: Phase<D>,
    /// The primary's write stream to each secondary; empty until the replicas are reconciled for the new epoch.
    pub(super) secondaries: Vec<WriteStream>,
    pub(super) resync: Option<Resync>,
    pub(super) membership: Membership,
    pub(super) window: WriteWindow<D>,
    /// Writeback pools: writes that are not yet durable everywhere, and the FLUSHes and FUA writes waiting for them
    /// (safety rule S14).
    pub(super) durability: Durability,
    pub(super) reads: Reads<D>,
    pub(super) locks: ChunkLocks<D>,
    pub(super) repairs: Repairs,
    pub(super) chunk_reservations: ChunkReservations,
    pub(super) block_reservations: BlockReservations<D>,
    pub(super) grant: Grant,
    pub(super) scrub: Option<Scrub>,
    /// The chunks whose last scrub met a write.
    pub(super) busy_chunks: BTreeSet<ChunkId>,
}

/// How far a PG's primary has got in its epoch, from reconciling the replicas to serving clients.
#[derive(Debug)]
pub(super) enum Phase<D> {
    /// Reconciling replicas and waiting for the old primary's read leases to end; requests are rejected (safety rules
    /// S1, S6).
    Opening(Reconcile<D>),
    /// The primary serves client requests.
    Serving,
}

impl<D: Clone> Primary<D> {
    /// Starts a new epoch. `window` has the writes that this replica ordered as primary of the previous epoch. They are
    /// in its own store, so reconciliation commits them (safety rule S1).
    pub(super) fn open(
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        joiners: Vec<Member>,
        window: WriteWindow<D>,
    ) -> Self {
        let own = base.own;
        let others: Vec<Member> = base.config.iter().flat_map(|config| &config.in_sync).copied().collect();
        let others: Vec<Member> = others.into_iter().filter(|member| !base.is_same(*member, own)).collect();
        if !others.is_empty() {
            cx.emit(Effect::RenewLeases);
        }
        let reconcile = Reconcile::start(base, cx, &others);
        Self {
            phase: Phase::Opening(reconcile),
            secondaries: Vec::new(),
            resync: None,
            membership: Membership::new(joiners),
            window,
            durability: Durability::default(),
            reads: Reads::default(),
            locks: ChunkLocks::default(),
            repairs: Repairs::default(),
            chunk_reservations: ChunkReservations::default(),
            block_reservations: BlockReservations::default(),
            grant: Grant::default(),
            scrub: None,
            busy_chunks: BTreeSet::new(),
        }
    }

    /// Ends the epoch. Returns the in-flight writes, which carry over if this replica stays primary.
    pub(super) fn close(mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) -> WriteWindow<D> {
        self.abort_scrub(cx);
        let refusal = PgRejection::WrongEpoch { epoch: base.epoch() };
        for request in self.reads.drain() {
            cx.refuse(request, refusal);
        }
        for request in self.locks.drain().into_iter().chain(self.block_reservations.drain()) {
            cx.refuse(request, refusal);
        }
        self.fail_flushes(base, cx, refusal);
        self.window
    }

    /// Fails a former primary's in-flight writes with `OutcomeUnknown`: the next primary may or may not have them.
    pub(super) fn abandon(mut window: WriteWindow<D>, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        while let Some(entry) = window.pop_front() {
            for request in entry.waiting {
                cx.refuse(request, PgRejection::OutcomeUnknown { epoch: base.epoch() });
            }
        }
    }

    pub(super) fn not_ready(&self, base: &ReplicaState<D>) -> Option<PgRejection> {
        let epoch = base.epoch();
        match &self.phase {
            _ if base.failed => Some(PgRejection::ReplicaFailed),
            Phase::Opening(_) => Some(PgRejection::Opening { epoch }),
            Phase::Serving => None,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving)
    }

    pub(super) fn in_flight(&self) -> usize {
        self.window.len()
    }

    pub(super) fn on_message(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, from: Member, body: Body<D>) {
        // After a store failure, in-memory state is ahead of the store and must not reach another replica.
        if base.failed {
            return;
        }
        if let Phase::Opening(reconcile) = &mut self.phase {
            if matches!(body, Body::CannotApply) {
                return self.membership.cannot_apply(base, cx, from);
            }
            reconcile.on_message(base, cx, from, &body);
            self.exclude_stale(base, cx);
            return self.try_serve(base, cx);
        }
        let secondary = self.secondaries.iter_mut().find(|secondary| base.is_same(secondary.member, from));
        match (body, secondary) {
            (Body::WriteAck { round, through }, Some(secondary)) if round == secondary.round => {
                secondary.acknowledge(cx.now, through);
                self.advance(base, cx);
            }
            (Body::Durable { round, through }, Some(secondary)) if round == secondary.round => {
                secondary.made_durable(cx.now, through);
                self.advance(base, cx);
            }
            (Body::Gap { round, after }, Some(secondary))
                if round == secondary.round && after >= secondary.acknowledged() =>
            {
                resend(base, cx, secondary, &self.window, after);
                self.return_grant(base, cx);
            }
            (Body::CannotApply, Some(_)) => self.membership.cannot_apply(base, cx, from),
            (Body::Reserved { round, chunk, granted }, Some(secondary)) if round == secondary.round => {
                secondary.on_reply(cx.now);
                self.chunk_reservations.on_reply(chunk, secondary.member);
                self.on_reserved(base, cx, from, chunk, granted);
            }
            (Body::BlocksReserved { round, reservation, granted }, Some(secondary)) if round == secondary.round => {
                secondary.on_reply(cx.now);
                self.on_blocks_reserved(base, cx, from, reservation, granted);
            }
            (Body::GrantHeld { round, id, granted }, Some(secondary)) if round == secondary.round => {
                self.on_grant_held(base, cx, from, id, granted);
            }
            (Body::Blocks { round, chunk, live_layer, extent, version, data }, Some(secondary))
                if round == secondary.round =>
            {
                self.on_blocks(base, cx, from, (chunk, live_layer.layer, extent), version, data);
            }
            (Body::Verified { round, scrub, chunk, verified }, Some(secondary)) if round == secondary.round => {
                self.on_verified(base, cx, Some(from), (scrub, chunk), verified);
            }
            (Body::Digests { round, chunk, digests }, Some(secondary)) if round == secondary.round => {
                self.on_scrub_digests(base, cx, from, chunk, digests);
            }
            (Body::Fix { round, chunk, delta, .. }, Some(secondary)) if round == secondary.round => {
                self.on_chosen_blocks(base, cx, from, chunk, delta);
            }
            (Body::Fixed { round, chunk }, Some(secondary)) if round == secondary.round => {
                self.on_scrub_fixed(base, cx, from, chunk);
            }
            (body, None) => self.on_joiner_message(base, cx, from, &body),
            _ => {}
        }
    }

    fn on_joiner_message(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, from: Member, body: &Body<D>) {
        let Some(resync) = self.resync.as_mut().filter(|resync| base.is_same(resync.member(), from)) else { return };
        let device = from.device;
        match body {
            Body::CannotApply => return self.drop_joiner(base, cx, Some(ResyncStall::CannotApply { device })),
            Body::NoSpace => return self.drop_joiner(base, cx, Some(ResyncStall::NoSpace { device })),
            Body::Gap { round, .. } if *round == resync.stream.round => return self.drop_joiner(base, cx, None),
            _ => {}
        }
        if let Some(synced) = resync.on_message(base, cx, &mut self.locks, body) {
            self.unlock(base, cx, synced, false);
        }
        self.propose_ready_joiner(base, cx);
        self.advance(base, cx);
    }

    pub(super) fn propose_ready_joiner(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if let Some(resync) = self.resync.as_ref().filter(|resync| resync.is_ready()) {
            self.membership.joiner_synced(base, cx, resync.member());
        }
    }

    /// Aborts the resync without an epoch change and releases the writes waiting for it (safety rule S10). Does nothing
    /// once the joiner has been proposed, because it then counts until the outcome is known (S3).
    pub(super) fn drop_joiner(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, stall: Option<ResyncStall>) {
        let proposed = self.resync.as_ref().is_some_and(|resync| self.membership.proposes(resync.member()));
        planted!(JoinerNotAwaited => let proposed = false);
        planted!(KeepUnresponsiveJoiner => return);
        if proposed {
            return;
        }
        let Some(resync) = self.resync.take() else { return };
        self.membership.joiner_dropped(cx.now, resync.member(), stall, base.jitter);
        for chunk in resync.locked_chunks() {
            self.unlock(base, cx, chunk, false);
        }
        self.advance(base, cx);
    }

    pub(super) fn on_listed(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        round: Round,
        page: &VersionPage,
    ) {
        match &mut self.phase {
            _ if base.failed => {}
            Phase::Opening(reconcile) => {
                if reconcile.on_listed(base, cx, round, page) {
                    self.try_serve(base, cx);
                } else {
                    self.fail(base, cx);
                }
            }
            Phase::Serving => {
                if let Some(resync) = &mut self.resync {
                    resync.on_listed(base, cx, &mut self.locks, round, page);
                }
            }
        }
    }

    pub(super) fn on_delta(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        delta: Option<ChunkDelta<D>>,
        next: Option<LayerId>,
    ) {
        let delta = delta.filter(|delta| match delta.lost_blocks() {
            0 => true,
            lost => self.resync.as_mut().is_some_and(|resync| resync.admits_loss(round, chunk, lost)),
        });
        if !base.failed && self.on_scrub_delta(base, cx, (round, chunk), delta.as_ref()) {
            return;
        }
        match (&mut self.phase, delta) {
            _ if base.failed => {}
            (Phase::Opening(reconcile), Some(delta)) => reconcile.on_delta(base, cx, (round, chunk), delta, next),
            (Phase::Serving, Some(delta)) => {
                if let Some(resync) = &mut self.resync {
                    resync.on_delta(base, cx, (round, chunk), delta, next);
                }
            }
            // A primary cannot reconcile a chunk that it cannot read, so another replica should take over.
            (Phase::Opening(_), None) => {
                base.leaving = base.damaged.contains(&chunk);
                self.fail(base, cx);
            }
            // Try to repair the chunk from a secondary. Failing that, defer it and continue with the other chunks.
            (Phase::Serving, None) => {
                if self.resync.as_mut().is_some_and(|resync| resync.may_repair(round, chunk)) {
                    match self.repair_source(base) {
                        RepairSource::Available => {
                            self.repair(base, cx, chunk, Extent::CHUNK, Requester::Joiner(round));
                            return;
                        }
                        RepairSource::Unreachable => {}
                        RepairSource::Nowhere => {
                            self.resync.iter_mut().for_each(|resync| resync.confirm_loss(round, chunk));
                            cx.emit(Effect::Unreadable { chunk, extent: Extent::CHUNK });
                        }
                    }
                }
                let held = &mut self.locks;
                if self.resync.as_mut().is_some_and(|resync| resync.defer_unreadable(base, cx, held, round, chunk)) {
                    self.unlock(base, cx, chunk, false);
                }
            }
        }
    }

    pub(super) fn on_durable(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if base.failed {
            return;
        }
        if let Phase::Opening(reconcile) = &mut self.phase {
            reconcile.list_own(base, cx);
        }
        if let Some(resync) = &mut self.resync {
            resync.on_durable(base, cx);
        }
        self.try_serve(base, cx);
        self.advance(base, cx);
    }

    /// Stops serving and steps down, because this replica cannot apply an ordered write (safety rule S4).
    pub(super) fn fail(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        base.failed = true;
        let window = std::mem::take(&mut self.window);
        Self::abandon(window, base, cx);
        for request in self.reads.drain() {
            cx.refuse(request, PgRejection::ReplicaFailed);
        }
        for request in self.locks.drain().into_iter().chain(self.block_reservations.drain()) {
            cx.refuse(request, PgRejection::ReplicaFailed);
        }
        self.fail_flushes(base, cx, PgRejection::ReplicaFailed);
        self.abort_scrub(cx);
        self.repairs.clear();
        self.drop_joiner(base, cx, None);
        self.membership.step_down(base, cx);
    }

    /// Starts serving once all replicas are equal (safety rule S1), all local changes are durable, no earlier primary
    /// can still serve reads (S6), and the MDM has committed the activation (S11).
    pub(super) fn try_serve(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Phase::Opening(reconcile) = &self.phase else { return };
        let lapsed = base.lease_waits.have_expired(cx.now, cx.leases);
        if !lapsed || base.failed || base.durable < base.issued {
            return;
        }
        let Some(opened) = reconcile.opened() else { return };
        // The highest write sequence, `last`, becomes the other replicas' watermark, so this replica must persist it
        // first: reusing lower numbers after a restart would hide writes below that watermark (safety rule S25).
        if base.last > base.floor {
            let operations = base.operations.snapshot();
            return base.replace_operations(cx, operations);
        }
        // Activate the epoch last (safety rule S11). Until then the MDM may still promote a replica that has left the
        // in-sync set, so activating late keeps such replicas usable if this primary fails first.
        if base.needs_activation() {
            return self.membership.activate(base, cx);
        }
        self.phase = Phase::Serving;
        self.secondaries =
            opened.into_iter().map(|(member, round)| WriteStream::new(member, round, base.last)).collect();
        // Every replica has all of this replica's writes, including those in flight from the previous epoch.
        base.committed = base.last;
        base.mark_caught_up();
        if !self.holds_leases(base, cx) {
            // Secondaries that learned of the epoch late could not grant leases for it at the first request.
            cx.emit(Effect::RenewLeases);
        }
        while let Some(entry) = self.window.pop_front() {
            for request in entry.waiting {
                reply_written(base, cx, request, entry.write.version);
            }
        }
        self.start_resync(base, cx);
    }

    pub(super) fn on_connected(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        if let Phase::Opening(reconcile) = &mut self.phase {
            return reconcile.on_connected(base, cx, member);
        }
        if let Some(secondary) = self.secondaries.iter_mut().find(|secondary| secondary.member == member) {
            secondary.set_down(None);
            let acknowledged = secondary.acknowledged();
            resend(base, cx, secondary, &self.window, acknowledged);
            self.resend_chunk_reservations(base, cx, member);
            self.resend_block_reservations(base, cx, member);
            self.return_grant(base, cx);
        }
        // A holder that has returned has most of its replica, so it goes before the device that replaces it.
        let is_successor =
            |resync: &Resync| base.coding().is_some_and(|it| it.moves(member.device, resync.member().device));
        if self.membership.may_join(member)
            && self.resync.as_ref().is_some_and(|it| is_successor(it) && !it.has_copied())
        {
            self.drop_joiner(base, cx, None);
        }
        self.start_resync(base, cx);
    }

    pub(super) fn resend_chunk_reservations(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) else { return };
        for (chunk, spare) in self.locks.reserving(member) {
            self.chunk_reservations.on_request(chunk, member);
            base.send(cx, member, Body::Reserve { round: secondary.round, chunk, spare });
        }
    }

    pub(super) fn on_disconnected(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        if let Phase::Opening(reconcile) = &mut self.phase {
            return reconcile.on_disconnected(base, cx, member);
        }
        if let Some(secondary) = self.secondaries.iter_mut().find(|secondary| secondary.member == member) {
            secondary.set_down(Some(cx.now));
            self.return_grant(base, cx);
        }
        self.chunk_reservations.disconnected(member);
        self.end_scrub(base, cx, ScrubOutcome::Interrupted);
        self.repairs_on_disconnect(base, cx, member);
        if self.resync.as_ref().is_some_and(|resync| resync.member() == member) {
            self.drop_joiner(base, cx, None);
        }
    }

    pub(super) fn on_sync_permit(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if let Some(resync) = &mut self.resync {
            resync.permit(base, cx, &mut self.locks);
        }
    }

    pub(super) fn start_resync(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if !self.is_serving() || self.resync.is_some() || base.failed {
            return;
        }
        if let Some(member) = self.membership.next_joiner(base, cx.now) {
            self.resync = Some(Resync::start(base, cx, member));
        }
    }

    pub(super) fn on_tick(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.try_serve(base, cx);
        if base.failed {
            return self.membership.step_down(base, cx);
        }
        self.exclude_stale(base, cx);
        if let Some(unresponsive) = self.timed_out_secondary(base, cx) {
            self.membership.secondary_timed_out(base, cx, unresponsive);
        }
        if self.resync.as_ref().is_some_and(|resync| resync.has_timed_out(cx)) {
            self.drop_joiner(base, cx, None);
        }
        if let Some(stall) = self.resync.as_ref().and_then(Resync::must_start_over) {
            self.drop_joiner(base, cx, Some(stall));
        }
        if let Some(resync) = &mut self.resync {
            resync.on_tick(base, cx, &mut self.locks);
        }
        self.repairs_on_tick(base, cx);
        self.scrub_on_tick(base, cx);
        self.release_unused(base, cx);
        self.release_unused_blocks(base, cx);
        self.return_idle_grant(base, cx);
        self.propose_ready_joiner(base, cx);
        self.start_resync(base, cx);
        let mut sent_watermark = false;
        for secondary in &mut self.secondaries {
            sent_watermark |= secondary.send_watermark(base, cx);
        }
        if sent_watermark {
            cx.emit(Effect::NoteWatermark { watermark: base.committed });
        }
    }

    /// Removes a replica that restarted from older files (safety rule S26) or differs too much (L9), so that it gets a
    /// resync. Hands the primary role to a replica that has newer writes (S26).
    fn exclude_stale(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Phase::Opening(reconcile) = &self.phase else { return };
        if let Some(member) = reconcile.diverged() {
            return self.membership.cannot_apply(base, cx, member);
        }
        match reconcile.lost_writes(base) {
            Some(member) if member == base.own => {
                base.behind = true;
                base.leaving = false;
                self.fail(base, cx);
            }
            Some(member) => self.membership.lost_writes(base, cx, member),
            None => {
                if let Some(member) = reconcile.peer_with_newer_writes(base) {
                    self.membership.has_newer_writes(base, cx, member);
                }
            }
        }
    }

    /// Handles a change, within the epoch, of the list of out-of-sync replicas that may be resynced.
    pub(super) fn on_joiners(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, joiners: Vec<Member>) {
        self.membership.set_joiners(joiners);
        let lost = self.resync.as_ref().is_some_and(|resync| !self.membership.may_join(resync.member()));
        if lost {
            self.drop_joiner(base, cx, None);
        }
        self.start_resync(base, cx);
    }

    /// Handles the committed activation, after which the MDM promotes only replicas of this in-sync set (safety rule
    /// S11).
    pub(super) fn on_activated(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.membership.activated();
        self.try_serve(base, cx);
    }

    /// Handles the MDM's rejection of a proposed configuration. If that would have added a resynced replica, writes
    /// stop waiting for the replica and its resync is aborted (safety rule S3).
    pub(super) fn on_rejected(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let proposed = self.resync.as_ref().is_some_and(|resync| self.membership.proposes(resync.member()));
        self.membership.rejected(base, cx.now);
        if proposed {
            self.drop_joiner(base, cx, None);
        }
    }

    fn timed_out_secondary(&self, base: &ReplicaState<D>, cx: &Cx<'_, D>) -> Option<Member> {
        use super::limits::{RECONNECT_GRACE, SECONDARY_TIMEOUT};
        if let Phase::Opening(reconcile) = &self.phase {
            return reconcile.timed_out(base, cx);
        }
        let down =
            |secondary: &WriteStream| secondary.down_since().is_some_and(|since| cx.now.since(since) > RECONNECT_GRACE);
        let is_overdue = |secondary: &WriteStream| {
            secondary.awaiting_since().is_some_and(|since| cx.is_overdue(secondary.member, since, SECONDARY_TIMEOUT))
        };
        self.secondaries
            .iter()
            .find(|secondary| down(secondary) || is_overdue(secondary))
            .map(|secondary| secondary.member)
    }
}
