//! Counts the chunks of one segment of a tree: from the index where that suffices, and otherwise from their rows.

use std::{
    mem::take,
    ops::{Bound, RangeBounds as _, RangeInclusive},
};

use pflex_proto::{
    ids::{ChunkId, ChunkIndex},
    sizes_and_chunk_to_pg::pg_of,
};

use super::counts::{Basis, Counts, OTHER_POOL, Volumes};
use crate::{
    store::{ChunkFilter, ChunkSummary, PlainChunks, Store, VolumeAccumulator, views::Reads},
    worker::pacing::row_queue::RowQueue,
};

/// A segment is split after this many chunks if half as many follow. One write causes a count of its whole segment,
/// while each segment keeps 32 bytes for each volume of its tree and 16 for each PG.
pub(super) const SEGMENT_CHUNKS: u64 = if cfg!(test) { 8 } else { 2048 };
/// Summaries copied from the index at a time.
const BATCH: usize = 64;
/// The work charged for decoding a row. Beginning a segment costs the same, plus as much again for each volume.
const OVERHEAD: i64 = 4;

/// What usage accounting may still do in this tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Budget {
    /// Processor time, in chunks without layers. It is negative after an overrun.
    pub(super) work: i64,
    pub(super) row_reads: i64,
}

/// The running count of one segment.
#[derive(Debug)]
pub(super) struct SegmentCount {
    pub(super) start: ChunkId,
    pub(super) end: Bound<ChunkId>,
    /// If the segment was split, the first chunk of the new segment, at which this count ends.
    pub(super) rest: Option<ChunkId>,
    /// The next chunk to list; `None` once all are listed.
    next: Option<ChunkId>,
    awaited_rows: usize,
    counts: Counts,
    unmerged: Option<RangeInclusive<ChunkIndex>>,
    accumulators: Vec<VolumeAccumulator>,
    plain: PlainChunks,
}

impl Budget {
    /// Starts a tick with `full`, less the last tick's overrun.
    pub(super) fn renew(&mut self, full: Self) {
        *self = Self { work: full.work + self.work.min(0), ..full };
    }
}

impl SegmentCount {
    /// `accumulators` are those of the previous segment, or none.
    pub(super) fn new(
        start: ChunkId,
        end: Bound<ChunkId>,
        basis: &Basis,
        mut accumulators: Vec<VolumeAccumulator>,
        budget: &mut Budget,
    ) -> Self {
        if let Volumes::Layered { layers, heads, .. } = &basis.volumes
            && accumulators.is_empty()
        {
            accumulators = VolumeAccumulator::all(layers, heads);
        }
        budget.work -= OVERHEAD * (1 + accumulators.len() as i64);
        let (counts, plain) = Default::default();
        Self { start, end, rest: None, next: Some(start), awaited_rows: 0, counts, unmerged: None, accumulators, plain }
    }

    pub(super) const fn is_finished(&self) -> bool {
        self.next.is_none() && self.awaited_rows == 0
    }

    /// Returns whether the count has yet to reach `chunk`, and will therefore see a change to it.
    pub(super) fn will_list(&self, chunk: ChunkId) -> bool {
        self.next.is_some_and(|next| (Bound::Included(next), self.end).contains(&chunk))
    }

    /// Counts a batch of chunks, or queues their rows. Returns `false` if it must wait for rows or for the next tick.
    pub(super) fn list(&mut self, store: &mut Reads, basis: &Basis, rows: &mut RowQueue, budget: &mut Budget) -> bool {
        let Some(from) = self.next else { return false };
        let batch: Vec<_> =
            store.summaries((Bound::Included(from), self.end), ChunkFilter::All).take(BATCH + 1).collect();
        for (at, summary) in batch.into_iter().enumerate() {
            self.next = Some(summary.id);
            if at == BATCH || budget.work <= 0 {
                return true;
            }
            if self.counts.chunks == SEGMENT_CHUNKS && self.has_long_rest(store, summary.id) {
                self.rest = Some(summary.id);
                self.end = Bound::Excluded(summary.id);
                break;
            }
            if !self.add_summary(basis, &summary) {
                let may_read = budget.row_reads > 0 && !rows.is_full();
                if may_read && store.read_ahead(summary.id) {
                    self.add_row(store, basis, summary.id, budget);
                } else if may_read && rows.push(store, summary.id) {
                    self.awaited_rows += 1;
                    budget.row_reads -= 1;
                } else {
                    return false;
                }
            }
            self.counts.chunks += 1;
            budget.work -= 1;
        }
        self.next = None;
        true
    }

