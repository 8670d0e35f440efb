//! Makes replicas that differ equal to the one that the operator has chosen (safety rule S43).
//!
//! The chunk is locked, and the layers that differ are copied one at a time. If the chosen replica is a secondary that
//! differs, it is copied to the primary, and the next scrub copies the primary to the others.

use std::collections::{BTreeSet, VecDeque};

use pflex_proto::ids::{ChunkId, DeviceId, LayerId, Member, Version};

use super::{Scrub, ScrubStage};
use crate::{
    digests::{Digests, LayerSelection},
    effect::Effect,
    message::Body,
    primary::{Primary, locks::LockReason},
    state::{Cx, ReplicaState},
    types::{ChunkDelta, Round, ScrubOutcome},
};

/// A secondary whose chunk differs from the primary's.
#[derive(Debug)]
pub(super) struct Differing {
    pub(super) member: Member,
    pub(super) version: Option<Version>,
    pub(super) layers: BTreeSet<LayerId>,
}

/// The progress of copying the chosen replica.
#[derive(Debug)]
pub(super) struct Resolution {
    direction: Direction,
    /// The layers left to copy, each with the secondary that gets or supplies it. The first is being copied.
    steps: VecDeque<(Member, LayerId)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Direction {
    ToSecondaries,
    /// From a secondary that has this version.
    ToPrimary(Option<Version>),
}

impl Scrub {
    fn step(&self, chunk: ChunkId) -> Option<(Direction, Member, LayerId)> {
        let ScrubStage::Resolving(resolution) = &self.stage else { return None };
        let (member, layer) = *resolution.steps.front().filter(|_| self.chunk == chunk)?;
        Some((resolution.direction, member, layer))
    }
}

impl<D: Clone> Primary<D> {
    /// Starts copying the replica on `keep`, which is in sync, over those that differ from it.
    pub(super) fn resolve(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, keep: DeviceId) {
        let Some(scrub) = &mut self.scrub else { return };
        let is_busy = scrub.touched || self.window.has_write_to(scrub.chunk) || self.locks.is_locked(scrub.chunk);
        planted!(FixWithoutLock => let is_busy = false);
        if is_busy {
            return self.end_scrub(base, cx, ScrubOutcome::Busy);
        }
        scrub.holds_writes = true;
        planted!(FixWithoutLock => scrub.holds_writes = false);
        if scrub.holds_writes {
            self.locks.lock(scrub.chunk, LockReason::Scrubbing);
        }
        let source = scrub.differing.iter().find(|it| it.member.device == keep);
        let direction = source.map_or(Direction::ToSecondaries, |source| Direction::ToPrimary(source.version));
        let involved = scrub.differing.iter().filter(|it| source.is_none() || it.member.device == keep);
        let steps = involved.flat_map(|it| it.layers.iter().map(|layer| (it.member, *layer))).collect();
        scrub.stage = ScrubStage::Resolving(Resolution { direction, steps });
        self.begin_step(base, cx);
    }

    fn begin_step(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        scrub.since = cx.now;
        let chunk = scrub.chunk;
        // Only a further scrub shows that the replicas are equal.
        let Some((direction, member, layer)) = scrub.step(chunk) else {
            return self.end_scrub(base, cx, ScrubOutcome::Suspect);
        };
        let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) else { return };
        let round = secondary.round;
        let tree = scrub.tree.clone();
        let layers = LayerSelection::only([layer]);
        let request = match direction {
            Direction::ToSecondaries => Body::DigestsRequest { round, chunk, tree, layers },
            Direction::ToPrimary(_) => {
                let own = scrub.own.iter().flat_map(|own| &own.digests.blocks);
                let blocks = own.filter(|(at, _)| at.layer == layer).map(|(at, state)| (*at, *state)).collect();
                Body::Digests { round, chunk, digests: Digests { tree, layers, blocks } }
            }
        };
        base.send(cx, member, request);
    }

    fn end_step(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if let Some(Scrub { stage: ScrubStage::Resolving(resolution), .. }) = &mut self.scrub {
            resolution.steps.pop_front();
            self.begin_step(base, cx);
        }
    }

    /// Reads the delta for a secondary that is being overwritten.
    pub(crate) fn on_scrub_digests(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
        theirs: Digests,
    ) {
        if let Some(scrub) = &self.scrub
            && let Some((Direction::ToSecondaries, member, layer)) = scrub.step(chunk)
            && base.is_same(member, from)
            && let Some(theirs) = theirs.answering(&LayerSelection::only([layer]))
        {
            cx.emit(Effect::ReadDelta { round: scrub.round, chunk, theirs });
        }
    }

    /// Sends a delta to the secondary that is being overwritten. Returns `false` if it was not read for this scrub.
    pub(crate) fn on_scrub_delta(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        delta: Option<&ChunkDelta<D>>,
    ) -> bool {
        let Some(scrub) = self.scrub.as_ref().filter(|scrub| scrub.round == round) else { return false };
        let Some((_, member, _)) = scrub.step(chunk) else { return true };
        // The repair has already reported any unreadable blocks. Under a newer tree the layer may have moved.
        let Some(delta) = delta.filter(|delta| delta.tree == base.tree_of(chunk)) else {
            self.end_scrub(base, cx, ScrubOutcome::Interrupted);
            return true;
        };
        if let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) {
            let operations = base.operations.entries_for(chunk);
            base.send(cx, member, Body::Fix { round: secondary.round, chunk, delta: delta.clone(), operations });
        }
        true
    }

    pub(crate) fn on_scrub_fixed(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
    ) {
        if let Some((Direction::ToSecondaries, member, _)) = self.scrub.as_ref().and_then(|scrub| scrub.step(chunk))
            && base.is_same(member, from)
        {
            self.end_step(base, cx);
        }
    }

    /// Applies the chosen secondary's blocks to the primary, which keeps its version.
    pub(crate) fn on_chosen_blocks(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
        delta: ChunkDelta<D>,
    ) {
        let Some(scrub) = &self.scrub else { return };
        let Some((direction, member, _)) = scrub.step(chunk) else { return };
        // A late reply with another version would undo the writes since.
        if direction != Direction::ToPrimary(delta.version) || !base.is_same(member, from) {
            return;
        }
        if delta.tree != base.tree_of(chunk) {
            return self.end_scrub(base, cx, ScrubOutcome::Interrupted);
        }
        let delta = ChunkDelta { version: scrub.version(), ..delta };
        let operations = base.operations.entries_for(chunk);
        let ticket = base.ticket();
        cx.emit(Effect::FixChunk { ticket, chunk, delta, operations });
        self.end_step(base, cx);
    }
}
