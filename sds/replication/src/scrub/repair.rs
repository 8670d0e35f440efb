//! Block repair at the primary (safety rule S13): unreadable blocks are fetched from a secondary.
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
use pflex_proto::layer_tree::Tree;

use crate::{
    effect::Effect,
    event::ClientWrite,
    limits::SECONDARY_TIMEOUT,
    message::Body,
    primary::{
        Primary,
        locks::{ChunkLocks, LockReason},
        window::WriteWindow,
    },
    state::{Cx, ReplicaState},
    types::{Extent, LayerBlock, LiveLayer, PgRejection, RequestId, Round, Time},
};

/// The chunks whose unreadable blocks the primary is repairing from its secondaries.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    chunks: BTreeMap<ChunkId, Repair>,
}

/// The operation that hit unreadable blocks and waits for their repair.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requester {
    /// A client read. It stays in `Reads` during the repair, so the limit on reads also bounds these waiters.
    Read(RequestId),
    /// The repair is for an unaligned write whose read-modify-write could not read its edge blocks.
    Merge,
    /// The repair is for a scrub that found unreadable blocks on the primary.
    Scrub,
    /// The repair is for a seal, which has ended and is tried again later.
    Seal,
    /// The repair is for this attempt to resync a replica, which could not read the primary's chunk.
    Joiner(Round),
}

/// Whether another replica can supply blocks that the primary cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairSource {
    /// A secondary can be asked for the unreadable blocks.
    Available,
    /// Secondaries may have the blocks that the primary cannot read, but cannot be asked at the moment.
    Unreachable,
    /// There is no other in-sync replica from which to repair the primary's unreadable blocks.
    Nowhere,
}

/// The result of repairing the primary's unreadable blocks from its secondaries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RepairResult {
    /// No repair of unreadable blocks was attempted.
    NotTried,
    /// Every unreadable block was repaired.
    Complete,
    /// A block is still unreadable after the repair, but a replica that did not reply may have it.
    Partial,
    /// The repair failed: no in-sync replica can read one of the blocks.
    Lost,
}

impl RepairResult {
    /// Returns the error for a client read whose blocks are still unreadable after a repair with this result.
    pub(crate) const fn refusal(self) -> PgRejection {
        match self {
            Self::Lost => PgRejection::Unreadable,
            Self::NotTried | Self::Complete | Self::Partial => PgRejection::Unrepaired,
        }
    }
}

#[derive(Debug)]
struct Repair {
    /// The block-aligned range of the chunk in which the primary repairs unreadable blocks.
    extent: Extent,
    reads: Vec<RequestId>,
    joiner: Option<Round>,
    stage: RepairStage,
}

#[derive(Debug)]
enum RepairStage {
    /// The repair of unreadable blocks waits for the chunk lock and for in-flight writes to commit.
    Waiting,
    /// The local store is finding the unreadable blocks.
    Finding(Round, Option<Arc<Tree>>),
    Fetching(BlockFetch),
}

#[derive(Debug)]
struct BlockFetch {
    version: Version,
    /// Blocks left to repair; the first is being fetched from a secondary.
    blocks: VecDeque<LayerBlock>,
    /// The snapshot layer tree by which all replicas locate the blocks under repair.
    tree: Option<Arc<Tree>>,
    pending: Option<(Member, Time)>,
    /// Secondaries not yet asked for the unreadable block that is being repaired.
    untried: Vec<Member>,
    /// Secondaries that may be asked for blocks. One that times out is removed from this list.
    candidates: Vec<Member>,
    /// A secondary was unreachable, or did not reply, when asked for a block to repair.
    had_no_reply: bool,
    /// The result of repairing the unreadable blocks that have been tried so far.
    repaired: RepairResult,
}

impl Repairs {
    pub(crate) fn clear(&mut self) {
        self.chunks.clear();
    }

    fn fetch_mut(&mut self, chunk: ChunkId) -> Option<&mut BlockFetch> {
        match &mut self.chunks.get_mut(&chunk)?.stage {
            RepairStage::Fetching(fetch) => Some(fetch),
            RepairStage::Waiting | RepairStage::Finding(..) => None,
        }
    }

    /// Returns the chunks whose unanswered block request matches `is_match`, which gets the secondary and the request
    /// time.
    fn pending_fetches(&self, is_match: impl Fn(Member, Time) -> bool) -> Vec<ChunkId> {
        let pending = |repair: &Repair| match &repair.stage {
            RepairStage::Fetching(fetch) => fetch.pending.is_some_and(|(member, since)| is_match(member, since)),
            RepairStage::Waiting | RepairStage::Finding(..) => false,
        };
        self.chunks.iter().filter(|(_, repair)| pending(repair)).map(|(chunk, _)| *chunk).collect()
    }
}

