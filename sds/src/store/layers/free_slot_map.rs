//! A map from packed units to their free slots, at 33 bytes per unit.
//!
//! After snapshots are deleted, most packed units of a device may have holes. A `BTreeMap` of them would take twice as
//! much.

use std::collections::BTreeMap;

use crate::store::{block_bitmap::BlockSet, journal::record::UnitId};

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
}

impl FreeSlotMap {
    /// Returns a unit's free slots, which are none if the map lacks the unit.
    pub(super) fn get(&self, unit: UnitId) -> BlockSet {
        let found = self.groups.get(&(unit.0 / GROUP_UNITS)).and_then(|group| Some(group.sets[group.find(unit).ok()?]));
        found.unwrap_or_default()
    }

    /// Replaces a unit's free slots. An empty set removes the unit.
    pub(super) fn set(&mut self, unit: UnitId, slots: BlockSet) {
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
        self.len * size_of::<BlockSet>() + self.groups.len() * 3 * size_of::<Group>()
    }
}

impl Group {
    /// Returns the position of a unit in `sets`, or else the position at which it belongs.
    const fn find(&self, unit: UnitId) -> Result<usize, usize> {
        let at = (self.present & (bit(unit) - 1)).count_ones() as usize;
        if self.present & bit(unit) == 0 { Err(at) } else { Ok(at) }
    }
}

const fn bit(unit: UnitId) -> u128 {
    1 << (unit.0 % GROUP_UNITS)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_map_behaves_like_a_btree_map(steps in prop::collection::vec((0..300_u32, 0..3_u64), 1..400)) {
            let (mut map, mut model) = (FreeSlotMap::default(), BTreeMap::new());
            for (unit, word) in steps {
                let (unit, slots) = (UnitId(unit), BlockSet([word * u64::from(unit); 4]));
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
