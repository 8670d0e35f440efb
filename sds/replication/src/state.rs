//! State shared by all roles of a replica: identity, configuration, operation table, sequences and durability.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pflex_proto::ids::{ChunkId, Epoch, Member, PgId, Sequence, Version, VolatilityId};

use super::{
    capacity::blocks::ReservedBlocks,
    effect::Effect,
    erasure::Coding,
    leases::{Leases, failover_wait::LeaseWaits},
    message::{Body, Message},
    operations::OperationTable,
    send_gate::SendGate,
    types::{
        CoreConfig, EffectTicket, OperationSnapshot, OrderedWrite, Outcome, PgRejection, RequestId, ReservationId,
        Round, Space, Time, Trees,
    },
};

/// The context of one call into a replica's state machine: the time, the read leases and the output effects.
pub(super) struct Cx<'a, D> {
    pub(super) now: Time,
    pub(super) leases: &'a Leases,
    pub(super) out: &'a mut Vec<Effect<D>>,
}

impl<D> Cx<'_, D> {
    pub(super) fn emit(&mut self, effect: Effect<D>) {
        self.out.push(effect);
    }

    /// Returns whether the reply that `peer` has owed `since` is overdue.
    pub(super) fn is_overdue(&self, peer: Member, since: Time, timeout: Duration) -> bool {
        self.leases.progress.is_overdue(peer, since, self.now, timeout)
    }

    pub(super) fn refuse(&mut self, request: RequestId, refusal: PgRejection) {
        self.emit(Effect::Reply { request, outcome: Outcome::Refused(refusal) });
    }
}

/// The replica state that persists across roles and epochs.
#[derive(Debug)]
pub(super) struct ReplicaState<D> {
    pub(super) id: PgId,
    pub(super) own: Member,
    pub(super) config: Option<CoreConfig>,
    pub(super) connected: Vec<Member>,
    pub(super) operations: OperationTable,
    /// The highest write sequence number that this replica has applied or seen.
    pub(super) last: Sequence,
    /// The watermark: in-sync replicas are identical up to this sequence (safety rule S1).
    pub(super) committed: Sequence,
    /// The volatility id for which the watermark is valid (safety rule S25). The id changes when the PG continues
    /// without any replica that had every write, notably after a forced promotion (S12); the watermark is then
    /// meaningless.
    pub(super) watermark_volatility: VolatilityId,
    /// The highest sequence that the store has persisted, or will persist before any later change. `last` may be higher
    /// if this replica only learned of a write that was rolled back.
    pub(super) floor: Sequence,
    /// The last ticket (serial number) given to a change sent to the store.
    pub(super) issued: EffectTicket,
    /// Every store effect up to here is applied in memory; reported only in writeback pools (safety rule S14).
    pub(super) applied: EffectTicket,
    /// The serial number (ticket) up to which this replica's store changes are durable.
    pub(super) durable: EffectTicket,
    /// Messages to other replicas that wait until the store changes they confirm are durable.
    pub(super) durable_gate: SendGate<D>,
    /// Messages to other replicas that wait until the store changes they confirm are applied in memory.
    pub(super) applied_gate: SendGate<D>,
    /// Earlier primaries' read leases, which must end before this replica may serve as primary (safety rule S6).
    pub(super) lease_waits: LeaseWaits,
    /// A store change failed, so this replica applies nothing until its next resync (safety rule S4).
    pub(super) failed: bool,
    /// The store change that failed did so for lack of space.
    pub(super) no_space: bool,
    /// Since its device was opened, this replica has been reconciled or resynced with the rest of its PG.
    pub(super) caught_up: bool,
    /// This replica counts as `failed` because it restarted from older files that lack committed writes (safety rule
    /// S26).
    pub(super) behind: bool,
    /// The chunks whose metadata the store cannot read (safety rule S13).
    pub(super) damaged: BTreeSet<ChunkId>,
    /// This replica counts as `failed` only in order to leave with damaged chunks, and only in this epoch.
    pub(super) leaving: bool,
    /// The random number of the last timer tick, for retry jitter.
    pub(super) jitter: u16,
    pub(super) last_round: Round,
    /// The snapshot layer trees of the volumes that have layers above 0.
    pub(super) trees: Arc<Trees>,
    /// The space that this replica has reserved for blocks in snapshot layers above 0 (layer rule L14).
    pub(super) reserved_blocks: ReservedBlocks,
    /// The store was asked for a grant, which has not been released since (safety rule S4).
    pub(super) may_hold_grant: bool,
    /// The most blocks of one chunk, over all its snapshot layers, by which in-sync replicas may differ (layer rule
    /// L9).
    pub(super) max_divergence: u32,
    /// `limits::RESYNC_BACKLOG`, or less in tests.
    pub(super) resync_backlog: usize,
    /// The blocks of a write that is coded at once: those of a chunk, which has fewer in the simulator.
    pub(super) chunk_blocks: u32,
}

impl<D: Clone> ReplicaState<D> {
    pub(super) fn epoch(&self) -> Epoch {
        self.config.as_ref().map_or(Epoch(0), |config| config.epoch)
    }

    /// Returns whether the MDM has yet to record that this epoch is in use, which must precede serving IO (safety rule
    /// S11).
    pub(super) fn needs_activation(&self) -> bool {
        planted!(AnswerUnactivated => return false);
        self.config.as_ref().is_some_and(|config| config.needs_activation)
    }

