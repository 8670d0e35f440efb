//! Block repair at the primary (S13): unreadable blocks are fetched from a secondary.
//!
//! A repair locks the chunk and starts once it has no writes in flight. Every in-sync replica then has the primary's
//! version, and blocks of any other version are rejected. Blocks are fetched one by one, because two replicas may have
//! lost different blocks of a chunk. The request that needed them is then retried, whatever the result. A second
//! failure is permanent only if every in-sync replica reported that it lacks a block. Otherwise the client retries: an
//! unreachable replica may have the block until it replies or is removed, or another block has gone bad since the
//! repair.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use pflex_proto::ids::{ChunkId, LayerId, Member, Version};
use pflex_proto::tree::Tree;

use super::base::{Base, Cx};
use super::effect::Effect;
use super::event::ClientWrite;
use super::holds::Reason;
use super::limits::BACKUP_SILENT;
use super::message::Body;
use super::planted::Bug;
use super::primary::Primary;
use super::types::{Extent, LayerBlock, Living, Refusal, RequestId, Round, Time};

/// Chunks that are being repaired.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    chunks: BTreeMap<ChunkId, Repair>,
}

/// The requester of a repair.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    /// A client read. It stays in `Reads`, whose limit also bounds these.
    Read(RequestId),
    /// An unaligned write that needs its edge blocks and waits in the chunk lock.
    Merge,
    /// The scrub of the chunk.
    Scrub,
    /// The resync of a joiner, in this round.
    Joiner(Round),
}

/// Whether another replica can supply blocks that the primary cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Elsewhere {
    /// A secondary can be asked.
    Ask,
    /// Secondaries may have the blocks, but cannot be asked at the moment.
    Later,
    /// There is no other in-sync replica.
    Nowhere,
}

/// The result of a repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Repaired {
    /// No repair was attempted.
    No,
    /// Every unreadable block was repaired.
    Whole,
    /// A block is still missing, but a replica that did not reply may have it.
    InPart,
    /// No in-sync replica has one of the blocks.
    Lost,
}

impl Repaired {
    /// Returns the error for a read that fails after this repair result.
    pub(super) const fn refusal(self) -> Refusal {
        match self {
            Self::Lost => Refusal::Unreadable,
            Self::No | Self::Whole | Self::InPart => Refusal::Unrepaired,
        }
    }
}

#[derive(Debug)]
struct Repair {
    /// The block-aligned range to repair.
    extent: Extent,
    reads: Vec<RequestId>,
    joiner: Option<Round>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Waiting for the chunk lock and for in-flight writes to commit.
    Waiting,
    /// The local store is finding the unreadable blocks.
    Finding(Round, Option<Arc<Tree>>),
    Asking(Asking),
}

#[derive(Debug)]
struct Asking {
    version: Version,
    /// Blocks left to repair; the first is being fetched.
    blocks: VecDeque<LayerBlock>,
    /// The layer tree that all replicas use for these blocks.
    tree: Option<Arc<Tree>>,
    asked: Option<(Member, Time)>,
    /// Secondaries not yet asked for the first block.
    untried: Vec<Member>,
    /// Secondaries that may be asked. One that times out is removed.
    copies: Vec<Member>,
    /// A secondary was unreachable or did not reply.
    unheard: bool,
    /// The result for the blocks tried so far.
    repaired: Repaired,
}

impl Repairs {
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
    }

    fn asking(&mut self, chunk: ChunkId) -> Option<&mut Asking> {
        match &mut self.chunks.get_mut(&chunk)?.stage {
            Stage::Asking(asking) => Some(asking),
            Stage::Waiting | Stage::Finding(..) => None,
        }
    }

    /// Returns the chunks whose outstanding fetch matches `owes`, which gets the secondary and the request time.
    fn owed_by(&self, owes: impl Fn(Member, Time) -> bool) -> Vec<ChunkId> {
        let owed = |repair: &Repair| match &repair.stage {
            Stage::Asking(asking) => asking.asked.is_some_and(|(member, since)| owes(member, since)),
            Stage::Waiting | Stage::Finding(..) => false,
        };
        self.chunks.iter().filter(|(_, repair)| owed(repair)).map(|(chunk, _)| *chunk).collect()
    }
}

