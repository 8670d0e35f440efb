//! The chunk rows that a background scan has asked the store to read ahead.

use std::collections::VecDeque;

use pflex_proto::ids::ChunkId;

use crate::store::{Store, views::Reads};

/// Rows that one scan waits for at most: a quarter of the store's limit, which all scans share.
const MAX_ROWS: usize = 32;

/// Chunks in the order of a scan, each of which is handed back once its row has been read.
///
/// A row is requested only once. If the cache evicts it before its use, the store reads it synchronously, so a scan
/// makes progress with any cache size.
#[derive(Debug, Default)]
pub(crate) struct RowQueue(VecDeque<ChunkId>);

impl RowQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= MAX_ROWS
    }

    /// Queues a chunk and reads its row ahead. Returns `false` if this queue or the store's is full.
    pub(crate) fn push(&mut self, store: &mut Reads, chunk: ChunkId) -> bool {
        let is_queued = !self.is_full() && (store.read_ahead(chunk) || store.is_loading(chunk));
        self.0.extend(is_queued.then_some(chunk));
        is_queued
    }

    /// Returns whether [`Self::pop`] would return a chunk.
    pub(crate) fn has_arrival(&self, store: &Store) -> bool {
        self.0.front().is_some_and(|chunk| !store.is_loading(*chunk))
    }

    /// Removes the first chunk if its row has been read.
    pub(crate) fn pop(&mut self, store: &Store) -> Option<ChunkId> {
        if self.has_arrival(store) { self.0.pop_front() } else { None }
    }

    /// For a scan that needs one row at a time: requests the row of `chunk`, and returns whether it has been read.
    pub(crate) fn has_row(&mut self, store: &mut Reads, chunk: ChunkId) -> bool {
        if self.0.front() != Some(&chunk) {
            self.0.clear();
            self.push(store, chunk);
        }
        self.pop(store).is_some()
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&ChunkId) -> bool) {
        self.0.retain(keep);
    }
}
