//! The joiner role: a replica outside the in-sync set that the primary resyncs (safety rule S10).
//!
//! Each chunk takes three durable steps: mark unsynced, write blocks, set version. A partly copied chunk therefore
//! never has a version that could equal another replica's.
//!
//! A returning replica and the primary list only the chunks above the returning replica's watermark (S25). In-sync
//! replicas were identical up to the watermark when it was set; all later writes, and any writes that only this replica
//! has, are above it. The watermark therefore stays fixed during the resync and advances only at its end. A replica
//! with no watermark, or one from another volatility id (`ReplicaState::watermark_volatility`), lists everything.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{ChunkId, LayerId, Member, Sequence};
use pflex_proto::layer_tree::LayerResolution;

use crate::{
    effect::Effect,
    message::Body,
    role::clear_failure,
    state::{Cx, ReplicaState},
    types::{
        ChunkDelta, ChunkRange, Digests, EffectTicket, OrderedWrite, ReservationId, Round, VersionPage, WriteKind,
    },
};

/// The state of a replica under resync (a joiner) in one epoch.
#[derive(Debug)]
pub(crate) struct Joiner<D> {
    primary: Option<Member>,
    round: Round,
    /// The sequence number of the last write received in this resync attempt; zero before the first.
    received: Sequence,
    /// Chunks received in a resync that wait for the local store to reserve space.
    unreserved: BTreeMap<ChunkId, ChunkDelta<D>>,
    /// The space reservations for the waiting chunks' blocks in snapshot layers above 0 (layer rule L14).
    block_reservations: BTreeMap<ChunkId, ReservationId>,
    reserved: bool,
    /// Chunk stacks whose digests were sent to the primary, until their last delta is applied.
    compared: BTreeSet<ChunkId>,
    /// Chunks whose next resync step waits for a store change to become durable, in ticket order.
    steps: VecDeque<(EffectTicket, Step<D>)>,
}

#[derive(Debug)]
enum Step<D> {
    /// The chunk under resync is marked as incomplete (unsynced); its blocks are written next.
    Marked(ChunkId, ChunkDelta<D>),
    /// The blocks of the chunk under resync are written; its version is set last.
    Written(ChunkId, ChunkDelta<D>),
}

impl<D: Clone> Joiner<D> {
    pub(crate) fn new(primary: Option<Member>) -> Self {
        Self {
            primary,
            round: Round(0),
            received: Sequence(0),
            unreserved: BTreeMap::new(),
            block_reservations: BTreeMap::new(),
            reserved: false,
            compared: BTreeSet::new(),
            steps: VecDeque::new(),
        }
    }

    pub(crate) fn round(&self) -> Round {
        self.round
    }

    pub(crate) fn primary(&self) -> Option<Member> {
        self.primary
    }

    /// Returns whether a delta for this chunk stack may be in flight, in which case its layers must not be merged.
    pub(crate) fn is_being_compared(&self, stack: ChunkId) -> bool {
        self.compared.contains(&stack)
    }

    /// Returns whether this role made space reservations, which must be released when it ends.
    pub(crate) fn has_reserved(&self) -> bool {
        self.reserved
    }

