//! A map from packed units to their free slots, at 33 bytes per unit.
//!
//! After snapshots are deleted, most packed units of a device may have holes. A `BTreeMap` of them would take twice as
//! much.

use std::{collections::BTreeMap, ops::Range};

use super::slot_allocator::GRANULE_BLOCKS;
use crate::{block_bitmap::BlockSet, journal::record::UnitId};

const GROUP_UNITS: u32 = u128::BITS;

/// The entries of [`GROUP_UNITS`] consecutive units.
#[derive(Debug, Default)]
struct Group {
    /// Has a bit for each unit that has an entry in `sets`.
    present: u128,
    sets: Vec<BlockSet>,
}

/// The free slots of the units that have any.
#[derive(Debug, Default)]
pub(super) struct FreeSlotMap {
    groups: BTreeMap<u32, Group>,
    len: usize,
    /// The units that have free granules, by the most that are adjacent and by group, with a bit for each unit.
    by_granules: BTreeMap<(u8, u32), u128>,
    granules: usize,
}

impl FreeSlotMap {
    /// Returns a unit's free slots, which are none if the map lacks the unit.
    pub(super) fn get(&self, unit: UnitId) -> BlockSet {
        let found = self.groups.get(&(unit.0 / GROUP_UNITS)).and_then(|group| Some(group.sets[group.find(unit).ok()?]));
        found.unwrap_or_default()
    }

    /// Replaces a unit's free slots. An empty set removes the unit.
    pub(super) fn set(&mut self, unit: UnitId, slots: BlockSet) {
        self.reindex(unit, granules_of(self.get(unit)), granules_of(slots));
        let group = self.groups.entry(unit.0 / GROUP_UNITS).or_default();
        match (group.find(unit), slots.is_empty()) {
            (Ok(at), false) => group.sets[at] = slots,
            (Ok(at), true) => {
                group.present &= !bit(unit);
                self.len -= 1;
                group.sets.remove(at);
                group.sets.shrink_to(group.sets.len().next_multiple_of(4));
            }
            (Err(at), false) => {
                group.present |= bit(unit);
                self.len += 1;
                group.sets.reserve_exact((group.sets.len() + 1).next_multiple_of(4) - group.sets.len());
                group.sets.insert(at, slots);
            }
            (Err(_), true) => {}
        }
        if group.present == 0 {
            self.groups.remove(&(unit.0 / GROUP_UNITS));
        }
    }

    /// Returns the number of free granules.
    pub(super) const fn granules(&self) -> usize {
        self.granules
    }

    /// Finds `count` adjacent free granules, or else as many as any unit has, in the unit that has the fewest to spare.
    /// Returns the unit and the granules' numbers in it.
    pub(super) fn best_fit(&self, count: usize) -> Option<(UnitId, Range<usize>)> {
        let fitting = self.by_granules.range((count as u8, 0)..).next();
        let (&(adjacent, group), units) = fitting.or_else(|| self.by_granules.last_key_value())?;
        let unit = UnitId(group * GROUP_UNITS + units.trailing_zeros());
        let count = count.min(adjacent.into());
        let starts = (1..count).fold(granules_of(self.get(unit)), |starts, _| starts & starts >> 1);
        let first = starts.trailing_zeros() as usize;
        Some((unit, first..first + count))
    }

    fn reindex(&mut self, unit: UnitId, old: u16, new: u16) {
        self.granules = self.granules + new.count_ones() as usize - old.count_ones() as usize;
        for granules in [old, new].into_iter().filter(|granules| *granules != 0 && old != new) {
            let shorten = |starts: &u16| Some(starts & starts >> 1).filter(|starts| *starts != 0);
            let key = (std::iter::successors(Some(granules), shorten).count() as u8, unit.0 / GROUP_UNITS);
            let units = self.by_granules.entry(key).or_default();
            *units ^= bit(unit);
            if *units == 0 {
                self.by_granules.remove(&key);
            }
        }
    }

