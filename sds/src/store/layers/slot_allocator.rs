//! Slot allocator for packed units, which hold blocks of many chunk stacks (see `layers`).
//!
//! Mostly free units can be chosen for compaction: their slots are not allocated any more, and `compaction` relocates
//! their remaining blocks.

use std::collections::BTreeMap;

use pflex_proto::{ids::PgId, sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK};

use super::BlockSlot;
use crate::store::{block_bitmap::BlockSet, journal::record::UnitId};

pub(crate) const UNIT_BLOCKS: usize = BLOCKS_PER_CHUNK as usize;

/// Number of packed units (shared 1 MiB extents) searched for contiguous free slots. The search covers the
/// highest-numbered units, which are usually the newest and emptiest.
const SEARCH_UNITS: usize = 8;

/// The free and reserved 4 KiB slots of packed units, the 1 MiB extents that hold snapshot layer blocks. Full units are
/// not tracked.
#[derive(Debug, Default)]
pub(crate) struct SlotAllocator {
    free: BTreeMap<UnitId, BlockSet>,
    /// Free 4 KiB slots of the units (1 MiB extents) that compaction is emptying. No new block is put there.
    emptying: BTreeMap<UnitId, BlockSet>,
    /// Number of allocatable 4 KiB slots for blocks of snapshot layers, which are those in `free`.
    count: usize,
    /// Per PG, the 4 KiB slots reserved for writes that the primary has not ordered yet, so that an ordered write never
    /// lacks space (safety rule S4).
    reserved: BTreeMap<PgId, usize>,
    total_reserved: usize,
}

impl SlotAllocator {
    /// Builds the allocator from the free slots of the packed units that have any.
    pub(in crate::store) fn new(free: Vec<(UnitId, BlockSet)>) -> Self {
        let count = free.iter().map(|(_, slots)| slots.len()).sum();
        Self { free: free.into_iter().collect(), count, ..Self::default() }
    }

    /// Returns the number of free slots, including reserved ones and those of units being compacted.
    pub(crate) fn free(&self) -> usize {
        self.count + self.emptying.values().map(BlockSet::len).sum::<usize>()
    }

    /// Returns the number of allocatable 4 KiB slots for snapshot layers, including reserved ones.
    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of allocatable 4 KiB slots for snapshot layers that no PG has reserved.
    const fn unreserved(&self) -> usize {
        self.count.saturating_sub(self.total_reserved)
    }

    /// Returns how many free 1 MiB units are needed to honour all reservations of 4 KiB slots plus `more` slots.
    pub(crate) const fn units_needed(&self, more: usize) -> usize {
        (self.total_reserved + more).saturating_sub(self.count).div_ceil(UNIT_BLOCKS)
    }

    pub(crate) fn reserve(&mut self, pg: PgId, blocks: usize) {
        *self.reserved.entry(pg).or_default() += blocks;
        self.total_reserved += blocks;
    }

    /// Releases `blocks` of the 4 KiB slots that a PG has reserved for writes, or all of them if `None`.
    pub(crate) fn release(&mut self, pg: PgId, blocks: Option<usize>) {
        let Some(reserved) = self.reserved.get_mut(&pg) else { return };
        let blocks = blocks.unwrap_or(*reserved).min(*reserved);
        *reserved -= blocks;
        self.total_reserved -= blocks;
        if *reserved == 0 {
            self.reserved.remove(&pg);
        }
    }

    /// Divides a free 1 MiB unit into 4 KiB slots (a packed unit). The caller must allocate from it at once.
    pub(crate) fn add(&mut self, unit: UnitId) {
        self.count += UNIT_BLOCKS;
        self.free.insert(unit, BlockSet::EMPTY.complement());
    }

    /// Allocates the lowest free slot, so that consecutive calls return adjacent slots where possible.
    pub(crate) fn allocate(&mut self) -> Option<BlockSlot> {
        let mut unit = self.free.first_entry()?;
        let at = unit.get().iter().next()?;
        unit.get_mut().remove(at);
        self.count -= 1;
        let slot = BlockSlot { unit: *unit.key(), at: at as u8 };
        if unit.get().is_empty() {
            unit.remove();
        }
        Some(slot)
    }

    /// Allocates `count` contiguous slots in one of the last `SEARCH_UNITS` units. Returns an empty list if none has
    /// them.
    pub(crate) fn allocate_contiguous(&mut self, count: usize) -> Vec<BlockSlot> {
        let found = self.free.iter_mut().rev().take(SEARCH_UNITS).find_map(|(unit, free)| {
            let mut length = 0;
            let last = (0..UNIT_BLOCKS as u16).find(|at| {
                length = if free.contains(*at) { length + 1 } else { 0 };
                length == count
            })?;
            let positions = last + 1 - count as u16..=last;
            positions.clone().for_each(|at| free.remove(at));
            Some((*unit, free.is_empty(), positions))
        });
        let Some((unit, is_full, positions)) = found else { return Vec::new() };
        self.count -= count;
        if is_full {
            self.free.remove(&unit);
        }
        positions.map(|at| BlockSlot { unit, at: at as u8 }).collect()
    }

    /// Allocates a 4 KiB slot for a snapshot layer's block; `None` if all free slots are reserved.
    pub(crate) fn allocate_unreserved(&mut self) -> Option<BlockSlot> {
        if self.unreserved() > 0 { self.allocate() } else { None }
    }

    /// Frees slots. Returns `true` if the whole unit is then free, in which case it stops being a packed unit.
    pub(crate) fn deallocate(&mut self, unit: UnitId, slots: &BlockSet) -> bool {
        if slots.is_empty() {
            return false;
        }
        let emptying = self.emptying.contains_key(&unit);
        let units = if emptying { &mut self.emptying } else { &mut self.free };
        let free = units.entry(unit).or_default();
        debug_assert!(!free.intersects(slots), "a slot is freed only once");
        free.add(slots);
        let whole = free.complement().is_empty();
        if whole {
            units.remove(&unit);
        }
        if !emptying {
            self.count += slots.len();
            self.count -= if whole { UNIT_BLOCKS } else { 0 };
        }
        whole
    }

    /// Chooses up to `limit` of the emptiest units to be emptied, among those with at least `min_free` free positions,
    /// as far as the other units have space for their blocks. Replaces the previous choice. Returns how many were
    /// chosen.
    pub(crate) fn select_for_compaction(&mut self, limit: usize, min_free: usize) -> usize {
        for (unit, free) in std::mem::take(&mut self.emptying) {
            self.count += free.len();
            self.free.insert(unit, free);
        }
        if limit == 0 || self.unreserved() < UNIT_BLOCKS {
            return 0;
        }
        let units = self.free.iter().map(|(unit, free)| (free.len(), *unit));
        let mut units: Vec<_> = units.filter(|(free, _)| *free >= min_free).collect();
        units.sort_unstable_by(|a, b| b.cmp(a));
        let mut free_slots = self.unreserved();
        for (free, unit) in units.into_iter().take(limit) {
            // Emptying a unit costs a whole unit's worth of free slots: its own become unusable, and its blocks need
            // slots elsewhere.
            if free_slots < UNIT_BLOCKS {
                break;
            }
            free_slots -= UNIT_BLOCKS;
            self.count -= free;
            self.emptying.extend(self.free.remove_entry(&unit));
        }
        self.emptying.len()
    }

    /// Whether compaction is moving the blocks out of this unit (1 MiB extent) in order to free it.
    pub(crate) fn is_compacting(&self, unit: UnitId) -> bool {
        self.emptying.contains_key(&unit)
    }
}
