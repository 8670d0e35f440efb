//! Slot allocator for packed units, which hold blocks of many chunk stacks (see `layers`).
//!
//! Mostly free units can be chosen for compaction: their slots are not allocated any more, and `compaction` relocates
//! their remaining blocks.

use std::collections::BTreeMap;

use pflex_proto::{ids::PgId, sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK};

use super::{BlockSlot, free_slot_map::FreeSlotMap};
use crate::{
    block_bitmap::BlockSet,
    journal::record::{LARGE_BLOCKS, UnitId},
};

pub(crate) const UNIT_BLOCKS: usize = BLOCKS_PER_CHUNK as usize;
/// The blocks of a granule, the aligned 64 KiB in which overwrites move; see `overwrite`.
pub(crate) const GRANULE_BLOCKS: usize = LARGE_BLOCKS;

/// Number of packed units (shared 1 MiB extents) searched for contiguous free slots. The search covers the
/// highest-numbered units, which are usually the newest and emptiest.
const SEARCH_UNITS: usize = 8;
/// Each choice of units for compaction examines at most this many, because it runs on the data thread.
const MAX_EXAMINED_UNITS: usize = 1 << 17;

/// The free and reserved 4 KiB slots of packed units, the 1 MiB extents that hold snapshot layer blocks. Full units are
/// not tracked.
#[derive(Debug, Default)]
pub(crate) struct SlotAllocator {
    free: FreeSlotMap,
    /// Free 4 KiB slots of the units (1 MiB extents) that compaction is emptying. No new block is put there.
    emptying: FreeSlotMap,
    /// Number of slots in `emptying`.
    emptying_count: usize,
    /// The first unit that the next choice for compaction examines.
    next_candidate: u32,
    /// Number of allocatable 4 KiB slots for blocks of snapshot layers, which are those in `free`.
    count: usize,
    /// Per PG, the 4 KiB slots reserved for writes that the primary has not ordered yet, so that an ordered write never
    /// lacks space (safety rule S4).
    reserved: BTreeMap<PgId, usize>,
    total_reserved: usize,
    /// The slots held in advance for all PGs (see `grants`), in addition to the reserved ones.
    pub(crate) granted: usize,
}

impl SlotAllocator {
    /// Returns the number of free slots, including reserved ones and those of units being compacted.
    pub(crate) const fn free(&self) -> usize {
        self.count + self.emptying_count
    }

    /// Estimates the memory that the allocator takes.
    pub(crate) fn bytes(&self) -> usize {
        self.free.bytes() + self.emptying.bytes()
    }

    /// Returns the number of allocatable 4 KiB slots for snapshot layers, including reserved ones.
    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of allocatable 4 KiB slots for snapshot layers that no PG has reserved.
    pub(super) const fn unreserved(&self) -> usize {
        self.count.saturating_sub(self.total_reserved + self.granted)
    }

    /// Returns how many free 1 MiB units are needed to honour all reservations and grants of slots, plus `more` slots.
    pub(crate) const fn units_needed(&self, more: usize) -> usize {
        self.units_needed_without_grants(self.granted + more)
    }

    pub(crate) const fn units_needed_without_grants(&self, more: usize) -> usize {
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
        self.free.set(unit, BlockSet::EMPTY.complement());
    }

    /// Allocates the lowest free slot, so that consecutive calls return adjacent slots where possible.
    pub(crate) fn allocate(&mut self) -> Option<BlockSlot> {
        let (unit, mut free) = self.free.iter().next()?;
        let at = free.iter().next()?;
        free.remove(at);
        self.free.set(unit, free);
        self.count -= 1;
        Some(BlockSlot { unit, at: at as u8 })
    }

    /// Allocates `count` contiguous slots in one of the last `SEARCH_UNITS` units. Returns an empty list if none has
    /// them.
    pub(crate) fn allocate_contiguous(&mut self, count: usize) -> Vec<BlockSlot> {
        let found = self.free.iter().rev().take(SEARCH_UNITS).find_map(|(unit, mut free)| {
            let mut length = 0;
            let last = (0..UNIT_BLOCKS as u16).find(|at| {
                length = if free.contains(*at) { length + 1 } else { 0 };
                length == count
            })?;
            let positions = last + 1 - count as u16..=last;
            positions.clone().for_each(|at| free.remove(at));
            Some((unit, free, positions))
        });
        let Some((unit, free, positions)) = found else { return Vec::new() };
        self.count -= count;
        self.free.set(unit, free);
        positions.map(|at| BlockSlot { unit, at: at as u8 }).collect()
    }

