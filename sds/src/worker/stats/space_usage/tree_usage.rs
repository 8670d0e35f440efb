//! One tree's space usage, kept as the sum of its segments: ranges of about `SEGMENT_CHUNKS` chunks on this device.
//!
//! A pass counts the segments that have changed. A new basis makes the next pass a recount of all of them.
//!
//! **Invariant:** the published figures cover every chunk once, and have one basis.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
};

use pflex_proto::ids::{ChunkId, ChunkIndex, Revision, VtreeId};

use super::{
    counts::{Basis, Counts, TreeCount},
    segment_count::{Budget, SegmentCount},
};
use crate::{
    store::{Store, VolumeAccumulator, end_of_tree, views::Reads},
    worker::pacing::row_queue::RowQueue,
};

/// One tree's figures, and the pass that updates them.
#[derive(Debug)]
pub(super) struct TreeUsage {
    first: ChunkId,
    /// The segments by their first chunk id. Each ends where the next one begins.
    segments: BTreeMap<ChunkId, Segment>,
    sum: TreeCount,
    published: Option<TreeCount>,
    /// Whether some segments have not been counted on the basis of `sum` yet.
    is_recounting: bool,
    /// Whether a segment may have changed since the last pass began.
    has_changes: bool,
    pass: Option<Box<Pass>>,
}

/// A running pass over a tree's changed segments.
#[derive(Debug)]
struct Pass {
    /// The chunk from which to look for the next changed segment; `None` after the last segment.
    next: Option<ChunkId>,
    running: Option<SegmentCount>,
    /// The volumes' accumulators between two segments, because their views are costly to build.
    accumulators: Vec<VolumeAccumulator>,
}

/// What a step of a pass has achieved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    More,
    /// The pass waits for rows, or for the budget to read them.
    Blocked,
    Done,
}

#[derive(Debug, Default)]
struct Segment {
    is_current: bool,
    counts: Counts,
    /// The first and last unmerged chunk.
    unmerged: Option<RangeInclusive<ChunkIndex>>,
}

impl TreeUsage {
    /// `empty_at` is the revision of the last round, in which the tree had no chunks; `None` in the first round.
    pub(super) fn new(id: VtreeId, basis: Basis, revision: Revision, empty_at: Option<Revision>) -> Self {
        let first = ChunkId { vtree: id, ..ChunkId::default() };
        let sum = TreeCount { basis, revision, counts: Counts::default() };
        Self {
            first,
            segments: BTreeMap::from([(first, Segment::default())]),
            published: empty_at.map(|revision| TreeCount { revision, ..sum.clone() }),
            sum,
            is_recounting: true,
            has_changes: true,
            pass: None,
        }
    }

    pub(super) const fn published(&self) -> Option<&TreeCount> {
        self.published.as_ref()
    }

    pub(super) const fn is_recounting(&self) -> bool {
        self.is_recounting
    }

    /// Returns whether the tree has yet to adopt the basis that it has in the map with this revision.
    pub(super) fn lags(&self, revision: Revision) -> bool {
        self.sum.revision != revision
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.sum.counts.chunks == 0 && !self.has_changes
    }

    /// Adopts the tree's basis in a new map. A running recount finishes first, so that frequent snapshots cannot starve
    /// it, unless its result could not be reported.
    pub(super) fn follow_map(&mut self, basis: Basis, revision: Revision, rows: &mut RowQueue) {
        if basis == self.sum.basis {
            self.sum.revision = revision;
            if let Some(published) = self.published.as_mut().filter(|_| !self.is_recounting) {
                published.revision = revision;
            }
        } else if !self.is_recounting || !basis.placement.has_pgs_of(&self.sum.basis.placement) {
            rows.retain(|chunk| chunk.vtree != self.first.vtree);
            let published = self.published.take();
            let pass = self.pass.take().map(|_| self.new_pass());
            *self = Self { published, pass, ..Self::new(self.first.vtree, basis, revision, None) };
        }
    }

    pub(super) fn mark_changed(&mut self, chunk: ChunkId) {
        if self.pass.as_ref().and_then(|pass| pass.running.as_ref()).is_some_and(|running| running.will_list(chunk)) {
            return;
        }
        if let Some((_, segment)) = self.segments.range_mut(..=chunk).next_back() {
            segment.is_current = false;
            self.has_changes = true;
        }
    }