    /// Iterates over the units in ascending order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (UnitId, BlockSet)> {
        self.iter_from(UnitId(0))
    }

    /// Like [`Self::iter`], without the units below `first`.
    pub(super) fn iter_from(&self, first: UnitId) -> impl DoubleEndedIterator<Item = (UnitId, BlockSet)> {
        self.groups.range(first.0 / GROUP_UNITS..).flat_map(move |(number, group)| {
            let units = (0..GROUP_UNITS).map(move |nth| UnitId(number * GROUP_UNITS + nth));
            let units = units.filter(move |unit| *unit >= first);
            units.filter_map(|unit| Some((unit, group.sets[group.find(unit).ok()?])))
        })
    }

    /// Estimates the memory that the map takes.
    pub(super) fn bytes(&self) -> usize {
        let index = self.by_granules.len() * 3 * size_of::<u128>();
        self.len * size_of::<BlockSet>() + self.groups.len() * 3 * size_of::<Group>() + index
    }
}

impl Group {
    /// Returns the position of a unit in `sets`, or else the position at which it belongs.
    const fn find(&self, unit: UnitId) -> Result<usize, usize> {
        let at = (self.present & (bit(unit) - 1)).count_ones() as usize;
        if self.present & bit(unit) == 0 { Err(at) } else { Ok(at) }
    }
}

/// Returns a bit for each granule whose slots are all in `slots`.
fn granules_of(slots: BlockSet) -> u16 {
    let is_whole = |first: usize| (slots.0[first / 64] >> (first % 64)) as u16 == u16::MAX;
    (0..u16::BITS as usize).fold(0, |all, nth| all | u16::from(is_whole(nth * GRANULE_BLOCKS)) << nth)
}

const _: () = assert!(GRANULE_BLOCKS == u16::BITS as usize, "`granules_of` takes a granule for a `u16`");

const fn bit(unit: UnitId) -> u128 {
    1 << (unit.0 % GROUP_UNITS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_best_fit_is_the_shortest_aligned_hole_that_suffices_or_else_the_longest() {
        let mut map = FreeSlotMap::default();
        let hole = |first, count| BlockSet::from_range(crate::BlockRange::new(first, count).unwrap());
        map.set(UnitId(1), hole(1, 30));
        assert_eq!((map.granules(), map.best_fit(1)), (0, None));
        map.set(UnitId(2), hole(128, 128));
        map.set(UnitId(300), hole(40, 50));
        let found = [1, 2, 3, 16].map(|count| map.best_fit(count).map(|(unit, granules)| (unit.0, granules)).unwrap());
        assert_eq!((map.granules(), found), (10, [(300, 3..4), (300, 3..5), (2, 8..11), (2, 8..16)]));
        [2, 300].into_iter().for_each(|unit| map.set(UnitId(unit), BlockSet::EMPTY));
        assert_eq!((map.granules(), map.best_fit(1)), (0, None));
    }

    proptest! {
        #[test]
        fn the_map_behaves_like_a_btree_map(steps in prop::collection::vec((0..300_u32, 0..3_u64), 1..400)) {
            let mut map = FreeSlotMap::default();
            let mut model = BTreeMap::new();
            for (unit, word) in steps {
                let slots = BlockSet([word * u64::from(unit); 4]);
                let unit = UnitId(unit);
                prop_assert_eq!(map.get(unit), model.remove(&unit).unwrap_or_default());
                map.set(unit, slots);
                model.extend((!slots.is_empty()).then_some((unit, slots)));
            }
            prop_assert!(map.iter().eq(model.clone()));
            prop_assert!(map.iter_from(UnitId(130)).eq(model.clone().split_off(&UnitId(130))));
            prop_assert_eq!(map.len, model.len());
            prop_assert!(map.iter().rev().eq(model.into_iter().rev()));
        }
    }
}
