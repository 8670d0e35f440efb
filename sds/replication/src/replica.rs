//! One replica of a placement group: receives events, tracks its role, and fences by epoch and incarnation.
//!
//! This module only dispatches; `primary`, `secondary` and `rebuild::joiner` implement the roles.

use std::{collections::BTreeSet, sync::Arc};

use pflex_proto::ids::{ChunkId, Epoch, Member, PgId, Version};
use pflex_proto::sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK;

use super::{
    capacity::blocks::ReservedBlocks,
    effect::Effect,
    erasure::{Coder, Scope},
    event::Event,
    layers::MAX_DIVERGENCE,
    leases::{Leases, failover_wait::LeaseWaits},
    limits::RESYNC_BACKLOG,
    message::{Body, Message},
    operations::OperationTable,
    primary::Primary,
    rebuild::{
        joiner::{Joiner, cannot_apply},
        source::{Resync, ResyncDemand},
    },
    role::{enter_role, leave_role, return_leases},
    secondary::Secondary,
    send_gate::SendGate,
    state::{Cx, ReplicaState},
    types::{
        ChunkEntry, ClientKey, CoreConfig, EffectTicket, OperationSnapshot, PgRejection, Recovered, RequestId, Round,
        ScrubOutcome, Time,
    },
};

/// The state machine of one PG replica.
///
/// The driver must execute effects in order, deliver each connection's events in order, deliver `PeerDisconnected`
/// before the next `PeerConnected`, pass on configurations as they arrive, and send a `Tick` every
/// `limits::TICK`. If the only in-sync replica reports `status().failed`, no other can replace it, so the
/// driver reopens the device.
///
/// A `Pg` must live as long as its device is open: one recreated within the same incarnation would forget which
/// primaries the device granted leases to.
#[derive(Debug)]
pub struct Pg<D> {
    pub(super) base: ReplicaState<D>,
    pub(super) role: Role<D>,
    /// The latest `Collect`, `JoinStart` or `ReturnLeases` from a future epoch; handled when its configuration arrives.
    pub(super) early: Option<Message<D>>,
    /// Only while this is the primary of a coded PG.
    pub(super) coder: Option<Box<Coder<D>>>,
}

#[derive(Debug)]
pub(super) enum Role<D> {
    /// There is no configuration yet, or it names another incarnation of this device (S2). The replica serves,
    /// acknowledges and grants nothing.
    Outside,
    /// This replica is the PG's primary: it is in sync and orders the writes.
    Primary(Box<Primary<D>>),
    /// This replica is in sync and applies the writes of the PG's primary.
    Secondary(Secondary),
    /// This replica is in sync, but the PG has no primary.
    NoPrimary,
    /// This replica is out of sync, and waits for or receives a resync.
    Joiner(Joiner<D>),
}

impl<D: Clone> Pg<D> {
    /// Creates a PG's replica on a newly opened device. `leases` are that device's read leases.
    pub fn new(id: PgId, own: Member, recovered: Recovered, leases: &Leases) -> Self {
        let mut operations = OperationTable::default();
        operations.replace(&recovered.operations);
        let base = ReplicaState {
            id,
            own,
            config: None,
            connected: Vec::new(),
            operations,
            last: recovered.highest.max(recovered.watermark),
            committed: recovered.watermark,
            floor: recovered.highest.max(recovered.watermark),
            watermark_volatility: recovered.watermark_volatility,
            issued: EffectTicket(0),
            applied: EffectTicket(0),
            durable: EffectTicket(0),
            durable_gate: SendGate::default(),
            applied_gate: SendGate::default(),
            lease_waits: LeaseWaits::new(leases.prior_incarnation_expiry()),
            failed: false,
            no_space: false,
            caught_up: false,
            behind: false,
            damaged: BTreeSet::new(),
            leaving: false,
            jitter: 0,
            // Rounds increase across incarnations, so a delayed message from an earlier one never matches.
            last_round: Round(own.incarnation.0 << 32),
            trees: Arc::default(),
            reserved_blocks: ReservedBlocks::default(),
            may_hold_grant: false,
            max_divergence: MAX_DIVERGENCE,
            resync_backlog: RESYNC_BACKLOG,
            chunk_blocks: BLOCKS_PER_CHUNK,
        };
        Self { base, role: Role::Outside, early: None, coder: None }
    }

    /// Returns the epoch to list for this PG in lease grants; `None` if no lease may be granted (S2).
    pub fn epoch(&self) -> Option<Epoch> {
        self.base.config.as_ref().map(|config| config.epoch)
    }

