//! The secondary role: an in-sync replica that applies the writes ordered by the primary.
//!
//! In each epoch it first takes part in reconciliation (safety rule S1), and accepts writes only after `Open`.

use std::collections::BTreeSet;

use pflex_proto::ids::{ChunkId, Member, Sequence};

use super::{
    effect::Effect,
    message::Body,
    state::{Cx, ReplicaState},
    types::{ChunkRange, OrderedWrite, Round, VersionPage},
};

/// The state of a PG's secondary replica during one configuration epoch.
#[derive(Debug)]
pub(super) struct Secondary {
    primary: Member,
    /// The primary's current reconciliation attempt. Messages of older ones are late arrivals from a broken connection.
    round: Round,
    opened: bool,
    /// The sequence number of the last write received, to detect gaps (safety rule S4).
    received: Sequence,
    gap_reported: Option<Sequence>,
    reserved: bool,
    /// The latest request for a grant that this replica has acted on.
    grant: Round,
    /// The chunk that the primary has locked for a scrub repair. Cleared by the next write to the chunk or by a
    /// reconnect, so that a late `Fix` from a broken connection cannot undo later writes.
    repairing: Option<ChunkId>,
    /// Chunk stacks whose digests were sent to the primary during reconciliation, until their delta arrives.
    compared: BTreeSet<ChunkId>,
}

impl Secondary {
    pub(super) fn new(primary: Member) -> Self {
        Self {
            primary,
            round: Round(0),
            opened: false,
            received: Sequence(0),
            gap_reported: None,
            reserved: false,
            grant: Round(0),
            repairing: None,
            compared: BTreeSet::new(),
        }
    }

    /// Returns whether a delta for this chunk stack may be in flight, in which case its layers must not be merged.
    pub(super) fn is_being_compared(&self, stack: ChunkId) -> bool {
        self.repairing == Some(stack) || self.compared.contains(&stack)
    }

    pub(super) fn is_opened(&self) -> bool {
        self.opened
    }

    pub(super) fn primary(&self) -> Member {
        self.primary
    }

    /// Returns whether this role made space reservations, which must be released when it ends.
    pub(super) fn has_reserved(&self) -> bool {
        self.reserved
    }

    /// Resets per-connection state. The primary starts a new connection by resending writes.
    pub(super) fn reconnected<D: Clone>(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.gap_reported = None;
        self.repairing = None;
        // `Durable` replies were lost while disconnected, and the primary may have nothing to resend (safety rule S14).
        if self.opened && base.is_writeback() {
            let round = self.round;
            let through = self.received;
            base.send_when_durable(cx, self.primary, Body::Durable { round, through });
        }
    }