    /// Returns whether writes are acknowledged once they are in memory on every in-sync replica (safety rule S14).
    pub(super) fn is_writeback(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.writeback)
    }

    pub(super) fn coding(&self) -> Option<&Coding> {
        self.config.as_ref()?.coding.as_deref()
    }

    /// Returns whether `a` and `b` are the same incarnation of the same device (safety rule S2).
    pub(super) fn is_same(&self, a: Member, b: Member) -> bool {
        planted!(AcceptOldIncarnation => return a.device == b.device);
        a == b
    }

    pub(super) fn is_connected(&self, member: Member) -> bool {
        self.connected.iter().any(|connected| self.is_same(*connected, member))
    }

    pub(super) fn next_round(&mut self) -> Round {
        self.last_round.0 += 1;
        self.last_round
    }

    pub(super) fn ticket(&mut self) -> EffectTicket {
        self.issued.0 += 1;
        self.issued
    }

    /// Returns the highest write sequence number to report to the primary. New writes get higher ones.
    pub(super) fn highest(&self) -> Sequence {
        self.last.max(self.committed)
    }

    /// Records that this replica has caught up with the in-sync set.
    pub(super) fn mark_caught_up(&mut self) {
        self.watermark_volatility = self.volatility();
        self.caught_up = true;
    }

    pub(super) fn volatility(&self) -> VolatilityId {
        self.config.as_ref().map(|config| config.volatility).unwrap_or_default()
    }

    /// Replaces the operation table in memory and in the store, and persists the watermark and the highest sequence
    /// with it. A watermark above the sequences that replicas remember after a restart would hide their next writes
    /// (safety rule S25).
    pub(super) fn replace_operations(&mut self, cx: &mut Cx<'_, D>, operations: OperationSnapshot) {
        self.operations.replace(&operations);
        let ticket = self.ticket();
        let last = self.last;
        let watermark = if self.watermark_volatility == self.volatility() { self.committed } else { Sequence(0) };
        self.floor = last;
        cx.emit(Effect::ReplaceOperations { ticket, operations, watermark, last });
    }

    /// Resets the watermark and the operation table after the replica's data was deleted.
    pub(super) fn reset(&mut self) {
        self.committed = Sequence(0);
        self.floor = Sequence(0);
        self.operations.replace(&OperationSnapshot::default());
    }

    pub(super) fn message(&self, to: Member, body: Body<D>) -> Message<D> {
        Message { from: self.own, to, pg: self.id, epoch: self.epoch(), body }
    }

    /// Sends a message, or drops it if `to` is disconnected. Essential messages are resent after a reconnect.
    pub(super) fn send(&self, cx: &mut Cx<'_, D>, to: Member, body: Body<D>) {
        if self.is_connected(to) {
            cx.emit(Effect::Send(self.message(to, body)));
        }
    }

    /// Sends a message once all store effects emitted so far are durable.
    pub(super) fn send_when_durable(&mut self, cx: &mut Cx<'_, D>, to: Member, body: Body<D>) {
        self.durable_gate.push(self.issued, to, body);
        self.send_ready(cx);
    }

    /// Acknowledges writes once they are durable, or in a writeback pool once they are in memory (safety rule S14).
    pub(super) fn acknowledge(&mut self, cx: &mut Cx<'_, D>, to: Member, round: Round, through: Sequence) {
        if !self.is_writeback() {
            return self.send_when_durable(cx, to, Body::WriteAck { round, through });
        }
        self.applied_gate.push(self.issued, to, Body::WriteAck { round, through });
        self.send_when_durable(cx, to, Body::Durable { round, through });
    }

    /// Discards the unsent messages to other replicas when their PG epoch, reconciliation or resync has ended.
    pub(super) fn clear_gates(&mut self) {
        self.durable_gate.clear();
        self.applied_gate.clear();
    }

    pub(super) fn send_ready(&mut self, cx: &mut Cx<'_, D>) {
        while let Some((to, body)) = self.applied_gate.pop(self.applied.max(self.durable)) {
            self.send(cx, to, body);
        }
        while let Some((to, body)) = self.durable_gate.pop(self.durable) {
            self.send(cx, to, body);
        }
    }

    /// Notes a version received in a delta. No later write may reuse its sequence (safety rule S4), even if the epoch
    /// that sent it never finishes reconciliation.
    pub(super) fn observe_version(&mut self, version: Option<Version>) {
        self.last = self.last.max(version.map(|version| version.sequence).unwrap_or_default());
    }

    /// Records an ordered write in the operation table and emits the effect that applies it to the store.
    pub(super) fn apply(&mut self, cx: &mut Cx<'_, D>, write: OrderedWrite<D>) -> EffectTicket {
        self.operations.record(&write);
        self.last = self.last.max(write.version.sequence);
        self.floor = self.floor.max(write.version.sequence);
        // Release the space reserved for this write, so that the write itself can use it (layer rule L14).
        if let Some(blocks) = write.reservation.and_then(|reservation| self.reserved_blocks.consume(reservation)) {
            cx.emit(Effect::ReleaseBlocks { blocks: Some(blocks) });
        }
        if self.may_hold_grant && write.reservation == Some(ReservationId::GRANT) {
            cx.emit(Effect::DrawGrant { space: Space::of_write(write.layer, write.extent) });
        }
        let ticket = self.ticket();
        let view = self.view_for_zeroing(&write);
        cx.emit(Effect::Apply { ticket, write, view, watermark: self.committed });
        ticket
    }
}