    /// Returns the PG configuration (epoch, primary, in-sync set) that this replica is using.
    pub fn config(&self) -> Option<&CoreConfig> {
        self.base.config.as_ref()
    }

    /// Returns whether the pool is writeback (S14), in which case the driver must send `Event::Applied`.
    pub fn is_writeback(&self) -> bool {
        self.base.is_writeback()
    }

    /// Returns whether this replica is a primary that accepts reads and writes.
    pub fn is_serving(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.is_serving() && !self.base.failed)
    }

    /// Returns whether this replica is serving and holds all the leases needed for a read.
    pub fn may_read(&self, now: Time, leases: &Leases) -> bool {
        match &self.role {
            Role::Primary(primary) if self.is_serving() => {
                primary.holds_leases(&self.base, &Cx { now, leases, out: &mut Vec::new() })
            }
            Role::Primary(_) | Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => false,
        }
    }

    /// Returns whether a chunk without local data is zeros on every replica and stays so after any failure (S13).
    /// Zeroing it is then a read and need not be ordered. `found` is the store's entry for the chunk, if any.
    pub fn reads_zeros(&self, now: Time, leases: &Leases, found: Option<ChunkEntry>) -> bool {
        // A write that is not durable everywhere may be rolled back, which restores the old data (S5, S14).
        let settled = |version: Version| version.sequence <= self.base.committed;
        let settled = found.is_none_or(|entry| entry.version.is_some_and(settled));
        planted!(ZerosInFlight => let settled = true);
        planted!(ZerosWithoutLease => return settled && self.is_serving());
        settled && self.may_read(now, leases)
    }

    /// Returns whether the layers of this chunk stack may be merged (L11). They may not between sending checksums to
    /// the primary and receiving its delta: the delta may name only the upper of two blocks that a merge would combine.
    pub fn may_merge(&self, stack: ChunkId) -> bool {
        match &self.role {
            Role::Secondary(secondary) => !secondary.is_being_compared(stack),
            Role::Joiner(joiner) => !joiner.is_being_compared(stack),
            Role::Primary(_) | Role::Outside | Role::NoPrimary => true,
        }
    }

    /// Returns whether the resync wants a throttle permit to copy another chunk. Any event may change this.
    pub fn resync_demand(&self) -> ResyncDemand {
        match &self.role {
            Role::Primary(primary) => {
                primary.resync.as_ref().map(|resync| resync.demand(primary.secondaries.len() + 1)).unwrap_or_default()
            }
            Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => ResyncDemand::default(),
        }
    }

    /// Returns the chunks that this primary's resync will copy next, so that the driver can read their metadata ahead.
    pub fn resync_upcoming(&self) -> impl Iterator<Item = ChunkId> {
        let resync = match &self.role {
            Role::Primary(primary) => primary.resync.as_ref(),
            Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => None,
        };
        resync.into_iter().flat_map(Resync::upcoming)
    }

    /// Returns this replica's table of executed client operations, which detects resent writes (S7).
    pub fn operations(&self) -> OperationSnapshot {
        self.base.operations.snapshot()
    }

    /// Drops the operation records of clients for which `is_deleted` is true, because their volumes were deleted.
    pub fn forget_clients(&mut self, is_deleted: impl Fn(ClientKey) -> bool) {
        self.base.operations.forget(is_deleted);
    }

    /// Advances this replica's state machine by one event and appends the resulting effects to `out`, in order.
    pub fn handle(&mut self, now: Time, leases: &Leases, event: Event<D>, out: &mut Vec<Effect<D>>) {
        let cx = &mut Cx { now, leases, out };
        let base = &mut self.base;
        match (event, &mut self.role) {
            (Event::Config { config, joiners }, _) => self.on_config(cx, config, joiners),
            (Event::UnpersistedConfig(config), _) => self.on_unpersisted_config(cx, &config),
            (Event::Message(message), _) => self.on_message(cx, message),
            (Event::Trees(trees), _) => base.trees = trees,
            (Event::Write(write), Role::Primary(primary)) if write.epoch == base.epoch() => match &mut self.coder {
                None => primary.on_write(base, cx, write),
                Some(coder) => coder.on_write(&mut Scope { primary, base, cx }, write),
            },
            (Event::Read(read), Role::Primary(primary)) if read.epoch == base.epoch() => {
                primary.on_read(base, cx, read);
            }
            (Event::Flush(flush), Role::Primary(primary)) if flush.epoch == base.epoch() => {
                primary.on_flush(base, cx, flush);
            }
            (Event::Flush(flush), _) => self.refuse_request(cx, flush.request, flush.epoch),
            (Event::Write(write), _) => self.refuse_request(cx, write.request, write.epoch),
            (Event::Read(read), _) => self.refuse_request(cx, read.request, read.epoch),
            (Event::Cancel { request }, Role::Primary(primary)) => {
                primary.on_cancel(cx, request);
                if let Some(coder) = &mut self.coder {
                    coder.on_cancel(&mut Scope { primary, base, cx }, request);
                }
            }
            (Event::Coded(event), _) => self.on_coded(cx, *event),
            (Event::Merged { request, merged }, Role::Primary(primary)) => {
                primary.on_merged(base, cx, request, merged);
            }
            (Event::ReadDone { request, data }, Role::Primary(primary)) => {
                primary.on_read_done(base, cx, request, data);
            }
            (Event::Applied { through }, role) => {
                base.applied = base.applied.max(through);
                base.send_ready(cx);
                if let Role::Primary(primary) = role {
                    primary.advance(base, cx);
                }
            }
            (Event::Durable { through }, _) => self.on_durable(cx, through),
            (Event::StoreFailed { no_space, .. }, _) => self.on_store_failed(cx, no_space),
            (Event::Damaged(chunks), role) => {
                base.damaged = chunks;
                if let Role::Primary(primary) = role {
                    primary.interrupt_scrub_of_damaged(base, cx);
                }
            }
            (Event::Listed { round, page }, role) => match role {
                Role::Primary(primary) => primary.on_listed(base, cx, round, &page),
                Role::Secondary(secondary) => secondary.on_listed(base, cx, round, page),
                Role::Joiner(joiner) => joiner.on_listed(base, cx, round, page),
                Role::Outside | Role::NoPrimary => {}
            },
            (Event::DigestsRead { chunk, .. }, Role::Secondary(secondary)) if base.damaged.contains(&chunk) => {
                base.leaving |= !base.failed;
                base.failed = true;
                base.send(cx, secondary.primary(), Body::CannotApply);
            }
            (Event::DigestsRead { round, chunk, digests }, role) => {
                let asked_by = match role {
                    Role::Secondary(secondary) if secondary.round() == round => Some(secondary.primary()),
                    Role::Joiner(joiner) if joiner.round() == round => {
                        joiner.on_digests_read(chunk, &digests);
                        joiner.primary()
                    }
                    Role::Secondary(_) | Role::Joiner(_) | Role::Primary(_) | Role::Outside | Role::NoPrimary => None,
                };
                if let Some(primary) = asked_by {
                    base.send(cx, primary, Body::Digests { round, chunk, digests });
                }
            }
            (Event::DeltaRead { round, chunk, delta, next }, Role::Primary(primary)) => {
                primary.on_delta(base, cx, (round, chunk), delta, next);
            }
            (Event::DeltaRead { round, chunk, delta: Some(delta), .. }, Role::Secondary(secondary))
                if delta.lost_blocks() == 0 =>
            {
                base.send(cx, secondary.primary(), Body::Fix { round, chunk, delta, operations: Vec::new() });
            }
            (Event::UnreadableFound { round, chunk, version, blocks }, Role::Primary(primary)) => {
                primary.on_found(base, cx, (round, chunk), version, blocks);
            }
            (Event::BlocksRead { round, chunk, live_layer, extent, version, data }, Role::Secondary(secondary)) => {
                if round == secondary.round() {
                    base.send(
                        cx,
                        secondary.primary(),
                        Body::Blocks { round, chunk, live_layer, extent, version, data },
                    );
                }
            }
            (Event::BlocksRead { round, chunk, live_layer, extent, version, data }, Role::Primary(primary)) => {
                primary.on_scrub_read(base, cx, (round, chunk), (live_layer, extent), version, data);
            }
            (Event::Scrub { chunk, confirmed, keep }, Role::Primary(primary)) => {
                primary.on_scrub(base, cx, chunk, confirmed, keep);
            }
            (Event::Scrub { chunk, .. }, _) => {
                cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Interrupted });
            }
            (Event::Verified { round, chunk, verified }, Role::Primary(primary)) => {
                primary.on_verified(base, cx, None, (round, chunk), verified);
            }
            (Event::Verified { round, chunk, verified }, Role::Secondary(secondary)) => {
                let scrub = round;
                let round = secondary.round();
                base.send(cx, secondary.primary(), Body::Verified { round, scrub, chunk, verified });
            }
            (Event::Reserved { chunk, granted }, Role::Secondary(secondary)) => {
                base.send(cx, secondary.primary(), Body::Reserved { round: secondary.round(), chunk, granted });
            }
            (Event::Reserved { chunk, granted }, Role::Joiner(joiner)) => {
                joiner.on_reserved(base, cx, chunk, granted);
            }
            (Event::BlocksReserved { reservation, granted }, role) => {
                if base.blocks_reserved(cx, reservation, granted) {
                    match role {
                        Role::Primary(primary) => primary.on_blocks_reserved(base, cx, base.own, reservation, granted),
                        Role::Secondary(secondary) => {
                            let round = secondary.round();
                            base.send(cx, secondary.primary(), Body::BlocksReserved { round, reservation, granted });
                        }
                        Role::Joiner(joiner) => joiner.on_blocks_reserved(base, cx, reservation, granted),
                        Role::Outside | Role::NoPrimary => {}
                    }
                }
            }
            (Event::GrantHeld { id, granted }, Role::Primary(primary)) => {
                primary.on_grant_held(base, cx, base.own, id, granted);
            }
            (Event::GrantHeld { id, granted }, Role::Secondary(secondary)) => {
                secondary.on_grant_held(base, cx, id, granted);
            }
            (Event::RecallGrant, Role::Primary(primary)) => primary.on_grant_refused(base, cx),
            (Event::RecallGrant, Role::Secondary(secondary)) => secondary.recall_grant(base, cx),
            (Event::PeerConnected(member), role) => {
                if !base.connected.contains(&member) {
                    base.connected.push(member);
                }
                match role {
                    Role::Primary(primary) => primary.on_connected(base, cx, member),
                    Role::Secondary(secondary) => secondary.reconnected(base, cx),
                    Role::Joiner(_) | Role::Outside | Role::NoPrimary => {}
                }
                self.sweep_coder();
            }
            (Event::PeerDisconnected(member), role) => {
                base.connected.retain(|connected| *connected != member);
                if let Role::Primary(primary) = role {
                    primary.on_disconnected(base, cx, member);
                }
                self.sweep_coder();
            }
            (Event::ProposalRejected { expected_epoch }, Role::Primary(primary)) => {
                if expected_epoch == base.epoch() {
                    primary.on_rejected(base, cx);
                }
            }
            (Event::ReplicaDeleted, Role::Joiner(_) | Role::Outside) => base.reset(),
            (Event::Activated { epoch }, role) if epoch == base.epoch() => {
                if let Some(config) = &mut base.config {
                    config.needs_activation = false;
                }
                if let Role::Primary(primary) = role {
                    primary.on_activated(base, cx);
                }
            }
            (Event::SyncPermit, Role::Primary(primary)) => primary.on_sync_permit(base, cx),
            (Event::Tick { jitter }, Role::Primary(primary)) => {
                base.jitter = jitter;
                primary.on_tick(base, cx);
                self.sweep_coder();
            }
            // The primary ignores this while another proposal is pending, and an idle PG has no message to answer.
            (Event::Tick { .. }, Role::Secondary(secondary)) if base.leaving => {
                base.send(cx, secondary.primary(), Body::CannotApply);
            }
            // Ignore store completions and events that were meant for a role that this replica has left.
            (
                Event::Cancel { .. }
                | Event::Merged { .. }
                | Event::ReadDone { .. }
                | Event::DeltaRead { .. }
                | Event::UnreadableFound { .. }
                | Event::BlocksRead { .. }
                | Event::Verified { .. }
                | Event::Reserved { .. }
                | Event::GrantHeld { .. }
                | Event::RecallGrant
                | Event::ProposalRejected { .. }
                | Event::Activated { .. }
                | Event::ReplicaDeleted
                | Event::SyncPermit
                | Event::Tick { .. },
                _,
            ) => {}
        }
        self.leave_if_damaged(cx);
        self.drive_coder(cx);
        self.assert_invariants();
    }

    /// Rejects a request that names another epoch or was sent to a replica other than the primary (S9).
    fn refuse_request(&self, cx: &mut Cx<'_, D>, request: RequestId, named: Epoch) {
        let epoch = self.base.epoch();
        if named > epoch {
            cx.emit(Effect::FetchConfig { pg: self.base.id, at_least: named });
        }
        let refusal =
            if named == epoch { PgRejection::NotPrimary { epoch } } else { PgRejection::WrongEpoch { epoch } };
        cx.refuse(request, refusal);
    }

    fn on_config(&mut self, cx: &mut Cx<'_, D>, config: CoreConfig, joiners: Vec<Member>) {
        self.sweep_coder();
        let base = &mut self.base;
        if config.epoch < base.epoch() {
            return;
        }
        if let Some(known) = base.config.as_mut().filter(|known| known.epoch == config.epoch) {
            known.min_in_sync = config.min_in_sync;
            known.coding = config.coding;
            if let Role::Primary(primary) = &mut self.role {
                primary.on_joiners(base, cx, joiners);
            }
            return;
        }
        // S6: record the lease granted to the previous epoch's primary. Grants name the epoch, so no other primary can
        // have used one from this device.
        if let Some(old) = base.config.as_ref().and_then(CoreConfig::primary_member)
            && old != base.own
        {
            base.lease_waits.add_holder(cx.now, old, cx.leases.expiry(old));
        }
        // A new PG has no old read leases to wait for: epoch 1 is its first, and names this incarnation.
        if config.epoch == Epoch(1) && config.in_sync.contains(&base.own) {
            base.lease_waits.skip_restart_wait();
        }
        base.clear_gates();
        base.config = Some(config);
        if std::mem::take(&mut base.leaving) {
            base.failed = false;
        }
        let before = std::mem::replace(&mut self.role, Role::Outside);
        let window = leave_role(before, base, cx);
        return_leases(window.is_some(), base, cx);
        self.role = enter_role(base, cx, joiners, window);
        if let Some(early) = self.early.take() {
            self.on_message(cx, early);
        }
    }

    /// Returns a primary's leases although its failed device cannot enter the newer epoch (S6). The successor would
    /// otherwise wait for them to expire, which takes longer than the failover from a dead server.
    fn on_unpersisted_config(&mut self, cx: &mut Cx<'_, D>, config: &CoreConfig) {
        let base = &mut self.base;
        let Role::Primary(primary) = &mut self.role else { return };
        let Some(successor) = config.primary_member().filter(|it| *it != base.own && config.epoch > base.epoch())
        else {
            return;
        };
        if !base.failed {
            primary.fail(base, cx);
        }
        cx.emit(Effect::Send(Message { epoch: config.epoch, ..base.message(successor, Body::ReturnLeases) }));
    }

    /// Dispatches a message if it is from the current epoch and addressed to this incarnation (S2).
    fn on_message(&mut self, cx: &mut Cx<'_, D>, message: Message<D>) {
        let base = &mut self.base;
        if message.pg != base.id {
            return;
        }
        if let Body::Shard(body) = message.body {
            return self.on_shard_message(cx, (message.from, message.to, message.epoch), *body);
        }
        let refused = matches!(message.body, Body::Refused);
        if message.epoch > base.epoch() {
            // The message is from a newer epoch: fetch that configuration before acting on it.
            cx.emit(Effect::FetchConfig { pg: base.id, at_least: message.epoch });
            planted!(ReturnLeasesTooEarly => cx.emit(base.early_lease_return(&message)));
            if matches!(message.body, Body::Collect { .. } | Body::JoinStart { .. } | Body::ReturnLeases) {
                self.early = Some(message);
            }
            return;
        }
        if message.epoch < base.epoch() || !base.is_same(message.to, base.own) {
            if !refused {
                base.send(cx, message.from, Body::Refused);
            }
            return;
        }
        let Message { from, body, .. } = message;
        // A message in this PG epoch proves that its sender has left all earlier ones, so its old lease is void.
        base.lease_waits.on_returned(from);
        match &mut self.role {
            Role::Primary(primary) => primary.on_message(base, cx, from, body),
            Role::Secondary(secondary) if base.is_same(from, secondary.primary()) => {
                secondary.on_message(base, cx, body)
            }
            Role::Joiner(joiner) if joiner.primary().is_some_and(|primary| base.is_same(from, primary)) => {
                joiner.on_message(base, cx, body);
            }
            Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => {}
        }
    }

    fn on_durable(&mut self, cx: &mut Cx<'_, D>, through: EffectTicket) {
        let base = &mut self.base;
        base.durable = base.durable.max(through);
        if let Role::Joiner(joiner) = &mut self.role {
            joiner.on_durable(base, cx);
        }
        base.send_ready(cx);
        if let Role::Primary(primary) = &mut self.role {
            primary.on_durable(base, cx);
        }
    }

    /// S4: a replica that cannot apply an ordered write must leave before any later write is acknowledged.
    fn on_store_failed(&mut self, cx: &mut Cx<'_, D>, no_space: bool) {
        let base = &mut self.base;
        base.failed = true;
        base.no_space = no_space;
        base.leaving = false;
        match &mut self.role {
            Role::Primary(primary) => primary.fail(base, cx),
            Role::Secondary(secondary) => base.send(cx, secondary.primary(), Body::CannotApply),
            Role::Joiner(joiner) => {
                if let Some(primary) = joiner.primary() {
                    base.send(cx, primary, cannot_apply(base));
                }
            }
            Role::Outside | Role::NoPrimary => {}
        }
    }
}
