//! The scrub's position in one PG. It holds only the next few chunks, whatever the size of the PG.

use std::collections::VecDeque;

use pflex_proto::ids::{ChunkId, PgId};

use crate::{
    replication::{ChunkRange, ListCursor},
    store::{ChunkFilter, PoolPgCount, views::Reads},
};

/// Chunks whose metadata is read ahead of their scrub.
const READ_AHEAD: usize = 8;
/// Chunks taken from the store's index at a time.
const BATCH: usize = 64;

/// Yields a PG's chunks in the order of their ids. A chunk created behind the cursor is left to the next pass.
#[derive(Debug)]
pub(crate) struct ScrubCursor {
    pg: PgId,
    upcoming: VecDeque<ChunkId>,
    /// The end of `upcoming` in the store's index.
    listed: ListCursor,
    /// The number of chunks after `listed`, going by the PG's size when its scrub began.
    unlisted: usize,
}

impl ScrubCursor {
    pub(crate) fn new(store: &mut Reads, pg: PgId) -> Self {
        let mut cursor =
            Self { pg, upcoming: VecDeque::new(), listed: ListCursor::Start, unlisted: store.chunk_count(pg) };
        cursor.read_ahead(store);
        cursor
    }

    pub(crate) const fn pg(&self) -> PgId {
        self.pg
    }

    /// Estimates the number of chunks left. Zero only if there is none.
    pub(crate) fn remaining(&self) -> usize {
        self.upcoming.len() + if self.listed == ListCursor::End { 0 } else { self.unlisted.max(1) }
    }

    /// Returns the next chunk; `None` if there is none, or if its metadata is still being read.
    pub(crate) fn next(&mut self, store: &mut Reads) -> Option<ChunkId> {
        if self.upcoming.front().is_some_and(|chunk| store.is_loading(*chunk)) {
            return None;
        }
        let chunk = self.upcoming.pop_front();
        self.read_ahead(store);
        chunk
    }

    /// Drops the chunks that a PG split has moved to another PG.
    pub(crate) fn on_pg_split(&mut self, into: PoolPgCount) {
        self.upcoming.retain(|chunk| into.pg_of(self.pg, *chunk) == self.pg);
    }

    fn read_ahead(&mut self, store: &mut Reads) {
        if let Some(bounds) = ChunkRange::after(self.listed).bounds().filter(|_| self.upcoming.len() < READ_AHEAD) {
            let summaries = store.summaries(bounds, ChunkFilter::Pg(self.pg));
            let batch: Vec<_> = summaries.take(BATCH).map(|summary| summary.id).collect();
            self.listed = batch.get(BATCH - 1).map_or(ListCursor::End, |last| ListCursor::After(*last));
            self.unlisted = self.unlisted.saturating_sub(batch.len());
            self.upcoming.extend(batch);
        }
        for chunk in self.upcoming.iter().take(READ_AHEAD) {
            store.read_ahead(*chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::testing::many_chunks::{pg, worker_with_chunks};

    #[tokio::test]
    async fn each_chunk_of_the_pg_is_yielded_once_and_few_are_held() {
        let (mut worker, _reports) = worker_with_chunks(2, 200).await;
        let store = &mut worker.store;
        let mut cursor = ScrubCursor::new(store.narrow(), pg(1));
        let mut found = Vec::new();
        while cursor.remaining() > 0 {
            assert_eq!(cursor.remaining(), 200 - found.len());
            assert!(cursor.upcoming.len() < BATCH + READ_AHEAD);
            match cursor.next(store.narrow()) {
                Some(chunk) => found.push(chunk.index.0),
                None => drop(store.durable().await.unwrap()),
            }
        }
        assert_eq!(found, (1..400).step_by(2).collect::<Vec<_>>());
    }
}