    /// Counts a chunk whose row was queued by [`Self::list`].
    pub(super) fn add_awaited_row(&mut self, store: &Store, basis: &Basis, chunk: ChunkId, budget: &mut Budget) {
        self.awaited_rows -= 1;
        self.add_row(store, basis, chunk, budget);
    }

    /// Returns the figures and the range of the unmerged chunks, and hands back the emptied `accumulators`.
    pub(super) fn into_result(
        mut self,
        basis: &Basis,
        accumulators: &mut Vec<VolumeAccumulator>,
    ) -> (Counts, Option<RangeInclusive<ChunkIndex>>) {
        if let Volumes::Layered { layers, .. } = &basis.volumes {
            self.counts.tree.snapshot_blocks += self.plain.finish(layers, &mut self.accumulators);
        }
        let take = |volume: &mut VolumeAccumulator| (take(&mut volume.blocks), take(&mut volume.space));
        self.counts.volumes = self.accumulators.iter_mut().map(take).collect();
        *accumulators = self.accumulators;
        (self.counts, self.unmerged)
    }

    fn add_row(&mut self, store: &Store, basis: &Basis, chunk: ChunkId, budget: &mut Budget) {
        let stack = store.stack(chunk);
        // A damaged chunk still has its space.
        if let (Err(_), Some(summary)) = (&stack, store.summary(chunk)) {
            if basis.placement.primary_pgs.contains(&summary.pg) {
                self.add_primary(summary.blocks(), summary.allocated_blocks());
            }
            return self.add_replica(basis, Some(&summary), false);
        }
        // The chunk may have been removed since it was listed.
        let (Ok(Some(stack)), Volumes::Layered { layers, .. }) = (stack, &basis.volumes) else { return };
        let mut pairs = 0;
        if basis.placement.primary_pgs.contains(&stack.pg) {
            self.add_primary(stack.blocks(), stack.allocated_blocks());
            self.counts.tree.snapshot_blocks += stack.add_usage(layers, &mut self.accumulators);
            pairs = stack.layers().count() * self.accumulators.len();
        }
        self.add_replica(basis, store.summary(chunk).as_ref(), stack.is_unmerged(layers));
        // About 32 (snapshot layer, volume) pairs cost as much as one chunk without layers.
        budget.work -= OVERHEAD + pairs as i64 / 32;
    }

    fn has_long_rest(&self, store: &Store, from: ChunkId) -> bool {
        store.summaries((Bound::Included(from), self.end), ChunkFilter::All).nth(SEGMENT_CHUNKS as usize / 2).is_some()
    }

    /// Counts a chunk from its summary. Returns `false`, having counted nothing, if its row is needed.
    fn add_summary(&mut self, basis: &Basis, summary: &ChunkSummary) -> bool {
        let is_primary = basis.placement.primary_pgs.contains(&summary.pg);
        let mut is_unmerged = false;
        if let Volumes::Layered { layers, .. } = &basis.volumes {
            let Some(unmerged) = summary.is_unmerged(layers) else { return false };
            is_unmerged = unmerged;
            if is_primary && !self.plain.add(summary, layers, &mut self.accumulators) {
                return false;
            }
        }
        if is_primary {
            self.add_primary(summary.blocks(), summary.allocated_blocks());
        }
        self.add_replica(basis, Some(summary), is_unmerged);
        true
    }

    const fn add_primary(&mut self, blocks: u64, allocated: u64) {
        self.counts.primary_chunks += 1;
        self.counts.primary_allocated += allocated;
        self.counts.tree.blocks += blocks;
    }

    /// Counts a chunk toward its PG's replica. The PG is found by hash, because the chunk names its old PG for a while
    /// after a PG split.
    fn add_replica(&mut self, basis: &Basis, summary: Option<&ChunkSummary>, is_unmerged: bool) {
        let Some(summary) = summary else { return };
        let ChunkId { vtree, index, .. } = summary.id;
        let placement = &basis.placement;
        let is_own = Some(summary.pg.pool) == placement.pool;
        let pg = if is_own { pg_of(vtree, index, placement.pg_count).0 } else { OTHER_POOL };
        *self.counts.replica(pg) += u64::from(summary.usage().allocated_blocks);
        if is_unmerged {
            self.counts.tree.unmerged_chunks += 1;
            let (first, last) = self.unmerged.take().map_or((index, index), RangeInclusive::into_inner);
            self.unmerged = Some(first.min(index)..=last.max(index));
        }
    }
}
