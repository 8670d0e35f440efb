//! A set of units that takes one bit per unit of the device.

use super::journal::record::UnitId;

/// A bitmap of units (1 MiB extents).
#[derive(Debug, Default)]
pub(super) struct UnitSet {
    words: Vec<u64>,
    /// All words before this one are zero.
    start: usize,
    len: usize,
}

impl UnitSet {
    /// Adds a unit. Returns `false` if the set has it already.
    pub(super) fn insert(&mut self, unit: UnitId) -> bool {
        let (word, bit) = locate(unit);
        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        let is_new = self.words[word] & bit == 0;
        self.words[word] |= bit;
        self.start = self.start.min(word);
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes a unit. Returns whether the set had it.
    pub(super) fn remove(&mut self, unit: UnitId) -> bool {
        let (word, bit) = locate(unit);
        let had = self.contains(unit);
        if had {
            self.words[word] &= !bit;
            self.len -= 1;
        }
        had
    }

    pub(super) fn contains(&self, unit: UnitId) -> bool {
        let (word, bit) = locate(unit);
        self.words.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Returns the lowest unit in the set.
    pub(super) fn first(&mut self) -> Option<UnitId> {
        if self.len == 0 {
            self.start = self.words.len();
        }
        while *self.words.get(self.start)? == 0 {
            self.start += 1;
        }
        Some(UnitId(self.start as u32 * u64::BITS + self.words[self.start].trailing_zeros()))
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }
}

const fn locate(unit: UnitId) -> (usize, u64) {
    ((unit.0 / u64::BITS) as usize, 1 << (unit.0 % u64::BITS))
}
