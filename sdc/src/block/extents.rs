//! The allocation map of a device, as a list of data and hole extents.

use pflex_proto::ids::ByteCount;

/// The allocation state of an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentState {
    /// The extent is allocated, or its state is unknown. Always safe to report.
    Data,
    /// The extent is unallocated and reads as zeros.
    Hole,
}

/// An entry of a block device's allocation map: consecutive bytes that are all data or all hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The extent's length in bytes; never zero.
    pub length: ByteCount,
    /// Whether the extent is data or a hole.
    pub state: ExtentState,
}

/// Builds a bounded list of extents, merging adjacent extents of the same state.
#[derive(Debug)]
pub struct Extents {
    list: Vec<Extent>,
    limit: usize,
    full: bool,
}

impl Extents {
    /// Creates an empty allocation map that takes at most `limit` extents.
    pub const fn new(limit: usize) -> Self {
        Self { list: Vec::new(), limit, full: false }
    }

    /// Appends an extent. Once an extent has exceeded the limit, it and all later ones are ignored.
    pub fn push(&mut self, state: ExtentState, length: u64) {
        if length == 0 || self.full {
            return;
        }
        let below_limit = self.list.len() < self.limit;
        match self.list.last_mut() {
            Some(last) if last.state == state => last.length.0 += length,
            Some(_) | None if below_limit => self.list.push(Extent { length: ByteCount(length), state }),
            Some(_) | None => self.full = true,
        }
    }

    /// Whether the allocation map has exceeded its limit of extents, so that further extents are ignored.
    pub const fn is_full(&self) -> bool {
        self.full
    }

    /// Returns the data and hole extents collected for the allocation map.
    pub fn into_list(self) -> Vec<Extent> {
        self.list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_are_one_extent_and_the_limit_ends_the_list() {
        let mut extents = Extents::new(2);
        for (state, length) in [(ExtentState::Hole, 5), (ExtentState::Hole, 3), (ExtentState::Data, 1)] {
            extents.push(state, length);
        }
        assert!(!extents.is_full());
        extents.push(ExtentState::Hole, 4);
        extents.push(ExtentState::Data, 4);
        assert!(extents.is_full());
        let list: Vec<_> = extents.into_list().iter().map(|extent| (extent.state, extent.length.0)).collect();
        assert_eq!(list, [(ExtentState::Hole, 8), (ExtentState::Data, 1)]);
    }
}