    /// Returns the number of allocatable granules.
    pub(super) const fn granules(&self) -> usize {
        self.free.granules()
    }

    pub(super) fn has_adjacent_granules(&self, count: usize) -> bool {
        self.free.best_fit(count).is_some_and(|(_, granules)| granules.len() == count)
    }

    /// Allocates the slots of `count` granules, from as few holes as possible; `None` if too few are free.
    pub(super) fn allocate_granules(&mut self, count: usize) -> Option<Vec<BlockSlot>> {
        if self.granules() < count {
            return None;
        }
        let blocks = count * GRANULE_BLOCKS;
        let mut slots = Vec::new();
        while slots.len() < blocks {
            let missing = (blocks - slots.len()) / GRANULE_BLOCKS;
            let (unit, granules) = self.free.best_fit(missing).expect("enough granules are free");
            let mut free = self.free.get(unit);
            for at in granules.start * GRANULE_BLOCKS..granules.end * GRANULE_BLOCKS {
                free.remove(at as u16);
                slots.push(BlockSlot { unit, at: at as u8 });
            }
            self.free.set(unit, free);
        }
        self.count -= blocks;
        Some(slots)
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
        let (units, count) = if self.is_compacting(unit) {
            (&mut self.emptying, &mut self.emptying_count)
        } else {
            (&mut self.free, &mut self.count)
        };
        let mut free = units.get(unit);
        debug_assert!(!free.intersects(slots), "a slot is freed only once");
        free.add(slots);
        let whole = free.complement().is_empty();
        units.set(unit, if whole { BlockSet::EMPTY } else { free });
        *count = *count + slots.len() - if whole { UNIT_BLOCKS } else { 0 };
        whole
    }

    /// Chooses up to `limit` of the emptiest units to be emptied, among those with at least `min_free` free positions,
    /// as far as the other units have space for their blocks. Replaces the previous choice. Returns how many were
    /// chosen.
    pub(crate) fn select_for_compaction(&mut self, limit: usize, min_free: usize) -> usize {
        std::mem::take(&mut self.emptying).iter().for_each(|(unit, free)| self.free.set(unit, free));
        self.count += std::mem::take(&mut self.emptying_count);
        if limit == 0 || self.unreserved() < UNIT_BLOCKS {
            return 0;
        }
        let units = self.free.iter_from(UnitId(self.next_candidate)).take(MAX_EXAMINED_UNITS);
        let mut units: Vec<_> = units.map(|(unit, free)| (free.len(), unit)).collect();
        self.next_candidate = units.get(MAX_EXAMINED_UNITS - 1).map_or(0, |(_, last)| last.0 + 1);
        units.retain(|(free, _)| *free >= min_free);
        units.sort_unstable_by(|a, b| b.cmp(a));
        // Emptying a unit costs a whole unit's worth of free slots: its own become unusable, and its blocks need slots
        // elsewhere.
        units.truncate(limit.min(self.unreserved() / UNIT_BLOCKS));
        for (free, unit) in &units {
            self.count -= free;
            self.emptying_count += free;
            self.emptying.set(*unit, self.free.get(*unit));
            self.free.set(*unit, BlockSet::EMPTY);
        }
        units.len()
    }

    /// Whether compaction is moving the blocks out of this unit (1 MiB extent) in order to free it.
    pub(crate) fn is_compacting(&self, unit: UnitId) -> bool {
        !self.emptying.get(unit).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_choice_for_compaction_examines_the_next_units() {
        let mut slots = SlotAllocator::default();
        let emptiest = UnitId(MAX_EXAMINED_UNITS as u32 + 5);
        let one = BlockSlot { unit: UnitId(0), at: 0 }.as_set();
        for unit in 0..MAX_EXAMINED_UNITS as u32 {
            slots.deallocate(UnitId(unit), &one);
        }
        slots.deallocate(emptiest, &one.complement());
        let chosen: Vec<_> = (0..4).map(|_| slots.select_for_compaction(10, UNIT_BLOCKS / 4)).collect();
        assert_eq!(chosen, [0, 1, 0, 1]);
        assert!(slots.is_compacting(emptiest));
        assert_eq!(slots.free(), MAX_EXAMINED_UNITS + UNIT_BLOCKS - 1);
    }
}
