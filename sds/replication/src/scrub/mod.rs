//! Scrub at the primary (safety rules S13, S43): every in-sync replica reads a chunk and verifies its block checksums,
//! and the primary compares versions and digests.
//!
//! The comparison takes no lock: a version determines the content (S4), so reports with equal versions are comparable.
//! If a write was ordered meanwhile, the driver retries later, and that attempt locks the chunk. Otherwise a chunk that
//! is never idle would never be compared. Errors are handled in this order:
//!
//! 1. Blocks that the primary cannot read are fetched from a secondary (`repair`).
//! 2. Replicas that differ despite valid checksums are reported, and all are kept until the operator has chosen one
//!    (`resolution`).
//! 3. Blocks that a secondary cannot read are sent to it. It accepts them only if they match its stored checksums.
//!
//! Replicas count as different only after a second scrub, because a deleted volume's chunks disappear from one replica
//! before the other.

mod differences;
pub(super) mod repair;
mod resolution;

use std::{collections::BTreeSet, sync::Arc};

use pflex_proto::ids::{ChunkId, DeviceId, LayerId, Member, Version};
use pflex_proto::layer_tree::Tree;

use super::{
    effect::Effect,
    limits::{MAX_BUSY_CHUNKS, SCRUB_TIMEOUT, SECONDARY_TIMEOUT},
    message::Body,
    primary::{Primary, locks::LockReason},
    state::{Cx, ReplicaState},
    types::{Extent, LayerBlock, LiveLayer, Round, ScrubFindings, ScrubOutcome, Time, VerifiedChunk},
};
use repair::Requester;
use resolution::{Differing, Resolution};

/// The scrub of one chunk. Each PG scrubs one chunk at a time.
#[derive(Debug)]
pub(super) struct Scrub {
    chunk: ChunkId,
    /// The snapshot layer tree by which all replicas report their digests for this scrub.
    tree: Option<Arc<Tree>>,
    /// An earlier scrub of this chunk already found that its replicas differ.
    confirmed: bool,
    /// The device whose replica the operator has chosen.
    keep: Option<DeviceId>,
    /// Identifies this scrub's requests to the local store.
    round: Round,
    /// When the last page was requested, or the last layer's copy began.
    since: Time,
    /// A write to the chunk was ordered during the scrub.
    touched: bool,
    /// The scrub has locked the chunk.
    holds_writes: bool,
    /// Writes were in flight when the scrub began, so a secondary may be behind.
    had_writes: bool,
    found: ScrubFindings,
    /// The blocks that the scrub found unreadable on a secondary, each with that secondary.
    bad: Vec<(Member, LayerBlock)>,
    differing: Vec<Differing>,
    /// The pages that the primary has read so far.
    own: Option<VerifiedChunk>,
    stage: ScrubStage,
}

impl Scrub {
    fn version(&self) -> Option<Version> {
        self.own.as_ref()?.version
    }
}

#[derive(Debug)]
enum ScrubStage {
    /// Has the pages that each secondary has sent so far.
    Verifying(Vec<(Member, Option<VerifiedChunk>)>),
    /// The scrub is repairing the blocks that the primary cannot read.
    Repairing,
    /// The scrub is copying the chosen replica. The chunk is locked.
    Resolving(Resolution),
    /// The scrub is reading the primary's blocks to repair secondaries that cannot read theirs.
    Supplying { left: BTreeSet<LayerBlock> },
}

