//! Finds the byte ranges that overlap a given one, without visiting the others.

use std::collections::BTreeMap;

use crate::block::ByteRange;

/// Ranges that may overlap one another, each under a key of its own.
///
/// The ranges are grouped by the binary logarithm of their length. In each group, only those that begin within the
/// group's greatest length before a range can reach it. So one long range does not slow the search among short ones.
#[derive(Debug)]
pub(super) struct RangeIndex<K> {
    /// Indexed by the logarithm; by offset and key, the ranges' lengths.
    groups: Vec<BTreeMap<(u64, K), u64>>,
    /// A bit for each group that is not empty.
    used: u64,
}

impl<K> Default for RangeIndex<K> {
    fn default() -> Self {
        Self { groups: Vec::new(), used: 0 }
    }
}

impl<K: Copy + Ord + Default> RangeIndex<K> {
    pub(super) fn insert(&mut self, range: ByteRange, key: K) {
        let group = group_of(range);
        if self.groups.len() <= group {
            self.groups.resize_with(group + 1, BTreeMap::new);
        }
        self.groups[group].insert((range.offset.0, key), range.length.0);
        self.used |= 1 << group;
    }

    /// Removes a range that was inserted under `key`.
    pub(super) fn remove(&mut self, range: ByteRange, key: K) {
        let group = group_of(range);
        self.groups[group].remove(&(range.offset.0, key));
        if self.groups[group].is_empty() {
            self.used &= !(1 << group);
        }
    }

    /// Returns the keys of the ranges that have a byte in common with `range`. The default key must be the least.
    pub(super) fn overlapping(&self, range: ByteRange) -> impl Iterator<Item = K> {
        let without_lowest = |bits: &u64| Some(bits & bits.wrapping_sub(1));
        let used = std::iter::successors(Some(self.used), without_lowest).take_while(|bits| *bits != 0);
        used.map(u64::trailing_zeros).flat_map(move |group| {
            let longest = u64::MAX >> (u64::BITS - 1 - group);
            self.groups[group as usize]
                .range((range.offset.0.saturating_sub(longest), K::default())..)
                .take_while(move |((offset, _), _)| *offset < range.end().0)
                .filter(move |((offset, _), length)| ByteRange::new(*offset, **length).overlaps(range))
                .map(|((_, key), _)| *key)
        })
    }
}

fn group_of(range: ByteRange) -> usize {
    range.length.0.checked_ilog2().unwrap_or(0) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lengths around each power of two, at offsets where ranges of that length touch, and at the end of the numbers.
    fn any_range() -> impl Strategy<Value = ByteRange> {
        let number = || (prop_oneof![0u32..6, 0u32..64], 0u64..3).prop_map(|(power, add)| (1 << power) - 1 + add);
        (number(), number(), any::<bool>()).prop_map(|(offset, length, is_last): (u64, u64, bool)| {
            let last = u64::MAX - length;
            ByteRange::new(if is_last { last.saturating_sub(offset) } else { offset.min(last) }, length)
        })
    }

    proptest! {
        #![proptest_config(pflex_proto::test_seed::proptest_config())]

        #[test]
        fn it_finds_what_a_scan_of_all_ranges_finds(
            script in proptest::collection::vec((any_range(), any::<Option<prop::sample::Index>>()), 1..80),
        ) {
            let mut index = RangeIndex::default();
            let mut all = Vec::new();
            for (key, (range, removed)) in script.into_iter().enumerate() {
                index.insert(range, key);
                all.push((key, range));
                if let Some(removed) = removed.filter(|_| key % 2 == 0) {
                    let (key, range) = all.remove(removed.index(all.len()));
                    index.remove(range, key);
                }
                let mut found: Vec<_> = index.overlapping(range).collect();
                found.sort_unstable();
                let scanned: Vec<_> = all.iter().filter(|(_, it)| it.overlaps(range)).map(|(key, _)| *key).collect();
                prop_assert_eq!(found, scanned);
            }
        }
    }
}