    pub(super) fn mark_all_changed(&mut self) {
        self.segments.values_mut().for_each(|segment| segment.is_current = false);
        self.has_changes = true;
    }

    /// Begins a pass if there are changes and none is running. Returns whether it did.
    pub(super) fn begin_pass(&mut self) -> bool {
        let begins = self.has_changes && self.pass.is_none();
        if begins {
            self.pass = Some(self.new_pass());
            self.has_changes = false;
        }
        begins
    }

    /// Takes one short step of the running pass.
    pub(super) fn advance(&mut self, store: &mut Reads, rows: &mut RowQueue, budget: &mut Budget) -> Progress {
        let Some(mut pass) = self.pass.take() else { return Progress::Done };
        let mut progress = Progress::More;
        if let Some(finished) = pass.running.take_if(|running| running.is_finished()) {
            self.end_segment(&mut pass, finished);
        } else if let Some(running) = &mut pass.running {
            if !running.list(store, &self.sum.basis, rows, budget) {
                progress = Progress::Blocked;
            }
        } else if let Some((start, end)) = pass.next.and_then(|from| self.take_changed_segment(from)) {
            let accumulators = std::mem::take(&mut pass.accumulators);
            pass.running = Some(SegmentCount::new(start, end, &self.sum.basis, accumulators, budget));
        } else {
            self.is_recounting = false;
            self.published = Some(self.sum.clone());
            return Progress::Done;
        }
        self.pass = Some(pass);
        progress
    }

    /// Counts a chunk whose row was queued by [`Self::advance`].
    pub(super) fn add_row(&mut self, store: &Store, chunk: ChunkId, budget: &mut Budget) {
        if let Some(running) = self.pass.as_mut().and_then(|pass| pass.running.as_mut()) {
            running.add_awaited_row(store, &self.sum.basis, chunk, budget);
        }
    }

    /// Returns the ranges with unmerged chunks. A changed segment returns its range once, since merging changes it too.
    pub(super) fn take_unmerged(&mut self) -> Vec<RangeInclusive<ChunkIndex>> {
        let has_unmerged = self.sum.counts.tree.unmerged_chunks > 0;
        let segments = self.segments.values_mut().take_while(|_| has_unmerged);
        segments.filter_map(|it| if it.is_current { it.unmerged.clone() } else { it.unmerged.take() }).collect()
    }

    fn new_pass(&self) -> Box<Pass> {
        Box::new(Pass { next: Some(self.first), running: None, accumulators: Vec::new() })
    }

    /// Returns the bounds of the next changed segment, and marks it as current, so that later changes are noticed.
    fn take_changed_segment(&mut self, from: ChunkId) -> Option<(ChunkId, Bound<ChunkId>)> {
        let mut later = self.segments.range_mut(from..);
        let (start, segment) = later.find(|(_, segment)| !segment.is_current)?;
        segment.is_current = true;
        let last = end_of_tree(start.vtree);
        Some((*start, later.next().map_or(Bound::Included(last), |(next, _)| Bound::Excluded(*next))))
    }

    fn end_segment(&mut self, pass: &mut Pass, finished: SegmentCount) {
        let start = finished.start;
        let end = finished.end;
        let rest = finished.rest;
        let (counts, unmerged) = finished.into_result(&self.sum.basis, &mut pass.accumulators);
        let segment = self.segments.entry(start).or_default();
        self.sum.counts.replace(&segment.counts, &counts);
        segment.counts = counts;
        segment.unmerged = unmerged;
        if segment.counts.chunks == 0 && segment.is_current && start != self.first {
            self.segments.remove(&start);
        }
        pass.next = match end {
            Bound::Excluded(next) => Some(next),
            Bound::Included(_) | Bound::Unbounded => None,
        };
        match rest {
            // The sum lacks the rest of a split segment until that is counted too.
            Some(rest) => drop(self.segments.insert(rest, Segment::default())),
            None if self.is_recounting => {}
            None => self.published = Some(self.sum.clone()),
        }
    }
}
