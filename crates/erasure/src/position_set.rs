//! Sets of shard positions.

use std::fmt;

use crate::scheme::{Scheme, ShardPosition};

/// A set of positions. It ignores those that no scheme has.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct PositionSet(u16);

impl PositionSet {
    /// No position.
    pub const EMPTY: Self = Self(0);

    /// Adds a position.
    pub const fn insert(&mut self, position: ShardPosition) {
        self.0 |= bit(position);
    }

    /// Removes a position, if it is present.
    pub const fn remove(&mut self, position: ShardPosition) {
        self.0 &= !bit(position);
    }

    /// Whether the set has this position.
    pub const fn contains(self, position: ShardPosition) -> bool {
        self.0 & bit(position) != 0
    }

    /// The number of positions.
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set has no position.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the positions in ascending order.
    pub fn iter(self) -> impl Iterator<Item = ShardPosition> + Clone {
        (0..Scheme::MAX_SHARDS as u8).map(ShardPosition::new).filter(move |position| self.contains(*position))
    }

    /// Returns the subsets with 1 to `max_len` positions, the smallest first.
    pub(crate) fn subsets(self, max_len: usize) -> impl Iterator<Item = Self> {
        let all = (1..=self.0).filter(move |bits| bits & !self.0 == 0).map(Self);
        (1..=max_len).flat_map(move |len| all.clone().filter(move |subset| subset.len() == len))
    }
}

impl FromIterator<ShardPosition> for PositionSet {
    fn from_iter<I: IntoIterator<Item = ShardPosition>>(positions: I) -> Self {
        Self(positions.into_iter().fold(0, |bits, position| bits | bit(position)))
    }
}

impl fmt::Debug for PositionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(ShardPosition::index)).finish()
    }
}

const fn bit(position: ShardPosition) -> u16 {
    if position.index() < Scheme::MAX_SHARDS { 1 << position.index() } else { 0 }
}