    pub(crate) fn on_message(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, body: Body<D>) {
        let Some(primary) = self.primary else { return };
        match body {
            Body::JoinStart { round } if round > self.round => self.start(base, cx, round),
            // After a failed write the resyncing replica applies nothing more, and the primary aborts the resync
            // (safety rule S4).
            _ if base.failed => base.send(cx, primary, cannot_apply(base)),
            Body::ListMore { round, from } if round == self.round => {
                let above = list_lower_bound(base.committed);
                let range = ChunkRange::after(from);
                cx.emit(Effect::ListVersions { round, above, range });
            }
            Body::DigestsRequest { round, chunk, tree, layers } if round == self.round => {
                if tree.is_some() {
                    self.compared.insert(chunk);
                }
                cx.emit(Effect::ReadDigests { round, chunk, tree, layers });
            }
            Body::SyncChunk { round, chunk, delta } if round == self.round => self.on_chunk(base, cx, chunk, delta),
            Body::Write { round, previous, committed: _, write } if round == self.round => {
                self.on_write(base, cx, primary, previous, write);
            }
            // A chunk was found damaged after it had been compared, so the primary must start over.
            Body::JoinEnd { round, .. } if round == self.round && !base.damaged.is_empty() => {
                base.send(cx, primary, Body::Gap { round, after: self.received });
            }
            Body::JoinEnd { round, last, watermark, operations } if round == self.round => {
                base.last = base.last.max(last);
                // Assign instead of raising: the watermark from this replica's earlier time in sync no longer applies.
                base.committed = watermark;
                base.mark_caught_up();
                base.replace_operations(cx, operations);
                base.send_when_durable(cx, primary, Body::JoinReady { round });
            }
            // Ignore messages of another resync attempt, and those meant for a primary or secondary.
            Body::JoinStart { .. }
            | Body::DigestsRequest { .. }
            | Body::SyncChunk { .. }
            | Body::Write { .. }
            | Body::JoinEnd { .. }
            | Body::Committed { .. }
            | Body::Collect { .. }
            | Body::Fix { .. }
            | Body::Open { .. }
            | Body::Reserve { .. }
            | Body::ReserveBlocks { .. }
            | Body::BlocksReserved { .. }
            | Body::KeepBlocks { .. }
            | Body::HoldGrant { .. }
            | Body::GrantHeld { .. }
            | Body::Unreserve { .. }
            | Body::Verify { .. }
            | Body::Verified { .. }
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

    fn start(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, round: Round) {
        self.round = round;
        self.received = Sequence(0);
        self.steps.clear();
        self.compared.clear();
        self.unreserved.clear();
        self.block_reservations.clear();
        base.release_all_blocks(cx);
        if std::mem::take(&mut self.reserved) {
            cx.emit(Effect::ReleaseReservations);
        }
        base.clear_gates();
        if base.failed {
            clear_failure(base, cx);
        }
        let is_void = base.watermark_volatility != base.volatility();
        planted!(IgnoreWatermarkVolatility => let is_void = false);
        if is_void {
            base.committed = Sequence(0);
        }
        cx.emit(Effect::ListVersions { round, above: list_lower_bound(base.committed), range: ChunkRange::ALL });
    }

    pub(crate) fn on_listed(
        &self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        round: Round,
        mut page: VersionPage,
    ) {
        let Some(primary) = self.primary.filter(|_| round == self.round) else { return };
        base.list_damaged(&mut page);
        let watermark = base.committed;
        let VersionPage { range, entries, .. } = page;
        base.send_when_durable(cx, primary, Body::VersionPage { round, watermark, range, entries });
    }

    /// Stops tracking a chunk stack that has no layers to merge, because the primary may never send a delta for it.
    pub(crate) fn on_digests_read(&mut self, chunk: ChunkId, digests: &Digests) {
        if digests.is_empty() {
            self.compared.remove(&chunk);
        }
    }

    fn on_write(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        primary: Member,
        previous: Sequence,
        write: OrderedWrite<D>,
    ) {
        let round = self.round;
        planted!(AcceptGap => let previous = self.received);
        // A missing write is never skipped (safety rule S4). Nor is it resent during a resync: the primary starts over.
        if previous != self.received || is_outdated_seal(base, &write) {
            return base.send(cx, primary, Body::Gap { round, after: self.received });
        }
        let through = write.version.sequence;
        self.received = through;
        base.apply(cx, write);
        base.acknowledge(cx, primary, round, through);
    }

    fn on_chunk(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, delta: ChunkDelta<D>) {
        base.observe_version(delta.version);
        let was_reported_empty = delta.tree.is_some() && self.compared.insert(chunk);
        // Such a stack may be damaged. Only the mark empties it, and the next part may find its row readable again.
        let needs_mark = was_reported_empty && delta.more;
        if (delta.runs.is_empty() && !needs_mark) || (delta.version.is_none() && !delta.more) {
            // No partial state is possible: the blocks are already equal, or the whole chunk is deleted.
            return self.end_part(base, cx, chunk, &delta);
        }
        // Reserve first, so that a full joiner rejects the chunk unchanged and can still take others.
        if delta.runs.iter().any(|run| run.layer == LayerId(0) && run.content.data().is_some()) {
            self.reserved = true;
            self.unreserved.insert(chunk, delta);
            return cx.emit(Effect::Reserve { chunk, spare: true });
        }
        self.reserve_blocks(base, cx, chunk, delta);
    }

    /// Reserves slots for the blocks in layers above 0, which have no preallocated unit (layer rule L14).
    fn reserve_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, delta: ChunkDelta<D>) {
        let above = delta.runs.iter().filter(|run| run.layer != LayerId(0) && run.content.data().is_some());
        let blocks = above.map(|run| u32::from(run.blocks)).sum();
        if blocks == 0 {
            return self.begin_chunk(base, cx, chunk, delta);
        }
        let reservation = ReservationId::new(base.next_round().0);
        self.unreserved.insert(chunk, delta);
        self.block_reservations.insert(chunk, reservation);
        base.reserve_blocks(cx, reservation, blocks, true);
    }

    pub(crate) fn on_blocks_reserved(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        reservation: ReservationId,
        granted: bool,
    ) {
        let Some(chunk) = self.block_reservations.iter().find(|(_, of)| **of == reservation).map(|(chunk, _)| *chunk)
        else {
            return;
        };
        let Some(delta) = self.unreserved.remove(&chunk) else { return };
        if granted {
            return self.begin_chunk(base, cx, chunk, delta);
        }
        self.block_reservations.remove(&chunk);
        self.refuse_chunk(base, cx, chunk);
    }

    fn refuse_chunk(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        self.compared.remove(&chunk);
        if let Some(primary) = self.primary {
            base.send(cx, primary, Body::ChunkRefused { round: self.round, chunk });
        }
    }

    pub(crate) fn on_reserved(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        chunk: ChunkId,
        granted: bool,
    ) {
        let Some(delta) = self.unreserved.remove(&chunk) else { return };
        if granted {
            self.reserve_blocks(base, cx, chunk, delta);
        } else {
            self.refuse_chunk(base, cx, chunk);
        }
    }

    fn begin_chunk(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, delta: ChunkDelta<D>) {
        planted!(SkipUnsyncedMark => return self.write_blocks(base, cx, chunk, delta));
        let ticket = base.ticket();
        cx.emit(Effect::MarkUnsynced { ticket, chunk });
        self.steps.push_back((ticket, Step::Marked(chunk, delta)));
    }

    fn write_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, delta: ChunkDelta<D>) {
        if let Some(blocks) =
            self.block_reservations.remove(&chunk).and_then(|reservation| base.reserved_blocks.consume(reservation))
        {
            cx.emit(Effect::ReleaseBlocks { blocks: Some(blocks) });
        }
        let ticket = base.ticket();
        let rest = ChunkDelta { version: delta.version, tree: None, runs: Vec::new(), more: delta.more };
        cx.emit(Effect::WriteBlocks { ticket, chunk, delta });
        self.steps.push_back((ticket, Step::Written(chunk, rest)));
    }

