//! The primary's side of a resync (safety rules S10, S3).
//!
//! `comparison` finds the chunks that differ, a page at a time and only slightly ahead of the copying, so a resync
//! needs the same memory for a PG of any size. Chunks pass, a few at a time, through *not compared* and *needs sync*
//! (writes are not forwarded), *syncing* (writes wait) and *synced* (writes are forwarded, and the joiner must
//! acknowledge them). A chunk absent on both sides is synced. When no chunk is left and the joiner has made everything
//! durable, the primary proposes to add it.
//!
//! A chunk stack with layers is pre-copied without a lock, in individually acknowledged parts. It is then locked to
//! compare the layers that were written meanwhile, and the version is set last.
//!
//! Each chunk needs a permit from the driver, which throttles resync (the SDS's `ResyncThrottle`). The permit is
//! obtained before the chunk is locked, so a write never waits for a permit.
//!
//! A chunk that the primary cannot read, or that the joiner has no space for, is deferred. Other chunks continue, its
//! writes are not forwarded, and the joiner is not proposed until it is synced. If too many are deferred, the attempt
//! stops tracking them, and so can neither forward writes nor complete. It still copies or deletes the other chunks,
//! which may free the joiner's space, and then starts over. `losses` ends the wait for a few blocks that stay unreadable.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use pflex_proto::ids::{ChunkId, LayerId, Member, Sequence};

use super::{
    chunk_copy::{ChunkCopy, WaitingFor},
    comparison::ListComparison,
    losses::Losses,
};
use crate::{
    backoff::Backoff,
    digests::may_have_merged,
    effect::Effect,
    limits::{JOINER_TIMEOUT, SYNC_PARALLEL},
    message::Body,
    primary::{
        locks::{ChunkLocks, LockReason},
        stream::WriteStream,
    },
    state::{Cx, ReplicaState},
    types::{ChunkDelta, EffectTicket, ResyncStall, Round, Time, VersionPage},
};

/// Whether a client write must be forwarded to the replica under resync (the joiner).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Forward {
    /// The write is not forwarded to the resyncing replica: its chunk will be copied later, with the write.
    No,
    /// The resyncing replica already has the chunk, so the write must be forwarded to it.
    Yes,
}

#[derive(Debug)]
enum ResyncStage {
    /// The differing chunks are being found and copied to the replica under resync.
    Syncing { needs: BTreeSet<ChunkId>, syncing: HashMap<ChunkId, ChunkCopy>, deferred: BTreeMap<ChunkId, ResyncStall> },
    /// All chunks are copied, and their writes must become durable locally: an operation whose write could still fail
    /// here must not enter the joiner's table (safety rule S7).
    Settling { through: EffectTicket },
    /// All chunks are copied, and the replica under resync is making them durable.
    Ending,
    /// The resynced replica has everything durable and can be added to the in-sync set.
    Ready,
}

/// The chunks that a resync attempt could not copy and does not track.
#[derive(Clone, Copy, Debug)]
struct Skipped {
    chunks: usize,
    stall: ResyncStall,
}

/// Whether a resync needs a permit from the rebuild throttle (`Event::SyncPermit`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ResyncDemand {
    /// The number of chunks that this PG's primary is copying to a replica under resync.
    pub syncing: usize,
    /// The resync could copy another chunk if the rebuild throttle gave it a permit.
    pub wants_permit: bool,
    /// The PG's number of in-sync replicas. Those with the fewest get their permits first.
    pub in_sync: usize,
}

/// The primary's state for the resync of one out-of-sync replica (the joiner).
#[derive(Debug)]
pub(crate) struct Resync {
    pub(crate) stream: WriteStream,
    stage: ResyncStage,
    comparison: ListComparison,
    skipped: Option<Skipped>,
    has_copied: bool,
    /// Since when the primary has awaited a resyncing replica's reply about a chunk or to `JoinEnd`.
    awaiting_since: Option<Time>,
    /// When to retry the chunks that could not be copied (unreadable here, or no space on the target).
    retry_at: Option<Time>,
    backoff: Backoff,
    /// Chunks that the joiner has rejected for lack of space. Its next rejection defers these too.
    too_large: BTreeSet<ChunkId>,
    /// Chunks that the primary could not read for the resync and has already tried to repair.
    repaired: BTreeSet<ChunkId>,
    losses: Losses,
    /// Chunks that the resync has copied once without locking them, each with the layers written since it began.
    precopied: BTreeMap<ChunkId, BTreeSet<LayerId>>,
    /// The number of further chunks that the rebuild throttle allows to be copied.
    permits: usize,
}

