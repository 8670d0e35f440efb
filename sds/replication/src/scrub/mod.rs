//! Scrub at the primary (safety rule S13): every in-sync replica reads a chunk and verifies its block checksums, and
//! the primary compares versions and checksums.
//!
//! The comparison takes no lock: a version determines the content (S4), so reports with equal versions are comparable.
//! If a write was ordered meanwhile, the driver retries later. Errors are repaired in this order:
//!
//! 1. Blocks that the primary cannot read are fetched from a secondary (`repair`).
//! 2. A secondary that differs despite valid checksums, which should never happen, is overwritten from the primary
//!    under the chunk lock (as in S1). This is a critical event.
//! 3. Blocks that a secondary cannot read are sent to it. It accepts them only if they match its stored checksums.
//!
//! Replicas count as different only after a second scrub, because a deleted volume's chunks disappear from one replica
//! before the other.

pub(super) mod checksums;
pub(super) mod repair;

use std::{collections::BTreeSet, sync::Arc};

use pflex_proto::ids::{ChunkId, Member, Version};
use pflex_proto::layer_tree::Tree;

use super::{
    effect::Effect,
    limits::{SCRUB_TIMEOUT, SECONDARY_TIMEOUT},
    message::Body,
    primary::{Primary, locks::LockReason},
    state::{Cx, ReplicaState},
    types::{ChunkDelta, Extent, LayerBlock, LiveLayer, Round, ScrubFindings, ScrubOutcome, Sums, Time, VerifiedChunk},
};
use repair::Requester;

/// The scrub of one chunk. Each PG scrubs one chunk at a time.
#[derive(Debug)]
pub(super) struct Scrub {
    chunk: ChunkId,
    /// The snapshot layer tree by which all replicas report their checksums for this scrub.
    tree: Option<Arc<Tree>>,
    /// An earlier scrub of this chunk already found that its replicas differ.
    confirmed: bool,
    /// Identifies this scrub's requests to the local store.
    round: Round,
    since: Time,
    /// A write to the chunk was ordered during the scrub.
    touched: bool,
    found: ScrubFindings,
    /// The blocks that the scrub found unreadable on a secondary, each with that secondary.
    bad: Vec<(Member, LayerBlock)>,
    /// Secondaries whose chunk the scrub found to differ from the primary's and has not overwritten yet.
    differing: Vec<Member>,
    /// The last corrective delta sent to a secondary was partial, so that secondary still differs.
    more: bool,
    version: Option<Version>,
    stage: ScrubStage,
}

#[derive(Debug)]
enum ScrubStage {
    Verifying {
        own: Option<VerifiedChunk>,
        others: Vec<(Member, Option<VerifiedChunk>)>,
    },
    /// The scrub is repairing the blocks that the primary cannot read.
    Repairing,
    /// The scrub is overwriting a secondary that differs (the last in `differing`). The chunk is locked.
    Fixing {
        since: Time,
    },
    /// The scrub is reading the primary's blocks to repair secondaries that cannot read theirs.
    Supplying {
        left: BTreeSet<LayerBlock>,
    },
}

