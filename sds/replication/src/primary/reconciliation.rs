//! Reconciliation (safety rule S1): the primary makes all in-sync replicas equal before it serves a new epoch.
//!
//! Each secondary lists its chunks above its watermark, and the primary lists its own above the lowest watermark. Where
//! versions differ, the primary's chunk and its operation ids win. Each secondary then gets the primary's operation
//! table. A chunk in no list was last written at or below some watermark, so it is durable everywhere.
//!
//! The primary compares its own list page by page. It holds each secondary's whole list, which is short: a secondary's
//! watermark trails its writes by about a second.

use std::{collections::HashMap, sync::Arc};

use pflex_proto::ids::{ChunkId, LayerId, Member, Sequence, Version};
use pflex_proto::layer_tree::Tree;

use crate::{
    digests::{LayerSelection, may_have_merged},
    effect::Effect,
    layers::MAX_DIVERGENCE,
    limits::{MAX_DELTA_RUNS, RESTART_TIMEOUT, SECONDARY_TIMEOUT, SYNC_PARALLEL},
    message::Body,
    state::{Cx, ReplicaState},
    types::{BlockRun, ChunkDelta, ChunkEntry, ChunkRange, Round, Time, VersionPage},
};

/// A new primary's progress in making one secondary identical to itself.
#[derive(Debug)]
struct Peer<D> {
    member: Member,
    round: Round,
    stage: PeerStage,
    /// The highest write sequence number that the secondary has ever had.
    highest: Sequence,
    /// Since when the secondary's reply has been outstanding or the connection to it has been down.
    awaiting_since: Time,
    watermark: Sequence,
    versions: HashMap<ChunkId, Option<Version>>,
    to_fix: Vec<ChunkId>,
    fixing: HashMap<ChunkId, Comparison<D>>,
    /// The secondary differs in one chunk by more than fits into one message and one journal record (layer rule L9).
    has_diverged: bool,
}

