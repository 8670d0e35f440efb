//! Narrows a long range down to its candidates: the chunks that may hold data, or may differ from a snapshot. Each
//! primary is asked once for a page of the range, and per-chunk requests follow only for the candidates.
//!
//! **Invariant (safety rule S13):** a chunk is left out only if a reply covers both its PG and its position. So a
//! failed query, an older server, a failover, a PG split or a volume move only adds candidates, and their own requests
//! wait, retry or fail as reads do.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures::future;
use pflex_proto::data::{CandidatesReply, MAX_CANDIDATES};
use pflex_proto::ids::{ChunkId, ChunkIndex, DeviceId, PgId, PgIndex, VolumeId, VtreeId};
use pflex_proto::sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of};
use tracing::debug;

use super::{Attempts, Target, Volume};
use crate::{
    block::ByteRange,
    engine::{
        link::{CandidateQuery, DeviceReply, Operation},
        split_into_chunks::{Layout, Part},
    },
};

const CHUNK: u64 = CHUNK_SIZE as u64;
/// A range of up to this many chunks is not worth the extra round trip: its per-chunk requests are all sent at once.
const MAX_UNFILTERED_CHUNKS: u64 = 16;
/// The smallest page that a device is asked for. The combined page ends at the lowest end of all replies, so with
/// smaller ones an uneven spread of candidates would end it early.
const MIN_DEVICE_LIMIT: usize = 64;
/// How long a ranged query is retried. Short, so that one unavailable primary does not hold up the others' chunks.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The candidates in a non-empty prefix of a range.
#[derive(Debug)]
pub(super) struct Page {
    /// The prefix that the page covers.
    pub(super) range: ByteRange,
    /// The candidates, in order and clipped to the range.
    pub(super) parts: Vec<Part>,
}

impl Volume {
    /// Returns the first page of `range`, with at most `limit` candidates. Without `since`, the rest of the page is
    /// durably zeros; with it, the rest is the same as in that snapshot.
    pub(super) async fn candidates(
        &self,
        range: ByteRange,
        since: Option<VolumeId>,
        limit: usize,
        allowed: Duration,
    ) -> Page {
        let layout = self.spec().layout;
        let span = range.offset.0 / CHUNK..range.end().0.div_ceil(CHUNK);
        if span.end - span.start <= MAX_UNFILTERED_CHUNKS.min(limit as u64) {
            return Page { range, parts: layout.parts(range).collect() };
        }
        let mut coverage = Coverage::new(layout, span.clone());
        // A request must address a chunk, so each device is asked from the first one for which it is the primary.
        let mut starts: BTreeMap<DeviceId, u64> = BTreeMap::new();
        for (pg, first) in coverage.uncovered() {
            if let Some((_, device)) = self.primary_of(pg) {
                starts.entry(device).and_modify(|start| *start = first.min(*start)).or_insert(first);
            }
        }
        let share = limit.div_ceil(starts.len().max(1)).clamp(MIN_DEVICE_LIMIT, MAX_CANDIDATES as usize);
        let query = CandidateQuery { end: ChunkIndex(span.end), since, limit: share as u32 };
        let queries = starts.values().map(|start| self.query_device(layout, *start, query, allowed.min(QUERY_TIMEOUT)));
        for (start, reply) in future::join_all(queries).await.into_iter().flatten() {
            coverage.add(start, &reply);
        }
        let (chunks, end) = coverage.into_page(limit);
        let clip = |chunks: Range<u64>| {
            let from = range.offset.0.max(chunks.start * CHUNK);
            ByteRange::new(from, range.end().0.min(chunks.end.saturating_mul(CHUNK)) - from)
        };
        let parts = chunks.into_iter().flat_map(|chunk| layout.parts(clip(chunk..chunk + 1))).collect();
        Page { range: clip(span.start..end), parts }
    }

    /// Sends a ranged query to the primary of chunk `start`. Returns `start` and the reply, or `None` on any failure.
    async fn query_device(
        &self,
        layout: Layout,
        start: u64,
        query: CandidateQuery,
        allowed: Duration,
    ) -> Option<(u64, Box<CandidatesReply>)> {
        let chunk = ChunkId { vtree: layout.vtree, layer: layout.layer, index: ChunkIndex(start) };
        let part = Part { pg: layout.pg_for(chunk), chunk, offset: 0, length: 1 };
        let mut attempts = CandidateAttempts { query, vtree: layout.vtree };
        let outcome = tokio::time::timeout(allowed, self.attempt(part, allowed, &mut attempts)).await;
        match outcome {
            // After a volume move, the reply's PGs are those of another tree and hold other chunks.
            Ok(Ok(DeviceReply::Candidates(reply))) if attempts.vtree == layout.vtree => Some((start, reply)),
            other => {
                debug!(volume = %self.id, %chunk, ?other, "a ranged query failed; asking about each chunk instead");
                None
            }
        }
    }
}

/// The retry hooks of a ranged query, which is idempotent.
struct CandidateAttempts {
    query: CandidateQuery,
    /// The tree that the latest attempt addressed.
    vtree: VtreeId,
}

impl Attempts for CandidateAttempts {
    fn next(&mut self, target: Target) -> Operation {
        self.vtree = target.vtree;
        Operation::Candidates(self.query)
    }
}