impl<D: Clone> Primary<D> {
    /// Returns whether a secondary can supply unreadable blocks.
    pub(super) fn elsewhere(&self, base: &Base<D>) -> Elsewhere {
        let is_there = self.backups.iter().any(|backup| base.is_connected(backup.member));
        match () {
            () if self.backups.is_empty() => Elsewhere::Nowhere,
            () if is_there && self.is_serving() && !base.failed => Elsewhere::Ask,
            () => Elsewhere::Later,
        }
    }

    /// Requests the repair of an unreadable extent. A running repair is not extended; the requester retries after it.
    pub(super) fn repair(
        &mut self,
        base: &mut Base<D>,
        cx: &mut Cx<'_, D>,
        chunk: ChunkId,
        extent: Extent,
        wanted: Wanted,
    ) {
        let extent = extent.whole_blocks();
        let fresh = Repair { extent, reads: Vec::new(), joiner: None, stage: Stage::Waiting };
        let repair = self.repairs.chunks.entry(chunk).or_insert(fresh);
        if matches!(repair.stage, Stage::Waiting) {
            repair.extent = repair.extent.joined(extent);
        }
        match wanted {
            Wanted::Read(request) => repair.reads.push(request),
            Wanted::Merge | Wanted::Scrub => {}
            Wanted::Joiner(round) => repair.joiner = Some(round),
        }
        self.start_repair(base, cx, chunk);
    }

    /// Relocks a newly unlocked chunk for a repair that is waiting or was running under the previous lock.
    pub(super) fn hold_for_repair(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        if self.repairs.chunks.contains_key(&chunk) && !base.planted.is(Bug::RepairFromOtherVersion) {
            self.holds.hold(chunk, Reason::Repairing(None));
            self.start_repair(base, cx, chunk);
        }
    }

    /// Starts the repairs that were waiting for writes to commit.
    pub(super) fn start_repairs(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        let waits = |repair: &Repair| matches!(repair.stage, Stage::Waiting);
        let waiting = self.repairs.chunks.iter().filter(|(_, repair)| waits(repair)).map(|(chunk, _)| *chunk);
        for chunk in waiting.collect::<Vec<_>>() {
            self.start_repair(base, cx, chunk);
        }
    }

    fn start_repair(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        let Some(repair) = self.repairs.chunks.get_mut(&chunk) else { return };
        if !matches!(repair.stage, Stage::Waiting) {
            return;
        }
        if !base.planted.is(Bug::RepairFromOtherVersion) {
            if !self.holds.is_held(chunk) {
                self.holds.hold(chunk, Reason::Repairing(None));
            }
            if !self.holds.stands_still(chunk) || self.flight.has(chunk) {
                return;
            }
        }
        let round = base.next_round();
        let tree = base.tree_of(chunk);
        repair.stage = Stage::Finding(round, tree.clone());
        cx.emit(Effect::FindUnreadable { round, chunk, tree, extent: repair.extent });
    }

    /// Starts fetching the unreadable blocks that the local store found.
    pub(super) fn on_found(
        &mut self,
        base: &mut Base<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        version: Option<Version>,
        blocks: Vec<LayerBlock>,
    ) {
        let Some(repair) = self.repairs.chunks.get_mut(&chunk) else { return };
        let tree = match &mut repair.stage {
            Stage::Finding(asked, tree) if *asked == round => tree.take(),
            Stage::Waiting | Stage::Finding(..) | Stage::Asking(_) => return,
        };
        // Without a version, no other replica can have matching content.
        let Some(version) = version else { return self.end_repair(base, cx, chunk, Repaired::Lost) };
        let copies: Vec<Member> = self.backups.iter().map(|backup| backup.member).collect();
        let untried = copies.clone();
        repair.stage = Stage::Asking(Asking {
            version,
            blocks: blocks.into(),
            tree,
            asked: None,
            untried,
            copies,
            unheard: false,
            repaired: Repaired::Whole,
        });
        self.ask_for_block(base, cx, chunk);
    }