    /// Advances the resync of every chunk whose current step (mark, write blocks, set version) is now durable.
    pub(crate) fn on_durable(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        while self.steps.front().is_some_and(|(ticket, _)| *ticket <= base.durable) {
            let Some((_, step)) = self.steps.pop_front() else { return };
            match step {
                Step::Marked(chunk, delta) => self.write_blocks(base, cx, chunk, delta),
                Step::Written(chunk, delta) => self.end_part(base, cx, chunk, &delta),
            }
        }
    }

    /// Acknowledges one part of a chunk's resync data. The last part sets the version; until then the chunk stays
    /// unsynced (safety rule S10).
    fn end_part(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, delta: &ChunkDelta<D>) {
        if !delta.more {
            self.compared.remove(&chunk);
            let ticket = base.ticket();
            cx.emit(Effect::SetVersion { ticket, chunk, version: delta.version });
        }
        if let Some(primary) = self.primary {
            base.send_when_durable(cx, primary, Body::ChunkSynced { round: self.round, chunk });
        }
    }
}

/// Returns whether this is a coded write to a layer that the joiner may have merged. That would leave the blocks where
/// they were, under the primary's version. E4 rules it out only for a joiner that the primary still waits for.
fn is_outdated_seal<D>(base: &ReplicaState<D>, write: &OrderedWrite<D>) -> bool {
    matches!(write.kind, WriteKind::Coded(_))
        && base
            .trees
            .get(&write.chunk.vtree)
            .is_some_and(|tree| matches!(tree.resolve(write.layer), LayerResolution::Live(live) if live != write.layer))
}

/// Returns the lower bound for listing chunks; `None`, which lists all, if there is no watermark.
pub(crate) fn list_lower_bound(watermark: Sequence) -> Option<Sequence> {
    (watermark > Sequence(0)).then_some(watermark)
}

/// Returns the reply that a resyncing replica sends to every request after its store failed a change.
pub(crate) fn cannot_apply<D>(base: &ReplicaState<D>) -> Body<D> {
    if base.no_space { Body::NoSpace } else { Body::CannotApply }
}
