//! The chunk table. Its memory does not grow with the data beyond a small summary per chunk.
//!
//! - `index`: the [`ChunkSummary`] of every chunk. Always resident.
//! - `cache`: the full state of some chunks: bitmaps, checksums and layer maps. `paging` reads the others from their
//!   rows on demand.
//! - `change_log`: the chunks that usage accounting must count again.
//! - `saved_index` and `slot_map`: tables derived from the rows, so that opening a device reads few rows.
//! - `damage` and `salvage`: the chunks whose rows cannot be read, while the device serves and when it is opened.
//!
//! **Invariant:** the index describes the durable state. A chunk that is in the index but not in the cache equals its
//! row. A chunk that is in neither does not exist, whatever its row says.

mod cache;
mod change_log;
mod column;
pub(super) mod damage;
mod index;
mod memory_budget;
#[cfg(test)]
mod memory_tests;
pub(super) mod paging;
pub(super) mod salvage;
pub(super) mod saved_index;
pub(super) mod slot_map;
mod summary;

use std::{
    collections::BTreeSet,
    ops::{Bound, RangeBounds},
};

use pflex_proto::ids::{ChunkId, ChunkIndex, LayerId, PgId, VtreeId};

use self::{cache::RowCache, change_log::ChangeLog, index::SummaryIndex};
pub use self::{
    memory_budget::MemoryBudget,
    summary::{ChunkFilter, ChunkSummary},
};
use super::{
    Store,
    chunk::{Chunk, Pending},
    erasure::dropped::DroppedStripes,
    types::ChunkState,
};

/// All chunks of a device.
#[derive(Debug, Default)]
pub(super) struct ChunkTable {
    pub(super) index: SummaryIndex,
    pub(super) cache: RowCache,
    pub(super) changes: ChangeLog,
    pub(super) dropped: DroppedStripes,
    /// The chunks with pending changes, for which the index is outdated. All of them are cached.
    busy: BTreeSet<ChunkId>,
    /// The number of busy chunks that are not in the index.
    unindexed: usize,
}

impl ChunkTable {
    pub(super) fn new(index: SummaryIndex) -> Self {
        Self { index, ..Self::default() }
    }

    /// Returns the number of chunks that exist or have pending changes.
    pub(super) const fn len(&self) -> usize {
        self.index.len() + self.unindexed
    }

    /// Returns a chunk's PG, its state, and whether it has a unit, including pending changes.
    pub(super) fn status(&self, id: ChunkId) -> Option<(PgId, ChunkState, bool)> {
        match self.cache.get(&id) {
            Some(chunk) => Some((chunk.pg, chunk.state(), chunk.claimed)),
            None => self.index.get(id).map(|summary| (summary.pg, summary.state, summary.has_unit())),
        }
    }

    /// Makes a change of a cached chunk visible. Returns the chunk's state before and after it.
    pub(super) fn push_pending(&mut self, id: ChunkId, pending: Pending) -> Option<(ChunkState, ChunkState)> {
        let chunk = self.cache.get_mut(&id)?;
        let before = chunk.state();
        if self.busy.insert(id) {
            self.unindexed += usize::from(!chunk.stable.exists);
        }
        let stripes = chunk.visible().stripes().is_some().then(|| chunk.visible().stripe_ids());
        chunk.push_pending(pending);
        if let Some(stripes) = stripes {
            self.dropped.add(id, chunk, stripes);
        }
        Some((before, chunk.state()))
    }

    /// Changes the durable state of a cached chunk, which then stays cached until a checkpoint has saved it.
    pub(super) fn change(&mut self, id: ChunkId, change: impl FnOnce(&mut Chunk)) {
        let is_unindexed = |chunk: &Chunk| usize::from(!chunk.stable.exists && !chunk.pending.is_empty());
        let changed = self.cache.change(id, |chunk| {
            self.unindexed -= is_unindexed(chunk);
            change(chunk);
            self.unindexed += is_unindexed(chunk);
            chunk.pending.is_empty()
        });
        let Some((is_idle, summary)) = changed else { return };
        if is_idle {
            self.busy.remove(&id);
        }
        self.index.update(summary);
    }

    /// Moves each chunk to the PG that `pg_of` returns for it, and passes its new summary to `visit`. No change may be
    /// pending.
    pub(super) fn reassign(&mut self, pg_of: impl Fn(PgId, ChunkId) -> PgId, visit: impl FnMut(ChunkSummary)) {
        debug_assert!(self.busy.is_empty(), "the index does not reflect pending changes");
        self.changes = ChangeLog::default();
        self.cache.reassign(&pg_of);
        self.index.reassign(pg_of, visit);
    }

    fn busy_summary(&self, id: ChunkId) -> Option<ChunkSummary> {
        let chunk = self.cache.get(&id)?;
        Some(ChunkSummary::of(id, chunk.pg, &chunk.with_pending())).filter(ChunkSummary::exists)
    }
}

impl Store {
    /// Returns a chunk's summary including pending changes, or `None` if the chunk does not exist. Needs no IO.
    pub fn summary(&self, id: ChunkId) -> Option<ChunkSummary> {
        if self.chunks.busy.contains(&id) { self.chunks.busy_summary(id) } else { self.chunks.index.get(id) }
    }

    /// Iterates in order over the summaries of the chunks in `range` that `filter` accepts, including pending changes.
    /// Needs no IO.
    pub fn summaries(
        &self,
        range: impl RangeBounds<ChunkId>,
        filter: ChunkFilter,
    ) -> impl Iterator<Item = ChunkSummary> {
        let table = &self.chunks;
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let mut idle = table.index.range(range, filter).peekable();
        let busy = table.busy.range((range.0, Bound::Unbounded)).copied();
        let mut busy = busy.take_while(move |id| range.contains(id)).peekable();
        std::iter::from_fn(move || {
            while let Some(id) = busy.next_if(|id| idle.peek().is_none_or(|next| *id <= next.id)) {
                idle.next_if(|outdated| outdated.id == id);
                if let Some(summary) = table.busy_summary(id).filter(|summary| filter.accepts(summary)) {
                    return Some(summary);
                }
            }
            idle.next()
        })
    }

    /// Iterates in order over the summaries of one tree's chunks, from `first` on.
    pub fn summaries_of_tree(&self, first: ChunkId, filter: ChunkFilter) -> impl Iterator<Item = ChunkSummary> {
        self.summaries(first..=end_of_tree(first.vtree), filter)
    }
}

/// Returns the highest possible chunk id of a tree.
pub const fn end_of_tree(vtree: VtreeId) -> ChunkId {
    ChunkId { vtree, layer: LayerId(u32::MAX), index: ChunkIndex(u64::MAX) }
}

/// Returns the position after which a scan resumes in order to see the chunk stack `id` again.
pub const fn just_before(id: ChunkId) -> ChunkId {
    match id.index.0.checked_sub(1) {
        Some(index) => ChunkId { index: ChunkIndex(index), ..id },
        None => end_of_tree(VtreeId(id.vtree.0.saturating_sub(1))),
    }
}