    /// Asks the next secondary for the first remaining block, or ends the repair.
    fn ask_for_block(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        while let Some(asking) = self.repairs.asking(chunk) {
            asking.asked = None;
            let Some(block) = asking.blocks.front().copied() else {
                let repaired = asking.repaired;
                return self.end_repair(base, cx, chunk, repaired);
            };
            let (extent, of) = (Extent::block(block.block), Living { layer: block.layer, tree: asking.tree.clone() });
            let Some(member) = asking.untried.pop() else {
                asking.blocks.pop_front();
                asking.untried = asking.copies.clone();
                // If the tree has changed, a replica that merged since may have the block in another layer.
                if asking.unheard || base.tree_of(chunk) != asking.tree {
                    asking.repaired = Repaired::InPart;
                } else {
                    asking.repaired = Repaired::Lost;
                    cx.emit(Effect::Unreadable { chunk, extent });
                }
                continue;
            };
            let backup = self.backups.iter().find(|backup| backup.member == member);
            if let Some(backup) = backup.filter(|_| base.is_connected(member)) {
                asking.asked = Some((member, cx.now));
                return base.send(cx, member, Body::FetchBlocks { round: backup.round, chunk, of, extent });
            }
            asking.unheard = !base.planted.is(Bug::SilenceIsLoss);
        }
    }

    /// Handles a secondary's reply to `FetchBlocks`. The caller has checked the round.
    pub(super) fn on_blocks(
        &mut self,
        base: &mut Base<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        (chunk, layer, extent): (ChunkId, LayerId, Extent),
        version: Option<Version>,
        data: Option<D>,
    ) {
        let Some(asking) = self.repairs.asking(chunk) else { return };
        let asked = asking.asked.is_some_and(|(member, _)| base.same(member, from));
        let first = asking.blocks.front().map(|at| (at.layer, Extent::block(at.block)));
        if !asked || first != Some((layer, extent)) {
            return;
        }
        let equal = version == Some(asking.version) || base.planted.is(Bug::RepairFromOtherVersion);
        // The chunk is locked, and the secondary had its last write before this request. An older version is thus a
        // late reply to an earlier repair, which a write ended, and says nothing about the current content.
        if !equal && version.is_some_and(|version| version < asking.version) {
            return;
        }
        if let Some(data) = data.filter(|_| equal) {
            asking.blocks.pop_front();
            asking.untried = asking.copies.clone();
            let (version, of) = (asking.version, Living { layer, tree: asking.tree.clone() });
            let ticket = base.ticket();
            cx.emit(Effect::Repair { ticket, chunk, of, version, extent, data });
        }
        self.ask_for_block(base, cx, chunk);
    }

    /// Moves on from secondaries that timed out; they are not asked again in this repair.
    pub(super) fn repairs_on_tick(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        let now = cx.now;
        let late = self.repairs.owed_by(|_, since| now.since(since) > BACKUP_SILENT);
        self.ask_others(base, cx, late);
    }

    /// Moves on from a secondary whose connection broke.
    pub(super) fn repairs_without(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, member: Member) {
        let owed = self.repairs.owed_by(|asked, _| asked == member);
        self.ask_others(base, cx, owed);
    }

    fn ask_others(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunks: Vec<ChunkId>) {
        for chunk in chunks {
            if let Some(asking) = self.repairs.asking(chunk)
                && let Some((silent, _)) = asking.asked
            {
                asking.copies.retain(|copy| *copy != silent);
                asking.unheard = !base.planted.is(Bug::SilenceIsLoss);
            }
            self.ask_for_block(base, cx, chunk);
        }
    }

    /// Ends a repair and retries the requests that needed its blocks.
    fn end_repair(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, repaired: Repaired) {
        let Some(repair) = self.repairs.chunks.remove(&chunk) else { return };
        let what = repair.extent;
        let done = |wanted: Extent| if what.joined(wanted.whole_blocks()) == what { repaired } else { Repaired::No };
        for request in repair.reads {
            if let Some((chunk, view, extent)) = self.reads.again(request, done) {
                cx.emit(Effect::Read { request, chunk, view, extent });
            }
        }
        if let Some((join, round)) = self.join.as_mut().zip(repair.joiner) {
            join.compare_again(base, cx, round, chunk);
        }
        if let Some((write, data)) = self.holds.merge_again(chunk, done) {
            let ClientWrite { request, extent, head, .. } = write;
            cx.emit(Effect::Merge { request, chunk, view: head.view, extent, data });
        } else if self.holds.is_held_for_repair(chunk) {
            self.release(base, cx, chunk, false);
        }
        self.scrub_repaired(base, cx, chunk);
    }
}