impl<D: Clone> Primary<D> {
    /// Returns whether a secondary can supply unreadable blocks.
    pub(crate) fn repair_source(&self, base: &ReplicaState<D>) -> RepairSource {
        let is_there = self.secondaries.iter().any(|secondary| base.is_connected(secondary.member));
        match () {
            () if self.secondaries.is_empty() => RepairSource::Nowhere,
            () if is_there && self.is_serving() && !base.failed => RepairSource::Available,
            () => RepairSource::Unreachable,
        }
    }

    /// Requests the repair of an unreadable extent. A running repair is not extended; the requester retries after it.
    pub(crate) fn repair(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        chunk: ChunkId,
        extent: Extent,
        wanted: Requester,
    ) {
        let extent = extent.whole_blocks();
        let fresh = Repair { extent, reads: Vec::new(), joiner: None, stage: RepairStage::Waiting };
        let repair = self.repairs.chunks.entry(chunk).or_insert(fresh);
        if matches!(repair.stage, RepairStage::Waiting) {
            repair.extent = repair.extent.span(extent);
        }
        match wanted {
            Requester::Read(request) => repair.reads.push(request),
            Requester::Merge | Requester::Scrub | Requester::Seal => {}
            Requester::Joiner(round) => repair.joiner = Some(round),
        }
        self.start_repair(base, cx, chunk);
    }

    /// Relocks a newly unlocked chunk for a repair that is waiting or was running under the previous lock.
    pub(crate) fn lock_for_repair(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        planted!(RepairFromOtherVersion => return);
        if self.repairs.chunks.contains_key(&chunk) {
            self.locks.lock(chunk, LockReason::Repairing(None));
            self.start_repair(base, cx, chunk);
        }
    }

    /// Starts the repairs of unreadable blocks that were waiting for their chunk's writes to commit.
    pub(crate) fn start_repairs(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let waits = |repair: &Repair| matches!(repair.stage, RepairStage::Waiting);
        let waiting = self.repairs.chunks.iter().filter(|(_, repair)| waits(repair)).map(|(chunk, _)| *chunk);
        for chunk in waiting.collect::<Vec<_>>() {
            self.start_repair(base, cx, chunk);
        }
    }

    /// Locks a chunk if it is free. Returns whether its version can no longer change.
    fn quiesce(locks: &mut ChunkLocks<D>, window: &WriteWindow<D>, chunk: ChunkId) -> bool {
        planted!(RepairFromOtherVersion => return true);
        if !locks.is_locked(chunk) {
            locks.lock(chunk, LockReason::Repairing(None));
        }
        locks.is_quiesced(chunk) && !window.has_write_to(chunk)
    }

    fn start_repair(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        let Some(repair) = self.repairs.chunks.get_mut(&chunk) else { return };
        if !matches!(repair.stage, RepairStage::Waiting) || !Self::quiesce(&mut self.locks, &self.window, chunk) {
            return;
        }
        let round = base.next_round();
        let tree = base.tree_of(chunk);
        repair.stage = RepairStage::Finding(round, tree.clone());
        cx.emit(Effect::FindUnreadable { round, chunk, tree, extent: repair.extent });
    }

    /// Starts fetching the unreadable blocks that the local store found.
    pub(crate) fn on_found(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        version: Option<Version>,
        blocks: Vec<LayerBlock>,
    ) {
        let Some(repair) = self.repairs.chunks.get_mut(&chunk) else { return };
        let tree = match &mut repair.stage {
            RepairStage::Finding(asked, tree) if *asked == round => tree.take(),
            RepairStage::Waiting | RepairStage::Finding(..) | RepairStage::Fetching(_) => return,
        };
        // If the chunk to repair has no version, no other replica can have matching content.
        let Some(version) = version else { return self.end_repair(base, cx, chunk, RepairResult::Lost) };
        let candidates: Vec<Member> = self.secondaries.iter().map(|secondary| secondary.member).collect();
        let untried = candidates.clone();
        repair.stage = RepairStage::Fetching(BlockFetch {
            version,
            blocks: blocks.into(),
            tree,
            pending: None,
            untried,
            candidates,
            had_no_reply: false,
            repaired: RepairResult::Complete,
        });
        self.fetch_block(base, cx, chunk);
    }