impl Resync {
    pub(crate) fn start<D: Clone>(base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) -> Self {
        let round = base.next_round();
        base.send(cx, member, Body::JoinStart { round });
        let stream = WriteStream::new(member, round, Sequence(0));
        Self {
            stream,
            stage: ResyncStage::Syncing { needs: BTreeSet::new(), syncing: HashMap::new(), deferred: BTreeMap::new() },
            comparison: ListComparison::new(cx.now),
            skipped: None,
            has_copied: false,
            awaiting_since: None,
            retry_at: None,
            backoff: Backoff::default(),
            too_large: BTreeSet::new(),
            repaired: BTreeSet::new(),
            losses: Losses::default(),
            precopied: BTreeMap::new(),
            permits: 0,
        }
    }

    pub(crate) fn demand(&self, in_sync: usize) -> ResyncDemand {
        let ResyncStage::Syncing { needs, syncing, .. } = &self.stage else { return ResyncDemand::default() };
        let wants_permit = self.permits == 0 && syncing.len() < SYNC_PARALLEL && !needs.is_empty();
        if syncing.is_empty() && !wants_permit {
            return ResyncDemand::default();
        }
        ResyncDemand { syncing: syncing.len(), wants_permit, in_sync }
    }

    /// Lets the resync copy one more chunk, on a permit from the rebuild throttle.
    pub(crate) fn permit<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
    ) {
        self.permits = (self.permits + 1).min(SYNC_PARALLEL);
        self.sync_next(base, cx, locks);
    }

    pub(crate) fn member(&self) -> Member {
        self.stream.member
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.stage, ResyncStage::Ready)
    }

    /// Returns whether the replica under resync has failed to reply in time.
    pub(crate) fn has_timed_out<D>(&self, cx: &Cx<'_, D>) -> bool {
        let late = |since: Option<Time>| since.is_some_and(|since| cx.is_overdue(self.member(), since, JOINER_TIMEOUT));
        late(self.awaiting_since)
            || late(self.stream.awaiting_since())
            || self.comparison.has_timed_out(cx, self.member())
    }

    /// Returns whether this attempt has copied any chunk.
    pub(crate) fn has_copied(&self) -> bool {
        self.has_copied
    }

    /// Returns why the attempt cannot complete, once it has tried every chunk.
    pub(crate) fn must_start_over(&self) -> Option<ResyncStall> {
        let ResyncStage::Syncing { needs, syncing, .. } = &self.stage else { return None };
        let has_tried_all = self.comparison.is_complete() && needs.is_empty() && syncing.is_empty();
        self.skipped.filter(|_| has_tried_all).map(|skipped| skipped.stall)
    }

    /// Returns the chunks that will be copied next.
    pub(crate) fn upcoming(&self) -> impl Iterator<Item = ChunkId> {
        let needs = if let ResyncStage::Syncing { needs, .. } = &self.stage { Some(needs) } else { None };
        needs.into_iter().flatten().copied().take(SYNC_PARALLEL)
    }

    /// Estimates the number of chunks that the resync has yet to copy; `None` until it has compared a page.
    pub(crate) fn remaining(&self) -> Option<usize> {
        match &self.stage {
            ResyncStage::Syncing { needs, syncing, deferred } => {
                let skipped = self.skipped.map_or(0, |skipped| skipped.chunks);
                Some(self.comparison.remaining()? + needs.len() + syncing.len() + deferred.len() + skipped)
            }
            ResyncStage::Settling { .. } | ResyncStage::Ending | ResyncStage::Ready => Some(0),
        }
    }

    /// Returns why the resync is stalled.
    pub(crate) fn stall_reason(&self) -> Option<ResyncStall> {
        match &self.stage {
            ResyncStage::Syncing { deferred, .. } => deferred.values().next().copied(),
            ResyncStage::Settling { .. } | ResyncStage::Ending | ResyncStage::Ready => None,
        }
    }

    /// Decides whether to forward a write that is about to be ordered. Writes to a chunk that is being copied wait in
    /// `ChunkLocks` and do not get here, except during pre-copy.
    pub(crate) fn forward(&mut self, chunk: ChunkId, layer: LayerId) -> Forward {
        self.note_written(chunk, layer);
        if !self.comparison.on_write(chunk) || self.skipped.is_some() {
            return Forward::No;
        }
        match &self.stage {
            ResyncStage::Syncing { needs, deferred, .. } if needs.contains(&chunk) || deferred.contains_key(&chunk) => {
                Forward::No
            }
            ResyncStage::Syncing { syncing, .. } if syncing.get(&chunk).is_some_and(|copying| copying.precopy) => {
                Forward::No
            }
            ResyncStage::Syncing { .. } | ResyncStage::Settling { .. } | ResyncStage::Ending | ResyncStage::Ready => {
                Forward::Yes
            }
        }
    }

    /// Remembers a layer that the locked pass over a pre-copied chunk stack must compare again.
    fn note_written(&mut self, chunk: ChunkId, layer: LayerId) {
        planted!(ForgetWritesDuringPrecopy => return);
        let ResyncStage::Syncing { syncing, .. } = &mut self.stage else { return };
        let written = syncing.get_mut(&chunk).map(|copying| &mut copying.written);
        if let Some(written) = written.or(self.precopied.get_mut(&chunk)) {
            written.insert(layer);
        }
    }

    /// Handles a message from the replica under resync. Returns a chunk to unlock, if any.
    pub(crate) fn on_message<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
        body: &Body<D>,
    ) -> Option<ChunkId> {
        let round = self.stream.round;
        match (body, &mut self.stage) {
            (Body::VersionPage { round: of, watermark, range, entries }, _) if *of == round => {
                self.comparison.on_joiner_page(base, cx, *watermark, *range, entries);
            }
            (Body::Digests { round: of, chunk, digests }, ResyncStage::Syncing { syncing, .. })
                if *of == round && syncing.contains_key(chunk) =>
            {
                // A full joiner would reject a chunk that it lacks, so do not read and send the rest of the PG.
                if let Some(Skipped { stall: stall @ ResyncStall::NoSpace { .. }, .. }) = self.skipped
                    && digests.is_empty()
                {
                    return self.defer_chunk(base, cx, locks, *chunk, stall).then_some(*chunk);
                }
                let theirs = syncing.get_mut(chunk)?.on_digests(digests.clone())?;
                self.awaiting_since = awaits_joiner(syncing).then_some(cx.now);
                cx.emit(Effect::ReadDelta { round, chunk: *chunk, theirs });
            }
            (Body::ChunkSynced { round: of, chunk }, ResyncStage::Syncing { needs, syncing, .. })
                if *of == round && syncing.contains_key(chunk) =>
            {
                if !syncing[chunk].has_sent_all {
                    self.awaiting_since = Some(cx.now);
                    self.compare_again(base, cx, round, *chunk);
                    return None;
                }
                let ChunkCopy { precopy, written, .. } = syncing.remove(chunk)?;
                if precopy {
                    needs.insert(*chunk);
                    self.precopied.insert(*chunk, written);
                    // The final copy of this chunk, under its lock, reuses the throttle permit of the pre-copy.
                    self.permits += 1;
                }
                self.has_copied = true;
                self.repaired.remove(chunk);
                if !precopy {
                    self.too_large.remove(chunk);
                }
                self.awaiting_since = awaits_joiner(syncing).then_some(cx.now);
                self.sync_next(base, cx, locks);
                return (!precopy).then_some(*chunk);
            }
            (Body::ChunkRefused { round: of, chunk }, ResyncStage::Syncing { needs, deferred, .. }) if *of == round => {
                let stall = ResyncStall::NoSpace { device: self.stream.member.device };
                // The replica under resync is out of space, so also defer the chunks that it rejected before.
                for other in self.too_large.iter().filter(|other| needs.remove(*other)) {
                    deferred.insert(*other, stall);
                }
                if self.too_large.len() < base.resync_backlog {
                    self.too_large.insert(*chunk);
                }
                return self.defer_chunk(base, cx, locks, *chunk, stall).then_some(*chunk);
            }
            (Body::JoinReady { round: of }, ResyncStage::Ending) if *of == round => {
                self.awaiting_since = None;
                self.stage = ResyncStage::Ready;
            }
            (Body::WriteAck { round: of, through }, _) if *of == round => {
                self.stream.acknowledge(cx.now, *through);
            }
            (Body::Durable { round: of, through }, _) if *of == round => {
                self.stream.made_durable(cx.now, *through);
            }
            _ => {}
        }
        None
    }

    pub(crate) fn on_listed<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
        round: Round,
        page: &VersionPage,
    ) {
        let ResyncStage::Syncing { needs, .. } = &mut self.stage else { return };
        let Some(differing) = self.comparison.on_own_page(round, page) else { return };
        needs.extend(differing);
        self.sync_next(base, cx, locks);
    }

    /// Starts copying as many chunks as the limits allow, and begins to finish the resync when none is left. Locked
    /// chunks are skipped; `Primary` calls again when their lock is released.
    pub(crate) fn sync_next<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
    ) {
        let ResyncStage::Syncing { needs, syncing, deferred } = &mut self.stage else { return };
        let member = self.stream.member;
        let round = self.stream.round;
        while self.permits > 0
            && syncing.len() < SYNC_PARALLEL
            && let Some(chunk) = needs.iter().copied().find(|chunk| !locks.is_locked(*chunk))
        {
            self.permits -= 1;
            needs.remove(&chunk);
            let tree = base.tree_of(chunk);
            let mut copying = ChunkCopy::new(tree.is_some(), self.precopied.remove(&chunk));
            if !copying.precopy {
                locks.lock(chunk, LockReason::Syncing);
            }
            self.awaiting_since.get_or_insert(cx.now);
            base.send(cx, member, copying.request(round, chunk, tree));
            syncing.insert(chunk, copying);
        }
        if needs.len() < base.resync_backlog {
            self.comparison.advance(base, cx, member, round);
        }
        let is_all_tracked = self.comparison.is_complete() && self.skipped.is_none();
        if is_all_tracked && needs.is_empty() && syncing.is_empty() && deferred.is_empty() {
            self.awaiting_since = None;
            self.stage = ResyncStage::Settling { through: base.issued };
            self.on_durable(base, cx);
        }
    }

    /// Postpones a chunk that the resync cannot copy now. Returns `true` if the caller must unlock it.
    fn defer_chunk<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
        chunk: ChunkId,
        stall: ResyncStall,
    ) -> bool {
        let ResyncStage::Syncing { syncing, deferred, .. } = &mut self.stage else { return false };
        let Some(ChunkCopy { precopy, .. }) = syncing.remove(&chunk) else { return false };
        if let Some(skipped) = &mut self.skipped {
            skipped.chunks += 1;
            if matches!(stall, ResyncStall::NoSpace { .. }) {
                skipped.stall = stall;
            }
        } else if deferred.len() < base.resync_backlog {
            deferred.insert(chunk, stall);
        } else {
            self.skipped = Some(Skipped { chunks: 1, stall });
            planted!(ForgetSkippedChunks => self.skipped = None);
        }
        self.repaired.remove(&chunk);
        self.awaiting_since = awaits_joiner(syncing).then_some(cx.now);
        if self.retry_at.is_none() {
            self.retry_at = Some(cx.now.plus(self.backoff.next_delay(base.jitter)));
        }
        self.sync_next(base, cx, locks);
        !precopy
    }

    /// Defers a chunk that the primary cannot read. Returns `true` if the caller must unlock it.
    pub(crate) fn defer_unreadable<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
        round: Round,
        chunk: ChunkId,
    ) -> bool {
        round == self.stream.round && self.defer_chunk(base, cx, locks, chunk, ResyncStall::Unreadable { chunk })
    }

    /// Returns whether to repair an unreadable chunk before deferring it: once per copy attempt.
    pub(crate) fn may_repair(&mut self, round: Round, chunk: ChunkId) -> bool {
        let ResyncStage::Syncing { syncing, .. } = &self.stage else { return false };
        round == self.stream.round && syncing.contains_key(&chunk) && self.repaired.insert(chunk)
    }

    /// Records that no in-sync replica can read a block of a chunk that is being copied.
    pub(crate) fn confirm_loss(&mut self, round: Round, chunk: ChunkId) {
        if round == self.stream.round {
            self.losses.confirm(chunk);
        }
    }

    /// Returns whether the joiner may get a delta that has lost `blocks`.
    pub(crate) fn admits_loss(&mut self, round: Round, chunk: ChunkId, blocks: u32) -> bool {
        round == self.stream.round && self.losses.admit(chunk, blocks)
    }

    /// Asks the resyncing replica for a chunk's digests again, to copy its next part or after a local repair.
    pub(crate) fn compare_again<D: Clone>(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        round: Round,
        chunk: ChunkId,
    ) {
        let ResyncStage::Syncing { syncing, .. } = &mut self.stage else { return };
        if round == self.stream.round
            && let Some(copying) = syncing.get_mut(&chunk)
        {
            self.awaiting_since.get_or_insert(cx.now);
            base.send(cx, self.stream.member, copying.request(round, chunk, base.tree_of(chunk)));
        }
    }

    /// Retries the chunks that the resync could not copy, once their backoff has elapsed.
    pub(crate) fn on_tick<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        locks: &mut ChunkLocks<D>,
    ) {
        let ResyncStage::Syncing { needs, deferred, .. } = &mut self.stage else { return };
        if self.skipped.is_none() && self.retry_at.is_some_and(|at| cx.now >= at) {
            self.retry_at = None;
            needs.extend(std::mem::take(deferred).into_keys());
            self.sync_next(base, cx, locks);
        }
    }

    /// Sends `JoinEnd` once the copied writes are durable locally. Every write since the last copied chunk was
    /// forwarded, so the joiner's chunks and operation table are complete.
    pub(crate) fn on_durable<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if let ResyncStage::Settling { through } = self.stage
            && through <= base.durable
        {
            self.stage = ResyncStage::Ending;
            self.awaiting_since = Some(cx.now);
            let last = base.last;
            let watermark = base.committed;
            let operations = base.operations.snapshot();
            let round = self.stream.round;
            base.send(cx, self.stream.member, Body::JoinEnd { round, last, watermark, operations });
        }
    }

    pub(crate) fn on_delta<D: Clone>(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        (round, chunk): (Round, ChunkId),
        mut delta: ChunkDelta<D>,
        next: Option<LayerId>,
    ) {
        let ResyncStage::Syncing { syncing, .. } = &mut self.stage else { return };
        if round == self.stream.round
            && let Some(copying) = syncing.get_mut(&chunk)
        {
            copying.on_delta(next, may_have_merged(delta.tree.as_ref(), base.tree_of(chunk).as_ref()));
            // The resyncing replica treats the chunk as incomplete until the final, locked copy pass (safety rule S10).
            delta.more = copying.precopy || !copying.has_sent_all;
            self.awaiting_since.get_or_insert(cx.now);
            base.send(cx, self.stream.member, Body::SyncChunk { round, chunk, delta });
        }
    }

    /// Returns the chunks that this resync has locked.
    pub(crate) fn locked_chunks(&self) -> Vec<ChunkId> {
        match &self.stage {
            ResyncStage::Syncing { syncing, .. } => {
                let held = syncing.iter().filter(|(_, copying)| !copying.precopy);
                let mut held: Vec<_> = held.map(|(chunk, _)| *chunk).collect();
                held.sort_unstable();
                held
            }
            ResyncStage::Settling { .. } | ResyncStage::Ending | ResyncStage::Ready => Vec::new(),
        }
    }
}

fn awaits_joiner(syncing: &HashMap<ChunkId, ChunkCopy>) -> bool {
    syncing.values().any(|copying| copying.waiting_for == WaitingFor::Joiner)
}
