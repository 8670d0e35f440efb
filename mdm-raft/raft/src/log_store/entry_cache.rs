//! A cache of the newest log entries. Replication and apply read entries right after they are appended; without the
//! cache each reader would look them up, verify and decode them again.
//!
//! The cache is always a contiguous suffix of the log. It is small: followers that lag further are served from the
//! database.

use std::collections::VecDeque;

use openraft::EntryPayload;

use crate::openraft_types::Entry;

/// Maximum cached Raft log entries: several replication batches.
const MAX_ENTRIES: usize = 2_048;
/// Maximum bytes of cached Raft log entries.
const MAX_BYTES: usize = 8 << 20;
/// Estimated size of a Raft log entry without its command.
const ENVELOPE: usize = 64;

/// A cache of the newest Raft log entries, oldest first.
pub(super) struct EntryCache {
    entries: VecDeque<Entry>,
    bytes: usize,
    capacity: usize,
}

impl Default for EntryCache {
    fn default() -> Self {
        Self::with_capacity(MAX_ENTRIES)
    }
}

impl EntryCache {
    pub(super) const fn with_capacity(capacity: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, capacity }
    }

    /// Adds an appended entry. The cache is cleared first if the entry does not follow the last one.
    pub(super) fn push(&mut self, entry: Entry) {
        if self.entries.back().is_some_and(|last| last.log_id.index + 1 != entry.log_id.index) {
            *self = Self::with_capacity(self.capacity);
        }
        self.bytes += size(&entry);
        self.entries.push_back(entry);
        while self.entries.len() > self.capacity || (self.bytes > MAX_BYTES && self.entries.len() > 1) {
            self.pop_front();
        }
    }

    /// Drops the cached Raft log entries after `last`.
    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        while self.entries.back().is_some_and(|entry| Some(entry.log_id.index) > last) {
            let entry = self.entries.pop_back();
            self.bytes -= entry.as_ref().map_or(0, size);
        }
    }

    /// Drops the cached Raft log entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= upto) {
            self.pop_front();
        }
    }

    /// The cached Raft log entries of `start..end`, up to `limit_bytes` but at least one; `None` if some may be in the
    /// database only.
    pub(super) fn read(&self, start: u64, end: u64, limit_bytes: usize) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.log_id.index;
        let from = usize::try_from(start.checked_sub(first)?).ok()?;
        let mut bytes = 0;
        let mut found = Vec::new();
        for entry in self.entries.iter().skip(from).take_while(|entry| entry.log_id.index < end) {
            bytes += size(entry);
            if bytes > limit_bytes && !found.is_empty() {
                break;
            }
            found.push(entry.clone());
        }
        Some(found)
    }

    fn pop_front(&mut self) {
        let entry = self.entries.pop_front();
        self.bytes -= entry.as_ref().map_or(0, size);
    }
}

fn size(entry: &Entry) -> usize {
    let command = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.command.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    command + ENVELOPE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{openraft_types::log_id, tests::harness::entry};

    fn filled(range: std::ops::Range<u64>) -> EntryCache {
        let mut cache = EntryCache::default();
        range.for_each(|index| cache.push(entry(1, index)));
        cache
    }

    fn indexes(found: Option<Vec<Entry>>) -> Option<Vec<u64>> {
        found.map(|entries| entries.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn evicted_entries_are_left_to_the_database() {
        let cache = filled(5..10);
        assert_eq!(indexes(cache.read(5, 8, usize::MAX)), Some(vec![5, 6, 7]));
        assert_eq!(indexes(cache.read(8, 99, usize::MAX)), Some(vec![8, 9]));
        assert_eq!(indexes(cache.read(8, 99, 1)), Some(vec![8]), "at least one");
        assert_eq!(indexes(cache.read(10, 11, usize::MAX)), Some(vec![]));
        assert_eq!(cache.read(4, 8, usize::MAX), None);
        assert_eq!(EntryCache::default().read(1, 2, usize::MAX), None);
        let many = filled(0..MAX_ENTRIES as u64 + 3);
        assert_eq!((many.read(2, 4, usize::MAX), indexes(many.read(3, 4, usize::MAX))), (None, Some(vec![3])));
    }

    #[test]
    fn the_cache_is_truncated_and_purged_like_the_log() {
        let mut cache = filled(5..10);
        cache.truncate_after(Some(7));
        cache.push(Entry { log_id: log_id(2, 8), ..entry(1, 8) });
        assert_eq!(cache.read(8, 9, usize::MAX).unwrap()[0].log_id, log_id(2, 8), "not the truncated entry");
        cache.purge(6);
        assert_eq!((cache.read(6, 9, usize::MAX), indexes(cache.read(7, 9, usize::MAX))), (None, Some(vec![7, 8])));
        cache.push(entry(3, 20));
        assert_eq!((cache.read(8, 21, usize::MAX), indexes(cache.read(20, 21, usize::MAX))), (None, Some(vec![20])));
        cache.truncate_after(None);
        assert_eq!((cache.bytes, cache.entries.len()), (0, 0));
    }
}