/// Combines the devices' replies into one page.
struct Coverage {
    layout: Layout,
    /// The chunks of the page. Its end is the lowest of all replies.
    span: Range<u64>,
    /// By PG index, the PG's first chunk in the range; `None` if it has none, or a reply covers the PG.
    uncovered: Vec<Option<u64>>,
    reported: Vec<u64>,
}

impl Coverage {
    fn new(layout: Layout, span: Range<u64>) -> Self {
        let mut uncovered = vec![None; layout.pg_count as usize];
        let mut unseen = uncovered.len();
        for chunk in span.clone() {
            let first = &mut uncovered[pg_index(layout, chunk)];
            unseen -= usize::from(first.is_none());
            first.get_or_insert(chunk);
            if unseen == 0 {
                break;
            }
        }
        Self { layout, span, uncovered, reported: Vec::new() }
    }

    /// Returns each PG that no reply covers, with its first chunk.
    fn uncovered(&self) -> impl Iterator<Item = (PgId, u64)> {
        let pg = |index| PgId { pool: self.layout.pool, index: PgIndex(index) };
        (0..).zip(&self.uncovered).filter_map(move |(index, first)| Some((pg(index), (*first)?)))
    }

    /// Adds the reply to a query from chunk `start`.
    fn add(&mut self, start: u64, reply: &CandidatesReply) {
        // With another PG count, the same indexes stand for other chunks.
        if reply.pg_count != self.layout.pg_count || reply.end.0 <= start {
            return;
        }
        let mut is_used = false;
        for pg in &reply.pgs {
            // If the route was stale, the PG may have chunks before `start`, which the reply says nothing about.
            let first = self.uncovered.get_mut(pg.0 as usize);
            is_used |= first.and_then(|first| first.take_if(|first| start <= *first)).is_some();
        }
        if is_used {
            self.span.end = self.span.end.min(reply.end.0);
            self.reported.extend(reply.chunks.iter().map(|chunk| chunk.0));
        }
    }

    /// Returns up to `limit` candidates in order, and the exclusive end of the page.
    fn into_page(self, limit: usize) -> (Vec<u64>, u64) {
        let Self { layout, span, uncovered, reported: mut chunks } = self;
        chunks.retain(|chunk| span.contains(chunk));
        if uncovered.iter().any(Option::is_some) {
            chunks.extend(span.clone().filter(|chunk| uncovered[pg_index(layout, *chunk)].is_some()).take(limit + 1));
        }
        chunks.sort_unstable();
        chunks.dedup();
        let end = chunks.get(limit).copied().unwrap_or(span.end);
        chunks.truncate(limit);
        (chunks, end)
    }
}

const fn pg_index(layout: Layout, chunk: u64) -> usize {
    pg_of(layout.vtree, ChunkIndex(chunk), layout.pg_count).0 as usize
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{LayerId, PoolId};

    use super::*;

    const LAYOUT: Layout = Layout { pool: PoolId(1), pg_count: 4, vtree: VtreeId(9), layer: LayerId(0) };

    fn reply(pgs: &[u32], end: u64, chunks: &[u64]) -> CandidatesReply {
        let pgs = pgs.iter().copied().map(PgIndex);
        let chunks = chunks.iter().copied().map(ChunkIndex);
        CandidatesReply { pg_count: 4, pgs: pgs.collect(), end: ChunkIndex(end), chunks: chunks.collect() }
    }

    fn page(replies: &[(u64, CandidatesReply)], limit: usize) -> (Vec<u64>, u64) {
        let mut coverage = Coverage::new(LAYOUT, 10..100);
        replies.iter().for_each(|(start, reply)| coverage.add(*start, reply));
        coverage.into_page(limit)
    }

    #[test]
    fn a_page_ends_with_its_shortest_reply_or_at_the_limit() {
        let replies = [(10, reply(&[0, 1], 500, &[3, 40, 70])), (10, reply(&[2, 3, 77], 60, &[20, 50]))];
        assert_eq!(page(&replies, 9), (vec![20, 40, 50], 60));
        assert_eq!(page(&replies, 2), (vec![20, 40], 50));
        assert_eq!(page(&[], 3), (vec![10, 11, 12], 13));
    }

    #[test]
    fn every_chunk_of_a_pg_that_no_reply_covers_from_its_start_is_a_candidate() {
        let of_pg: Vec<_> = (10..100).filter(|chunk| pg_index(LAYOUT, *chunk) == 3).collect();
        let with = |other| page(&[(10, reply(&[0, 1, 2], 100, &[])), other], 100);
        assert_eq!(with((of_pg[0], reply(&[3], 100, &[]))), (vec![], 100));
        for (why, other) in [
            ("an older server", (10, CandidatesReply::default())),
            ("not the primary", (10, reply(&[2], 50, &[]))),
            ("a late start", (of_pg[0] + 1, reply(&[3], 100, &[]))),
            ("a PG split", (10, CandidatesReply { pg_count: 8, ..reply(&[3], 100, &[]) })),
            ("an empty page", (10, reply(&[3], 10, &[]))),
        ] {
            assert_eq!(with(other), (of_pg.clone(), 100), "{why}");
        }
    }
}