    pub(super) fn on_message<D: Clone>(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, body: Body<D>) {
        // S4: a replica that failed to apply a write replies only `CannotApply` until it is removed.
        if base.failed {
            return base.send(cx, self.primary, Body::CannotApply);
        }
        match body {
            Body::Collect { round } if round > self.round => {
                self.round = round;
                self.opened = false;
                self.compared.clear();
                base.clear_gates();
                cx.emit(Effect::ListVersions { round, above: Some(base.committed), range: ChunkRange::ALL });
            }
            Body::DigestsRequest { round, chunk, tree, layers } if round == self.round => {
                self.repairing = Some(chunk);
                if !self.opened && tree.is_some() {
                    self.compared.insert(chunk);
                }
                cx.emit(Effect::ReadDigests { round, chunk, tree, layers });
            }
            Body::Digests { round, chunk, digests } if round == self.round && self.opened => {
                cx.emit(Effect::ReadDelta { round, chunk, theirs: digests });
            }
            Body::Fix { round, chunk, delta, operations }
                if round == self.round && (!self.opened || self.repairing == Some(chunk)) =>
            {
                self.compared.remove(&chunk);
                base.operations.replace_chunk(chunk, &operations);
                base.observe_version(delta.version);
                let ticket = base.ticket();
                cx.emit(Effect::FixChunk { ticket, chunk, delta, operations });
                base.send_when_durable(cx, self.primary, Body::Fixed { round, chunk });
            }
            Body::Open { round, last, operations } if round == self.round => {
                // Ignore the operation table in a duplicate `Open`: later writes have changed the local one since.
                if !self.opened {
                    self.opened = true;
                    self.compared.clear();
                    base.mark_caught_up();
                    self.repairing = None;
                    self.received = last;
                    self.gap_reported = None;
                    base.last = base.last.max(last);
                    base.replace_operations(cx, operations);
                }
                base.send_when_durable(cx, self.primary, Body::Opened { round });
            }
            Body::Write { round, previous, committed, write } if round == self.round && self.opened => {
                base.committed = base.committed.max(committed);
                self.on_write(base, cx, previous, write);
            }
            Body::Committed { round, through } if round == self.round && self.opened => {
                base.committed = base.committed.max(through);
                cx.emit(Effect::NoteWatermark { watermark: base.committed });
            }
            Body::Reserve { round, chunk, spare } if round == self.round && self.opened => {
                self.reserved = true;
                cx.emit(Effect::Reserve { chunk, spare });
            }
            Body::Unreserve { round, chunk } if round == self.round && self.opened => {
                cx.emit(Effect::Unreserve { chunk });
            }
            Body::ReserveBlocks { round, reservation, blocks, spare } if round == self.round && self.opened => {
                if base.reserve_blocks(cx, reservation, blocks, spare) {
                    base.send(cx, self.primary, Body::BlocksReserved { round, reservation, granted: true });
                }
            }
            Body::KeepBlocks { round, wanted } if round == self.round && self.opened => base.keep_blocks(cx, &wanted),
            // S4: a write that has yet to arrive may rely on the present grant, and a late request is out of date.
            Body::HoldGrant { round, id, after, space }
                if round == self.round && self.opened && id > self.grant && after == self.received =>
            {
                self.grant = id;
                base.hold_grant(cx, id, space);
            }
            Body::Verify { round, scrub, chunk, tree, from } if round == self.round && self.opened => {
                cx.emit(Effect::Verify { round: scrub, chunk, tree, from });
            }
            Body::Blocks { round, chunk, live_layer, extent, version: Some(version), data: Some(data) }
                if round == self.round && self.opened =>
            {
                let ticket = base.ticket();
                cx.emit(Effect::Repair { ticket, chunk, live_layer, version, extent, data });
            }
            Body::FetchBlocks { round, chunk, live_layer, extent } if round == self.round && self.opened => {
                cx.emit(Effect::ReadBlocks { round, chunk, live_layer, extent });
            }
            // Ignore messages of another reconciliation attempt, and those meant for a primary or joiner.
            Body::Collect { .. }
            | Body::DigestsRequest { .. }
            | Body::Fix { .. }
            | Body::Open { .. }
            | Body::Write { .. }
            | Body::Committed { .. }
            | Body::Reserve { .. }
            | Body::ReserveBlocks { .. }
            | Body::BlocksReserved { .. }
            | Body::KeepBlocks { .. }
            | Body::HoldGrant { .. }
            | Body::GrantHeld { .. }
            | Body::Unreserve { .. }
            | Body::Verify { .. }
            | Body::Verified { .. }
            | Body::JoinStart { .. }
            | Body::SyncChunk { .. }
            | Body::JoinEnd { .. }
            | Body::WriteAck { .. }
            | Body::Durable { .. }
            | Body::Gap { .. }
            | Body::CannotApply
            | Body::VersionList { .. }
            | Body::ListMore { .. }
            | Body::VersionPage { .. }
            | Body::Digests { .. }
            | Body::Fixed { .. }
            | Body::Opened { .. }
            | Body::ChunkSynced { .. }
            | Body::JoinReady { .. }
            | Body::ChunkRefused { .. }
            | Body::NoSpace
            | Body::Reserved { .. }
            | Body::FetchBlocks { .. }
            | Body::Blocks { .. }
            | Body::ReturnLeases
            | Body::Shard(_)
            | Body::Refused => {}
        }
    }

    fn on_write<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        previous: Sequence,
        write: OrderedWrite<D>,
    ) {
        let round = self.round;
        let sequence = write.version.sequence;
        if sequence <= self.received {
            // A write that the primary resends after a reconnect only needs to be acknowledged again.
            return base.acknowledge(cx, self.primary, round, self.received);
        }
        planted!(AcceptGap => let previous = self.received);
        // A secondary never applies a write if it has missed the previous one (safety rule S4).
        if previous != self.received {
            if self.gap_reported != Some(self.received) {
                self.gap_reported = Some(self.received);
                base.send(cx, self.primary, Body::Gap { round, after: self.received });
            }
            return;
        }
        self.received = sequence;
        if self.repairing == Some(write.chunk) {
            self.repairing = None;
        }
        base.apply(cx, write);
        base.acknowledge(cx, self.primary, round, sequence);
    }

    pub(super) fn on_grant_held<D: Clone>(&self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, id: Round, granted: bool) {
        if id == self.grant {
            base.send(cx, self.primary, Body::GrantHeld { round: self.round, id, granted });
        }
    }

    /// Asks the primary to return the grant. The space stays held until it does.
    pub(super) fn recall_grant<D: Clone>(&self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.on_grant_held(base, cx, self.grant, false);
    }

    pub(super) fn on_listed<D: Clone>(
        &self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        round: Round,
        page: VersionPage,
    ) {
        if round == self.round && !self.opened {
            let above = Some(base.committed);
            send_list(base, cx, self.primary, round, above, page);
        }
    }

    pub(super) fn round(&self) -> Round {
        self.round
    }
}

/// Sends the primary one page of the whole list of chunk versions, and lists the next. Waits until everything listed is
/// durable, because the primary relies on the list. The primary changes no chunk before it has the last page.
fn send_list<D: Clone>(
    base: &mut ReplicaState<D>,
    cx: &mut Cx<'_, D>,
    primary: Member,
    round: Round,
    above: Option<Sequence>,
    page: VersionPage,
) {
    let highest = base.highest();
    let watermark = base.committed;
    let rest = page.rest();
    let list = Body::VersionList { round, highest, watermark, entries: page.entries, more: rest.is_some() };
    base.send_when_durable(cx, primary, list);
    if let Some(range) = rest {
        cx.emit(Effect::ListVersions { round, above, range });
    }
}