/// The comparison of one chunk stack. Its pages make one delta, which the secondary applies atomically.
#[derive(Debug)]
struct Comparison<D> {
    /// Otherwise the local store must act next.
    awaits_peer: bool,
    tree: Option<Arc<Tree>>,
    /// The layer at which the current page begins.
    from: LayerId,
    /// What differs in the earlier pages.
    runs: Vec<BlockRun<D>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerStage {
    Unreached,
    Collecting,
    Collected,
    Fixing,
    Opening,
    Opened,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OwnListing {
    Waiting,
    Listing { round: Round, above: Sequence },
    Listed,
}

/// A primary's state while it makes the in-sync replicas identical at the start of an epoch.
#[derive(Debug)]
pub(crate) struct Reconcile<D> {
    peers: Vec<Peer<D>>,
    own: OwnListing,
}

impl<D: Clone> Reconcile<D> {
    /// Starts making the secondaries `others` identical to the primary, at the start of an epoch.
    pub(crate) fn start(base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, others: &[Member]) -> Self {
        let peers = others.iter().map(|member| Peer::new(*member, cx.now)).collect();
        let mut reconcile = Self { peers, own: OwnListing::Waiting };
        reconcile.restart(base, cx);
        reconcile
    }

    /// Starts over with all secondaries: what one reported before its connection broke may be stale.
    fn restart(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.own = OwnListing::Waiting;
        for peer in &mut self.peers {
            *peer = Peer::new(peer.member, cx.now);
            peer.collect(base, cx);
        }
        self.list_own(base, cx);
    }

    pub(crate) fn on_connected(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        if self.peers.iter().any(|peer| peer.member == member) {
            self.restart(base, cx);
        }
    }

    pub(crate) fn on_disconnected(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        if self.peers.iter().any(|peer| peer.member == member) {
            self.restart(base, cx);
        }
    }

    /// Returns a secondary that has timed out. A newly restarted primary waits longer and lets the MDM remove them:
    /// they may know that its files are stale (safety rule S26), and hosts do not boot simultaneously after a power
    /// loss.
    pub(crate) fn timed_out(&self, base: &ReplicaState<D>, cx: &Cx<'_, D>) -> Option<Member> {
        let timeout = if base.caught_up { SECONDARY_TIMEOUT } else { RESTART_TIMEOUT };
        let is_awaited = |peer: &&Peer<D>| match peer.stage {
            PeerStage::Unreached | PeerStage::Collecting | PeerStage::Opening => true,
            // A slow local store must not count as a peer timeout.
            PeerStage::Fixing => peer.fixing.values().any(|comparison| comparison.awaits_peer),
            PeerStage::Collected | PeerStage::Opened => false,
        };
        let late = |peer: &&Peer<D>| cx.is_overdue(peer.member, peer.awaiting_since, timeout);
        self.peers.iter().filter(is_awaited).find(late).map(|peer| peer.member)
    }

    /// Returns whether all secondaries have sent their lists of chunk versions and the comparison has not begun.
    fn is_collected(&self) -> bool {
        self.own == OwnListing::Waiting && self.peers.iter().all(|peer| peer.stage == PeerStage::Collected)
    }

    /// Returns a replica whose highest sequence is below some replica's watermark, so that it lacks committed writes
    /// (safety rule S26). It restarted from older files and must not be compared with.
    pub(crate) fn lost_writes(&self, base: &ReplicaState<D>) -> Option<Member> {
        planted!(TrustOldFiles => return None);
        if !self.is_collected() {
            return None;
        }
        let committed = self.peers.iter().map(|peer| peer.watermark).fold(base.committed, Sequence::max);
        // Use the highest sequence in the local store (`floor`): `last` may include sequences learned from peers.
        let own = std::iter::once((base.own, base.floor));
        let mut had = own.chain(self.peers.iter().map(|peer| (peer.member, peer.highest)));
        had.find(|(_, highest)| *highest < committed).map(|(member, _)| member)
    }

    /// Returns a secondary with a higher sequence than this newly restarted primary (safety rule S26). Any in-sync
    /// replica may be primary, and one with stale files has fewer writes, even if no replica knows yet that the missing
    /// ones committed.
    pub(crate) fn peer_with_newer_writes(&self, base: &ReplicaState<D>) -> Option<Member> {
        planted!(TrustOldFiles => return None);
        if !self.is_collected() || base.caught_up {
            return None;
        }
        let newest = self.peers.iter().max_by_key(|peer| peer.highest)?;
        (newest.highest > base.highest()).then_some(newest.member)
    }

    /// Returns a secondary with a chunk stack that one atomic step cannot fix. L9 prevents this unless all replicas of
    /// a writeback pool lost their memory. The secondary is then removed and resynced in several steps (safety rule
    /// S10).
    pub(crate) fn diverged(&self) -> Option<Member> {
        self.peers.iter().find(|peer| peer.has_diverged).map(|peer| peer.member)
    }

    /// Returns each secondary with the id of its reconciliation attempt, once reconciliation is complete.
    pub(crate) fn opened(&self) -> Option<Vec<(Member, Round)>> {
        let all = self.own == OwnListing::Listed && self.peers.iter().all(|peer| peer.stage == PeerStage::Opened);
        all.then(|| self.peers.iter().map(|peer| (peer.member, peer.round)).collect())
    }

    /// Returns the secondary for which this reconciliation has asked the store for that delta.
    #[cfg(test)]
    pub(crate) fn awaiting_delta(&self, round: Round, chunk: ChunkId) -> Option<Member> {
        self.peers.iter().find(|peer| peer.round == round && peer.fixing.contains_key(&chunk)).map(|peer| peer.member)
    }

    /// Returns the number of chunks that the new primary has yet to compare with its secondaries.
    pub(crate) fn remaining(&self) -> usize {
        self.peers.iter().map(|peer| peer.to_fix.len() + peer.fixing.len()).sum()
    }

    pub(crate) fn on_message(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, from: Member, body: &Body<D>) {
        let Some(peer) = self.peers.iter_mut().find(|peer| base.is_same(peer.member, from)) else { return };
        match body {
            Body::VersionList { round, highest, watermark, entries, more }
                if *round == peer.round && peer.stage == PeerStage::Collecting =>
            {
                peer.awaiting_since = cx.now;
                peer.highest = *highest;
                peer.watermark = *watermark;
                peer.versions.extend(entries.iter().map(|entry| (entry.chunk, entry.version)));
                if !more {
                    peer.stage = PeerStage::Collected;
                    self.list_own(base, cx);
                }
            }
            Body::Digests { round, chunk, digests } if *round == peer.round => {
                if let Some(comparison) = peer.fixing.get_mut(chunk)
                    && let Some(theirs) = digests.clone().answering(&LayerSelection::starting_at(comparison.from))
                {
                    peer.awaiting_since = cx.now;
                    comparison.awaits_peer = false;
                    cx.emit(Effect::ReadDelta { round: *round, chunk: *chunk, theirs });
                }
            }
            Body::Fixed { round, chunk } if *round == peer.round && peer.fixing.remove(chunk).is_some() => {
                peer.awaiting_since = cx.now;
                peer.fix_next(base, cx);
            }
            Body::Opened { round } if *round == peer.round && peer.stage == PeerStage::Opening => {
                peer.stage = PeerStage::Opened;
            }
            _ => {}
        }
    }

    /// Lists the primary's chunks once all watermarks are known and all its writes are durable: an operation whose
    /// write could still fail here must not enter another replica's table (safety rule S7).
    pub(crate) fn list_own(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let durable = base.durable >= base.issued;
        if self.is_collected()
            && durable
            && self.lost_writes(base).is_none()
            && self.peer_with_newer_writes(base).is_none()
        {
            // No later write may reuse a sequence that any replica has seen or considers committed.
            base.last = self.peers.iter().map(|peer| peer.highest.max(peer.watermark)).fold(base.last, Sequence::max);
            let above = self.peers.iter().map(|peer| peer.watermark).fold(base.committed, Sequence::min);
            let round = base.next_round();
            self.own = OwnListing::Listing { round, above };
            cx.emit(Effect::ListVersions { round, above: Some(above), range: ChunkRange::ALL });
        }
    }

    /// Compares a page of the primary's list with each secondary's. Returns `false` if a local chunk is unsynced, so
    /// that this replica must not be primary. Only a forced promotion leads to that, and it accepts the chunk as it is.
    pub(crate) fn on_listed(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        round: Round,
        page: &VersionPage,
    ) -> bool {
        let above = match self.own {
            OwnListing::Listing { round: own, above } if own == round => above,
            OwnListing::Waiting | OwnListing::Listing { .. } | OwnListing::Listed => return true,
        };
        // A damaged chunk may have lost its version too. It is never read, so it does not keep the others from serving.
        let is_unsynced = |entry: &&ChunkEntry| entry.version.is_none() && !base.damaged.contains(&entry.chunk);
        let unsynced: Vec<_> = page.entries.iter().filter(is_unsynced).collect();
        if !unsynced.is_empty() {
            if !base.config.as_ref().is_some_and(|config| config.forced) {
                return false;
            }
            // After a forced promotion, accept each partly resynced chunk as it is, under a fresh version (safety rule
            // S12).
            for entry in unsynced {
                base.last = base.last.next();
                let version = Some(Version { epoch: base.epoch(), sequence: base.last });
                let ticket = base.ticket();
                cx.emit(Effect::SetVersion { ticket, chunk: entry.chunk, version });
            }
        }
        self.peers.iter_mut().for_each(|peer| peer.compare(&page.entries));
        if let Some(range) = page.rest() {
            cx.emit(Effect::ListVersions { round, above: Some(above), range });
            return true;
        }
        self.own = OwnListing::Listed;
        for peer in &mut self.peers {
            peer.end_comparison();
            planted!(SkipReconcile => peer.to_fix.clear());
            peer.stage = PeerStage::Fixing;
            peer.awaiting_since = cx.now;
            peer.fix_next(base, cx);
        }
        true
    }

    pub(crate) fn on_delta(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        mut delta: ChunkDelta<D>,
        next: Option<LayerId>,
    ) {
        let Some(peer) = self.peers.iter_mut().find(|peer| peer.round == round) else { return };
        let Some(comparison) = peer.fixing.get_mut(&chunk) else { return };
        comparison.runs.append(&mut delta.runs);
        // The pages must all describe the primary's layers as they were at one moment.
        if comparison.from != LayerId(0) && may_have_merged(comparison.tree.as_ref(), base.tree_of(chunk).as_ref()) {
            peer.awaiting_since = cx.now;
            return peer.begin_comparison(base, cx, chunk);
        }
        let data = comparison.runs.iter().filter(|run| run.content.data().is_some());
        if data.map(|run| u32::from(run.blocks)).sum::<u32>() > MAX_DIVERGENCE || comparison.runs.len() > MAX_DELTA_RUNS
        {
            peer.has_diverged = true;
            return;
        }
        comparison.awaits_peer = true;
        peer.awaiting_since = cx.now;
        let request = match next {
            Some(next) => {
                comparison.from = next;
                let layers = LayerSelection::starting_at(next);
                Body::DigestsRequest { round, chunk, tree: comparison.tree.clone(), layers }
            }
            None => {
                delta.runs = std::mem::take(&mut comparison.runs);
                Body::Fix { round, chunk, delta, operations: base.operations.entries_for(chunk) }
            }
        };
        base.send(cx, peer.member, request);
    }
}

impl<D: Clone> Peer<D> {
    fn new(member: Member, now: Time) -> Self {
        Self {
            member,
            round: Round(0),
            stage: PeerStage::Unreached,
            highest: Sequence(0),
            awaiting_since: now,
            watermark: Sequence(0),
            versions: HashMap::new(),
            to_fix: Vec::new(),
            fixing: HashMap::new(),
            has_diverged: false,
        }
    }

    fn collect(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if base.is_connected(self.member) {
            self.round = base.next_round();
            self.stage = PeerStage::Collecting;
            base.send(cx, self.member, Body::Collect { round: self.round });
        }
    }

    /// Queues those of the primary's chunks that differ, if the peer listed them or they are above its watermark.
    fn compare(&mut self, own: &[ChunkEntry]) {
        for entry in own {
            let differs = match self.versions.remove(&entry.chunk) {
                Some(theirs) => theirs.is_none() || theirs != entry.version,
                None => entry.version.is_some_and(|version| version.sequence > self.watermark),
            };
            if differs {
                self.to_fix.push(entry.chunk);
            }
        }
    }

    /// Queues the chunks that only the peer listed: they are absent or older on the primary, so the versions differ.
    fn end_comparison(&mut self) {
        self.to_fix.extend(std::mem::take(&mut self.versions).into_keys());
        // Hash map order must not affect behaviour, or simulations would not be deterministic.
        self.to_fix.sort_unstable();
    }

    fn begin_comparison(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, chunk: ChunkId) {
        let tree = base.tree_of(chunk);
        let comparison = Comparison { awaits_peer: true, tree: tree.clone(), from: LayerId(0), runs: Vec::new() };
        self.fixing.insert(chunk, comparison);
        let layers = LayerSelection::ALL;
        base.send(cx, self.member, Body::DigestsRequest { round: self.round, chunk, tree, layers });
    }

    fn fix_next(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        while self.fixing.len() < SYNC_PARALLEL
            && let Some(chunk) = self.to_fix.pop()
        {
            self.begin_comparison(base, cx, chunk);
        }
        if self.fixing.is_empty() && self.stage == PeerStage::Fixing {
            self.stage = PeerStage::Opening;
            let operations = base.operations.snapshot();
            base.send(cx, self.member, Body::Open { round: self.round, last: base.last, operations });
        }
    }
}
