//! Pages of a PG's list of chunk versions. A PG may have millions of chunks, so replicas list and compare them one
//! range of chunk ids at a time.

use std::ops::Bound;

use pflex_proto::ids::ChunkId;

use super::types::ChunkEntry;

/// A position between chunks, in the order of their ids.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum ListCursor {
    /// Before all chunks.
    #[default]
    Start,
    /// Just after this chunk, which need not exist.
    After(ChunkId),
    /// After all chunks.
    End,
}

/// The chunks between two positions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkRange {
    /// The position before the range's first chunk.
    pub from: ListCursor,
    /// The position after the range's last chunk.
    pub to: ListCursor,
}

impl ChunkRange {
    /// The range of all chunks.
    pub const ALL: Self = Self::after(ListCursor::Start);

    /// Returns the range of all chunks after a position.
    pub const fn after(from: ListCursor) -> Self {
        Self { from, to: ListCursor::End }
    }

    /// Returns whether the chunk is in this range.
    pub fn contains(self, chunk: ChunkId) -> bool {
        self.from < ListCursor::After(chunk) && ListCursor::After(chunk) <= self.to
    }

    /// Returns the range as bounds on chunk ids; `None` if it is empty.
    pub fn bounds(self) -> Option<(Bound<ChunkId>, Bound<ChunkId>)> {
        let bound = |cursor, of_chunk: fn(ChunkId) -> Bound<ChunkId>| match cursor {
            ListCursor::After(chunk) => of_chunk(chunk),
            ListCursor::Start | ListCursor::End => Bound::Unbounded,
        };
        (self.from < self.to).then(|| (bound(self.from, Bound::Excluded), bound(self.to, Bound::Included)))
    }
}

/// The local store's answer to `Effect::ListVersions`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionPage {
    /// The range for which `entries` is complete: the requested one, or a non-empty prefix of it.
    pub range: ChunkRange,
    /// The listed chunks, in any order.
    pub entries: Vec<ChunkEntry>,
    /// The number of the PG's chunks in `range`, listed or not. Used only to estimate progress.
    pub examined: usize,
    /// The number of chunks in the whole PG. Used only to estimate progress.
    pub pg_chunks: usize,
}

impl VersionPage {
    /// Returns a page that is the whole list.
    pub const fn whole(entries: Vec<ChunkEntry>) -> Self {
        Self { range: ChunkRange::ALL, examined: entries.len(), pg_chunks: entries.len(), entries }
    }

    /// Returns the range that follows this page; `None` if the page ends the list.
    pub fn rest(&self) -> Option<ChunkRange> {
        (self.range.to != ListCursor::End).then_some(ChunkRange::after(self.range.to))
    }
}