impl<D: Clone> Primary<D> {
    /// Starts scrubbing a chunk. `Effect::Scrubbed` reports the result.
    pub(super) fn on_scrub(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        chunk: ChunkId,
        confirmed: bool,
        keep: Option<DeviceId>,
    ) {
        let reachable = self.secondaries.iter().all(|secondary| base.is_connected(secondary.member));
        if !self.is_serving() || base.failed || self.scrub.is_some() || self.resync.is_some() || !reachable {
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Interrupted });
        }
        let had_writes = self.window.has_write_to(chunk);
        let holds_writes = self.busy_chunks.remove(&chunk);
        if (had_writes && !holds_writes) || self.locks.is_locked(chunk) {
            self.note_busy(chunk);
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Busy });
        }
        // Only the last in-sync replica serves with damaged chunks.
        if base.damaged.contains(&chunk) {
            cx.emit(Effect::Unreadable { chunk, extent: Extent::CHUNK });
            let found = ScrubFindings {
                bad_on_primary: 1,
                is_compared: self.secondaries.is_empty(),
                ..ScrubFindings::default()
            };
            return cx.emit(Effect::Scrubbed { chunk, outcome: ScrubOutcome::Checked(found) });
        }
        if holds_writes {
            self.locks.lock(chunk, LockReason::Scrubbing);
        }
        let round = base.next_round();
        let tree = base.tree_of(chunk);
        cx.emit(Effect::Verify { round, chunk, tree: tree.clone(), from: LayerId(0) });
        for secondary in &self.secondaries {
            let of = secondary.round;
            let tree = tree.clone();
            base.send(cx, secondary.member, Body::Verify { round: of, scrub: round, chunk, tree, from: LayerId(0) });
        }
        let others = self.secondaries.iter().map(|secondary| (secondary.member, None)).collect();
        self.scrub = Some(Scrub {
            chunk,
            tree,
            confirmed,
            keep,
            round,
            since: cx.now,
            touched: false,
            holds_writes,
            had_writes,
            found: ScrubFindings::default(),
            bad: Vec::new(),
            differing: Vec::new(),
            own: None,
            stage: ScrubStage::Verifying(others),
        });
    }

    /// Has the next scrub of `chunk` lock it.
    fn note_busy(&mut self, chunk: ChunkId) {
        if self.busy_chunks.len() >= MAX_BUSY_CHUNKS {
            self.busy_chunks.pop_first();
        }
        self.busy_chunks.insert(chunk);
    }

    /// Notes a client write to `chunk`, which invalidates a scrub that is comparing that chunk's replicas.
    pub(super) fn touch_scrub(&mut self, chunk: ChunkId) {
        if let Some(scrub) = self.scrub.as_mut().filter(|scrub| scrub.chunk == chunk) {
            planted!(FixWithoutLock => return);
            scrub.touched = true;
        }
    }

    /// Records what one replica found in a page of the chunk, and asks for the next. `from` is `None` for the primary.
    pub(super) fn on_verified(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Option<Member>,
        (round, chunk): (Round, ChunkId),
        page: VerifiedChunk,
    ) {
        // Ignore results of an earlier scrub of this chunk, which may have changed on one replica since.
        let is_current = |scrub: &&mut Scrub| (scrub.chunk, scrub.round) == (chunk, round);
        let Some(scrub) = self.scrub.as_mut().filter(is_current) else { return };
        let ScrubStage::Verifying(others) = &mut scrub.stage else { return };
        let secondary = from.and_then(|from| self.secondaries.iter().find(|it| base.is_same(it.member, from)));
        let pages = match from {
            None => Some(&mut scrub.own),
            Some(from) => others.iter_mut().find(|(of, _)| base.is_same(*of, from)).map(|(_, pages)| pages),
        };
        let Some(pages) = pages else { return };
        let next = page.digests.layers.until;
        match pages {
            None if page.digests.layers.from == LayerId(0) => *pages = Some(page),
            Some(earlier) if earlier.digests.layers.until == Some(page.digests.layers.from) => {
                earlier.digests.layers.until = next;
                earlier.digests.blocks.extend(page.digests.blocks);
                earlier.bad.extend(page.bad);
            }
            // The chunk was deleted between two pages.
            None | Some(_) => return self.end_scrub(base, cx, ScrubOutcome::Busy),
        }
        let is_whole =
            |pages: &Option<VerifiedChunk>| pages.as_ref().is_some_and(|it| it.digests.layers.until.is_none());
        if let Some(from) = next {
            let tree = scrub.tree.clone();
            scrub.since = cx.now;
            match secondary {
                None => cx.emit(Effect::Verify { round, chunk, tree, from }),
                Some(it) => base.send(cx, it.member, Body::Verify { round: it.round, scrub: round, chunk, tree, from }),
            }
        } else if is_whole(&scrub.own) && others.iter().all(|(_, pages)| is_whole(pages)) {
            self.compare(base, cx);
        }
    }

    fn compare(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        let (Some(own), ScrubStage::Verifying(others)) = (&scrub.own, &scrub.stage) else { return };
        let is_behind = |theirs: &VerifiedChunk| scrub.had_writes && theirs.version != own.version;
        if scrub.touched || own.version.is_none() || others.iter().flat_map(|(_, theirs)| theirs).any(is_behind) {
            return self.end_scrub(base, cx, ScrubOutcome::Busy);
        }
        scrub.found.bad_on_primary = own.bad.len();
        scrub.found.is_compared = true;
        for (member, theirs) in others.iter().filter_map(|(member, theirs)| Some((*member, theirs.as_ref()?))) {
            scrub.bad.extend(theirs.bad.iter().map(|block| (member, *block)));
            scrub.found.is_compared &= theirs.has_all_digests();
            let differences = own.digests.differences(&theirs.digests, scrub.chunk.index);
            differences.iter().for_each(|at| scrub.found.differing_blocks.insert(at.block as u8));
            let mut layers: BTreeSet<LayerId> = differences.iter().map(|at| at.layer).collect();
            if theirs.version != own.version {
                // The copy of any layer carries the version.
                layers.insert(LayerId(0));
            }
            if !layers.is_empty() {
                scrub.differing.push(Differing { member, version: theirs.version, layers });
            }
        }
        planted!(RepairUnverified => scrub.bad = own.bad_blocks_blamed_on(others));
        // Replicas may seem to differ only because one merged snapshot layers under a newer tree than the scrub used.
        // That tree is always known to the primary (layer rule L11).
        if !scrub.differing.is_empty() && base.tree_of(scrub.chunk) != scrub.tree {
            return self.end_scrub(base, cx, ScrubOutcome::Busy);
        }
        scrub.found.bad_on_secondaries = scrub.bad.len();
        scrub.found.differing = scrub.differing.len();
        if !scrub.differing.is_empty() && !scrub.confirmed {
            return self.end_scrub(base, cx, ScrubOutcome::Suspect);
        }
        let chunk = scrub.chunk;
        let bad_here = !own.bad.is_empty();
        planted!(RepairUnverified => let bad_here = false);
        scrub.stage = ScrubStage::Repairing;
        self.release_writes(base, cx);
        if bad_here {
            self.repair(base, cx, chunk, Extent::CHUNK, Requester::Scrub);
        } else {
            self.resolve_or_supply(base, cx);
        }
    }

    /// Continues the scrub after the repair of the primary's blocks, successful or not.
    pub(super) fn scrub_repaired(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        let repairing = |scrub: &Scrub| scrub.chunk == chunk && matches!(scrub.stage, ScrubStage::Repairing);
        if self.scrub.as_ref().is_some_and(repairing) {
            self.resolve_or_supply(base, cx);
        }
    }

    fn resolve_or_supply(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &self.scrub else { return };
        let is_in_sync = |device: &DeviceId| {
            *device == base.own.device || self.secondaries.iter().any(|secondary| secondary.member.device == *device)
        };
        match scrub.keep.filter(is_in_sync) {
            Some(keep) if scrub.found.is_compared && !scrub.differing.is_empty() => self.resolve(base, cx, keep),
            Some(_) | None => self.supply_blocks(base, cx),
        }
    }

    /// Reads on the primary, once each, the blocks that the scrub found unreadable on a secondary.
    fn supply_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Some(scrub) = &mut self.scrub else { return };
        let left: BTreeSet<LayerBlock> = scrub.bad.iter().map(|(_, block)| *block).collect();
        if left.is_empty() {
            let outcome = ScrubOutcome::Checked(scrub.found);
            return self.end_scrub(base, cx, outcome);
        }
        let round = scrub.round;
        let chunk = scrub.chunk;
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
        let scrubbed = scrub.version();
        let ScrubStage::Supplying { left } = &mut scrub.stage else { return };
        let asked = |at: &LayerBlock| at.layer == of.layer && Extent::block(at.block) == extent;
        let Some(block) = left.iter().copied().find(asked) else { return };
        left.remove(&block);
        // A newer write may have replaced the bad block; if not, the next scrub finds it again.
        if let Some(data) = data.filter(|_| version == scrubbed) {
            for (member, _) in scrub.bad.iter().filter(|(_, bad)| *bad == block) {
                if let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == *member) {
                    let round = secondary.round;
                    let of = of.clone();
                    let data = Some(data.clone());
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
        // Client writes wait for a scrub that has locked the chunk.
        let timeout = if scrub.holds_writes { SECONDARY_TIMEOUT } else { SCRUB_TIMEOUT };
        if cx.now.since(scrub.since) > timeout {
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
        self.release_writes(base, cx);
        if let Some(scrub) = self.scrub.take() {
            if outcome == ScrubOutcome::Busy {
                self.note_busy(scrub.chunk);
            }
            cx.emit(Effect::Scrubbed { chunk: scrub.chunk, outcome });
        }
    }

    fn release_writes(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if let Some(scrub) = &mut self.scrub
            && std::mem::take(&mut scrub.holds_writes)
        {
            let chunk = scrub.chunk;
            self.unlock(base, cx, chunk, false);
        }
    }
}
