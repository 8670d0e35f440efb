//! The operations of one client that a placement group has executed, and that the client may still resend (S7).

use std::collections::VecDeque;

use pflex_proto::ids::{ChunkId, OperationId, Version};

/// Spare room beyond this many operations is freed once a burst is over.
const KEPT_CAPACITY: usize = 16;

/// One client's part of a PG's operation table. A write usually appends an id and drops the oldest, which costs a
/// queue far less than a tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClientOperations {
    /// The lowest id that the client may resend, once it has sent one.
    pub(super) low_water: Option<OperationId>,
    /// In ascending order of id, each id once.
    executed: VecDeque<Executed>,
}

/// An operation, and the write that executed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Executed {
    pub(super) id: OperationId,
    pub(super) version: Version,
    pub(super) chunk: ChunkId,
}

impl ClientOperations {
    /// Adds an operation, or replaces the one with its id.
    pub(super) fn insert(&mut self, operation: Executed) {
        if self.executed.back().is_none_or(|last| last.id < operation.id) {
            return self.executed.push_back(operation);
        }
        match self.executed.binary_search_by_key(&operation.id, |known| known.id) {
            Ok(at) => self.executed[at] = operation,
            Err(at) => self.executed.insert(at, operation),
        }
    }

    /// Raises the low-water mark, and drops the operations below the mark, which the client will never resend.
    pub(super) fn trim(&mut self, low_water: OperationId) {
        let mark = low_water.max(self.low_water.unwrap_or_default());
        self.low_water = Some(mark);
        while self.executed.pop_front_if(|oldest| oldest.id < mark).is_some() {}
        if self.executed.capacity() > KEPT_CAPACITY.max(4 * self.executed.len()) {
            self.executed.shrink_to(2 * self.executed.len());
        }
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&Executed) -> bool) {
        self.executed.retain(keeps);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Executed> {
        self.executed.iter()
    }

    /// Whether there is neither an operation nor a mark.
    pub(super) fn is_empty(&self) -> bool {
        self.executed.is_empty() && self.low_water.is_none()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pflex_proto::ids::Sequence;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Ids arrive late, twice, and below the mark.
        #[test]
        fn the_queue_agrees_with_a_sorted_map(steps in prop::collection::vec((0..64_u64, 0..8_u8), 0..200)) {
            let mut queue = ClientOperations::default();
            let mut map = BTreeMap::new();
            let mut mark = 0;
            for (sequence, (id, kind)) in (0..).zip(steps) {
                if kind == 0 {
                    queue.trim(OperationId(id / 2));
                    mark = (id / 2).max(mark);
                    map = map.split_off(&mark);
                    prop_assert_eq!(queue.low_water, Some(OperationId(mark)));
                } else {
                    let version = Version { sequence: Sequence(sequence), ..Version::ZERO };
                    let operation = Executed { id: OperationId(id), version, chunk: ChunkId::default() };
                    queue.insert(operation);
                    map.insert(id, operation);
                }
                prop_assert!(queue.iter().eq(map.values()));
            }
        }
    }
}