    /// Asks the next secondary for the first block that is still unreadable here, or ends the repair.
    fn fetch_block(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        while let Some(fetch) = self.repairs.fetch_mut(chunk) {
            fetch.pending = None;
            let Some(block) = fetch.blocks.front().copied() else {
                let repaired = fetch.repaired;
                return self.end_repair(base, cx, chunk, repaired);
            };
            let extent = Extent::block(block.block);
            let live_layer = LiveLayer { layer: block.layer, tree: fetch.tree.clone() };
            let Some(member) = fetch.untried.pop() else {
                fetch.blocks.pop_front();
                fetch.untried = fetch.candidates.clone();
                planted!(TimeoutIsLoss => fetch.had_no_reply = false);
                // If the tree has changed, a replica that merged since may have the block in another layer.
                if fetch.had_no_reply || base.tree_of(chunk) != fetch.tree {
                    fetch.repaired = RepairResult::Partial;
                } else {
                    fetch.repaired = RepairResult::Lost;
                    cx.emit(Effect::Unreadable { chunk, extent });
                }
                continue;
            };
            let secondary = self.secondaries.iter().find(|secondary| secondary.member == member);
            if let Some(secondary) = secondary.filter(|_| base.is_connected(member)) {
                fetch.pending = Some((member, cx.now));
                return base.send(cx, member, Body::FetchBlocks { round: secondary.round, chunk, live_layer, extent });
            }
            fetch.had_no_reply = true;
        }
    }

    /// Handles a secondary's reply with blocks for the primary's repair. The caller has checked that it is current.
    pub(crate) fn on_blocks(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        (chunk, layer, extent): (ChunkId, LayerId, Extent),
        version: Option<Version>,
        data: Option<D>,
    ) {
        let Some(fetch) = self.repairs.fetch_mut(chunk) else { return };
        let asked = fetch.pending.is_some_and(|(member, _)| base.is_same(member, from));
        let first = fetch.blocks.front().map(|at| (at.layer, Extent::block(at.block)));
        if !asked || first != Some((layer, extent)) {
            return;
        }
        let equal = version == Some(fetch.version);
        planted!(RepairFromOtherVersion => let equal = true);
        // The chunk is locked, and the secondary had its last write before this request. An older version is thus a
        // late reply to an earlier repair, which a write ended, and says nothing about the current content.
        if !equal && version.is_some_and(|version| version < fetch.version) {
            return;
        }
        if let Some(data) = data.filter(|_| equal) {
            fetch.blocks.pop_front();
            fetch.untried = fetch.candidates.clone();
            let version = fetch.version;
            let live_layer = LiveLayer { layer, tree: fetch.tree.clone() };
            let ticket = base.ticket();
            cx.emit(Effect::Repair { ticket, chunk, live_layer, version, extent, data });
        }
        self.fetch_block(base, cx, chunk);
    }

    /// Stops waiting for repair data from secondaries that timed out; they are not asked again in this repair.
    pub(crate) fn repairs_on_tick(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let late = self.repairs.pending_fetches(|asked, since| cx.is_overdue(asked, since, SECONDARY_TIMEOUT));
        self.fetch_from_others(base, cx, late);
    }

    /// Stops waiting for repair data from a secondary whose connection broke, and asks the next one.
    pub(crate) fn repairs_on_disconnect(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        let pending = self.repairs.pending_fetches(|asked, _| asked == member);
        self.fetch_from_others(base, cx, pending);
    }

    fn fetch_from_others(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunks: Vec<ChunkId>) {
        for chunk in chunks {
            if let Some(fetch) = self.repairs.fetch_mut(chunk)
                && let Some((unresponsive, _)) = fetch.pending
            {
                fetch.candidates.retain(|replica| *replica != unresponsive);
                fetch.had_no_reply = true;
            }
            self.fetch_block(base, cx, chunk);
        }
    }

    /// Ends the repair of a chunk's unreadable blocks and retries the requests that needed them.
    fn end_repair(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId, repaired: RepairResult) {
        let Some(repair) = self.repairs.chunks.remove(&chunk) else { return };
        let what = repair.extent;
        let done =
            |wanted: Extent| if what.span(wanted.whole_blocks()) == what { repaired } else { RepairResult::NotTried };
        for request in repair.reads {
            if let Some((chunk, view, extent)) = self.reads.retry(request, done) {
                cx.emit(Effect::Read { request, chunk, view, extent });
            }
        }
        if let Some((join, round)) = self.resync.as_mut().zip(repair.joiner) {
            if repaired == RepairResult::Lost {
                join.confirm_loss(round, chunk);
            }
            join.compare_again(base, cx, round, chunk);
        }
        if let Some((write, data)) = self.locks.resume_merge(chunk, done) {
            let ClientWrite { request, extent, head, .. } = write;
            cx.emit(Effect::Merge { request, chunk, view: head.view, extent, data });
        } else if self.locks.is_locked_for_repair(chunk) {
            self.unlock(base, cx, chunk, false);
        }
        self.scrub_repaired(base, cx, chunk);
    }
}