impl<D: Clone> Primary<D> {
    /// Starts scrubbing a chunk. `Effect::Scrubbed` reports the result.
    pub(super) fn on_scrub(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, confirmed: bool) {
        let reachable = self.secondaries.iter().all(|secondary| base.is_connected(secondary.member));
        if !self.is_serving() || base.failed || self.scrub.is_some() || self.resync.is_some() || !reachable {
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Interrupted });
        }
        if self.window.has_write_to(chunk) || self.locks.is_locked(chunk) {
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Busy });
        }
        // Only the last in-sync replica serves with damaged chunks.
        if base.damaged.contains(&chunk) {
            cx.emit(Effect::Unreadable { chunk, extent: Extent::CHUNK });
            let found = ScrubFindings { bad_on_primary: 1, ..ScrubFindings::default() };
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Checked(found) });
        }
        let (round, tree) = (base.next_round(), base.tree_of(chunk));
        cx.emit(Effect::Verify { round, chunk, tree: tree.clone() });
        for secondary in &self.secondaries {
            let (of, tree) = (secondary.round, tree.clone());
            base.send(cx, secondary.member, Body::Verify { round: of, scrub: round, chunk, tree });
        }
        let others = self.secondaries.iter().map(|secondary| (secondary.member, None)).collect();
        self.scrub = Some(Scrub {
            chunk,
            tree,
            confirmed,
            round,
            since: cx.now,
            touched: false,
            found: ScrubFindings::default(),
            bad: Vec::new(),
            differing: Vec::new(),
            more: false,
            version: None,
            stage: ScrubStage::Verifying { own: None, others },
        });
    }

    /// Notes a client write to `chunk`, which invalidates a scrub that is comparing that chunk's replicas.
    pub(super) fn touch_scrub(&mut self, chunk: ChunkId) {
        if let Some(scrub) = self.scrub.as_mut().filter(|scrub| scrub.chunk == chunk) {
            planted!(FixWithoutLock => return);
            scrub.touched = true;
        }
    }

    /// Records what one replica found when it read the chunk for a scrub. `from` is `None` for the primary.
    pub(super) fn on_verified(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Option<Member>,
        (round, chunk): (Round, ChunkId),
        verified: VerifiedChunk,
    ) {
        // Ignore results of an earlier scrub of this chunk, which may have changed on one replica since.
        let is_current = |scrub: &&mut Scrub| (scrub.chunk, scrub.round) == (chunk, round);
        let Some(scrub) = self.scrub.as_mut().filter(is_current) else { return };
        let ScrubStage::Verifying { own, others } = &mut scrub.stage else { return };
        match from {
            None => *own = Some(verified),
            Some(member) => {
                if let Some((_, theirs)) = others.iter_mut().find(|(of, _)| base.is_same(*of, member)) {
                    *theirs = Some(verified);
                }
            }
        }
        if own.is_some() && others.iter().all(|(_, theirs)| theirs.is_some()) {
            self.compare(base, cx);
        }
    }

    fn compare(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        let ScrubStage::Verifying { own: Some(own), others } = &scrub.stage else { return };
        if scrub.touched || own.version.is_none() {
            return self.end_scrub(base, cx, ScrubOutcome::Busy);
        }
        scrub.version = own.version;
        scrub.found.bad_on_primary = own.bad.len();
        for (member, theirs) in others.iter().filter_map(|(member, theirs)| Some((*member, theirs.as_ref()?))) {
            scrub.bad.extend(theirs.bad.iter().map(|block| (member, *block)));
            if theirs.version != own.version || !theirs.sums.has_same_content(&own.sums, scrub.chunk.index) {
                scrub.differing.push(member);
            }
        }
        planted!(RepairUnverified => scrub.bad = own.bad_blocks_blamed_on(others));
        // Replicas may seem to differ only because one merged snapshot layers under a newer tree than the scrub used.
        // That tree is always known to the primary (layer rule L11).
        if !scrub.differing.is_empty() && base.tree_of(scrub.chunk) != scrub.tree {
            return self.end_scrub(base, cx, ScrubOutcome::Busy);
        }
        (scrub.found.bad_on_secondaries, scrub.found.differing) = (scrub.bad.len(), scrub.differing.len());
        if !scrub.differing.is_empty() && !scrub.confirmed {
            return self.end_scrub(base, cx, ScrubOutcome::Suspect);
        }
        let (chunk, bad_here) = (scrub.chunk, !own.bad.is_empty());
        planted!(RepairUnverified => let bad_here = false);
        scrub.stage = ScrubStage::Repairing;
        if bad_here {
            self.repair(base, cx, chunk, Extent::CHUNK, Requester::Scrub);
        } else {
            self.fix_next(base, cx);
        }
    }

    /// Continues the scrub after the repair of the primary's blocks, successful or not.
    pub(super) fn scrub_repaired(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        let repairing = |scrub: &Scrub| scrub.chunk == chunk && matches!(scrub.stage, ScrubStage::Repairing);
        if self.scrub.as_ref().is_some_and(repairing) {
            self.fix_next(base, cx);
        }
    }

    /// Starts fixing the next differing secondary, or moves to the next stage if there is none.
    fn fix_next(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        let chunk = scrub.chunk;
        let Some(member) = scrub.differing.last().copied() else { return self.supply_blocks(base, cx) };
        let begins = !matches!(scrub.stage, ScrubStage::Fixing { .. });
        planted!(FixWithoutLock => let begins = false);
        if begins {
            if self.window.has_write_to(chunk) || self.locks.is_locked(chunk) {
                return self.end_scrub(base, cx, ScrubOutcome::Busy);
            }
            self.locks.lock(chunk, LockReason::ScrubFix);
        }
        scrub.stage = ScrubStage::Fixing { since: cx.now };
        if let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) {
            let tree = scrub.tree.clone();
            base.send(cx, member, Body::SumsRequest { round: secondary.round, chunk, tree });
        }
    }

    fn fixing(&self, chunk: ChunkId) -> Option<(&Scrub, Member)> {
        let scrub = self.scrub.as_ref().filter(|scrub| scrub.chunk == chunk)?;
        matches!(scrub.stage, ScrubStage::Fixing { .. }).then_some((scrub, *scrub.differing.last()?))
    }

    pub(super) fn on_scrub_sums(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
        theirs: Sums,
    ) {
        if let Some((scrub, member)) = self.fixing(chunk)
            && base.is_same(member, from)
        {
            cx.emit(Effect::ReadDelta { round: scrub.round, chunk, theirs });
        }
    }

    /// Sends a delta to the differing secondary. Returns `false` if the delta was not read for this scrub.
    pub(super) fn on_scrub_delta(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        delta: Option<&ChunkDelta<D>>,
    ) -> bool {
        if self.scrub.as_ref().is_none_or(|scrub| scrub.round != round) {
            return false;
        }
        let Some((_, member)) = self.fixing(chunk) else { return true };
        let Some(delta) = delta else {
            // The repair has already reported the unreadable blocks. Leave the secondary unchanged.
            self.end_scrub(base, cx, ScrubOutcome::Interrupted);
            return true;
        };
        if let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) {
            let (delta, operations) = (delta.clone(), base.operations.entries_for(chunk));
            let more = delta.more;
            base.send(cx, member, Body::Fix { round: secondary.round, chunk, delta, operations });
            if let Some(scrub) = &mut self.scrub {
                scrub.more = more;
            }
        }
        true
    }

    pub(super) fn on_scrub_fixed(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        chunk: ChunkId,
    ) {
        let is_current = self.fixing(chunk).is_some_and(|(_, member)| base.is_same(member, from));
        if is_current && let Some(scrub) = &mut self.scrub {
            // A matching version does not mean equal content here, so repeat until the last part is applied.
            if !std::mem::take(&mut scrub.more) {
                scrub.differing.pop();
            }
            self.fix_next(base, cx);
        }
    }

    /// Reads on the primary, once each, the blocks that the scrub found unreadable on a secondary.
    fn supply_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.end_fixing(base, cx);
        let Some(scrub) = &mut self.scrub else { return };
        let left: BTreeSet<LayerBlock> = scrub.bad.iter().map(|(_, block)| *block).collect();
        if left.is_empty() {
            let outcome = ScrubOutcome::Checked(scrub.found);
            return self.end_scrub(base, cx, outcome);
        }
        let (round, chunk) = (scrub.round, scrub.chunk);
        for LayerBlock { layer, block } in left.iter().copied() {
            let of = LiveLayer { layer, tree: scrub.tree.clone() };
            cx.emit(Effect::ReadBlocks { round, chunk, live_layer: of, extent: Extent::block(block) });
        }
        scrub.stage = ScrubStage::Supplying { left };
    }

    pub(super) fn on_scrub_read(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        (of, extent): (LiveLayer, Extent),
        version: Option<Version>,
        data: Option<D>,
    ) {
        let Some(scrub) = self.scrub.as_mut().filter(|scrub| (scrub.round, scrub.chunk) == (round, chunk)) else {
            return;
        };
        let ScrubStage::Supplying { left } = &mut scrub.stage else { return };
        let asked = |at: &LayerBlock| at.layer == of.layer && Extent::block(at.block) == extent;
        let Some(block) = left.iter().copied().find(asked) else { return };
        left.remove(&block);
        // A newer write may have replaced the bad block; if not, the next scrub finds it again.
        if let Some(data) = data.filter(|_| version == scrub.version) {
            for (member, _) in scrub.bad.iter().filter(|(_, bad)| *bad == block) {
                if let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == *member) {
                    let (round, of, data) = (secondary.round, of.clone(), Some(data.clone()));
                    base.send(cx, *member, Body::Blocks { round, chunk, live_layer: of, extent, version, data });
                }
            }
        }
        if left.is_empty() {
            let outcome = ScrubOutcome::Checked(scrub.found);
            self.end_scrub(base, cx, outcome);
        }
    }

    /// Interrupts a scrub that has timed out.
    pub(super) fn scrub_on_tick(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &self.scrub else { return };
        let late = match scrub.stage {
            // Client writes are blocked while the scrub overwrites a secondary, so use the short timeout.
            ScrubStage::Fixing { since } => {
                self.secondaries.iter().any(|secondary| cx.is_overdue(secondary.member, since, SECONDARY_TIMEOUT))
            }
            ScrubStage::Verifying { .. } | ScrubStage::Repairing | ScrubStage::Supplying { .. } => {
                cx.now.since(scrub.since) > SCRUB_TIMEOUT
            }
        };
        if late {
            self.end_scrub(base, cx, ScrubOutcome::Interrupted);
        }
    }

    /// Interrupts the scrub if its chunk has turned out to be damaged, because the store will not answer.
    pub(super) fn interrupt_scrub_of_damaged(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if self.scrub.as_ref().is_some_and(|scrub| base.damaged.contains(&scrub.chunk)) {
            self.end_scrub(base, cx, ScrubOutcome::Interrupted);
        }
    }

    /// Interrupts the scrub when the primary role ends. The caller drops all chunk locks.
    pub(super) fn abort_scrub(&mut self, cx: &mut Cx<'_, D>) {
        if let Some(scrub) = self.scrub.take() {
            cx.emit(Effect::Scrubbed { chunk: scrub.chunk, outcome: ScrubOutcome::Interrupted });
        }
    }

    pub(super) fn end_scrub(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, outcome: ScrubOutcome) {
        self.end_fixing(base, cx);
        if let Some(scrub) = self.scrub.take() {
            cx.emit(Effect::Scrubbed { chunk: scrub.chunk, outcome });
        }
    }

    fn end_fixing(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        if matches!(scrub.stage, ScrubStage::Fixing { .. }) {
            let chunk = scrub.chunk;
            scrub.stage = ScrubStage::Repairing;
            planted!(FixWithoutLock => return);
            self.unlock(base, cx, chunk, false);
        }
    }
}
