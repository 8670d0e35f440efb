//! The resident directory: the location of every record in the heap, in about 18 bytes each.

use std::collections::BTreeMap;

use super::key::{Key, Location};

/// A leaf splits beyond this many entries.
const LEAF_ENTRIES: usize = if cfg!(test) { 4 } else { 256 };
/// Leaves grow by this many entries, because doubling would waste a quarter of the memory.
const GROWTH: usize = 16;
/// A leaf's share of the tree's nodes, and its allocation's overhead.
const LEAF_OVERHEAD: usize = 112;

/// Tails in ascending order, with their locations.
type Leaf = Vec<(u64, Location)>;

/// A sorted map from keys to locations.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// No leaf is empty. A leaf has entries of its key's group, from its key up to the next leaf's.
    leaves: BTreeMap<Key, Leaf>,
    len: usize,
}

impl Directory {
    /// Returns about how many bytes a sweep writes for the directory.
    pub(super) fn encoded_bytes(&self) -> usize {
        self.len * size_of::<(u64, Location)>() + self.leaves.len() * Key::BYTES
    }

    /// Estimates the memory that the directory takes.
    pub(super) fn resident_bytes(&self) -> usize {
        self.len * (size_of::<(u64, Location)>() + 1) + self.leaves.len() * LEAF_OVERHEAD
    }

    pub(super) fn get(&self, key: Key) -> Option<Location> {
        let (_, leaf) = self.leaves.range(..=key).next_back().filter(|(first, _)| first.group == key.group)?;
        search(leaf, key).ok().map(|at| leaf[at].1)
    }

    /// Sets a key's location, or removes it for [`Location::DELETED`]. Returns its previous location.
    pub(super) fn set(&mut self, key: Key, location: Location) -> Option<Location> {
        let is_deleted = location == Location::DELETED;
        let covering = self.leaves.range_mut(..=key).next_back().filter(|(first, _)| first.group == key.group);
        let Some((&first, leaf)) = covering else {
            if !is_deleted {
                self.leaves.insert(Key { tail: 0, ..key }, vec![(key.tail, location)]);
                self.len += 1;
            }
            return None;
        };
        match search(leaf, key) {
            Ok(at) if is_deleted => {
                let (_, previous) = leaf.remove(at);
                self.len -= 1;
                if leaf.is_empty() {
                    self.leaves.remove(&first);
                } else if leaf.capacity() > leaf.len() + 2 * GROWTH {
                    leaf.shrink_to_fit();
                }
                Some(previous)
            }
            Ok(at) => Some(std::mem::replace(&mut leaf[at].1, location)),
            Err(_) if is_deleted => None,
            Err(at) => {
                if leaf.len() == leaf.capacity() {
                    leaf.reserve_exact(GROWTH.min(leaf.len()));
                }
                leaf.insert(at, (key.tail, location));
                self.len += 1;
                if leaf.len() > LEAF_ENTRIES {
                    let upper = leaf.split_off(leaf.len() / 2);
                    leaf.shrink_to_fit();
                    self.leaves.insert(Key { tail: upper[0].0, ..key }, upper);
                }
                None
            }
        }
    }

    /// Iterates in order over the entries from `from` on.
    pub(super) fn from(&self, from: Key) -> impl Iterator<Item = (Key, Location)> {
        let first = self.leaves.range(..=from).next_back().map_or(from, |(first, _)| *first);
        self.leaves.range(first..).flat_map(move |(first, leaf)| {
            let key = move |tail| Key { group: first.group, tail };
            let skipped = if *first < from { leaf.partition_point(|(tail, _)| key(*tail) < from) } else { 0 };
            leaf[skipped..].iter().map(move |(tail, location)| (key(*tail), *location))
        })
    }
}

fn search(leaf: &Leaf, key: Key) -> Result<usize, usize> {
    leaf.binary_search_by_key(&key.tail, |(tail, _)| *tail)
}
