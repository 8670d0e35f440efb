//! Answers a client's ranged query: which chunks may hold data, or may differ from a snapshot (safety rule S13).
//!
//! The answer comes at once from the store's resident index, with bounded work and no row reads. It may list too many
//! chunks, never too few. It covers only the PGs whose reads this device may answer; the client asks about the chunks
//! of all other PGs one by one.

use std::ops::Range;

use pflex_proto::{
    data::{CandidatesReply, CandidatesRequest, IoHeader, MAX_CANDIDATES, RefusalCode},
    ids::{ChunkId, ChunkIndex, LayerId, PgId, PgIndex},
    layer_tree::View,
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use super::heads::HeadLayers;
use crate::{
    io_authorization::{AdmissionError, Authorization},
    replication::ChunkEntry,
    store::{ChunkFilter, ChunkSummary, Store},
    worker::{
        context::env::Env,
        pg::{
            split::{PgCountComparison, compare_pg_counts},
            table::PgTable,
        },
    },
};

const CHUNK: u64 = CHUNK_SIZE as u64;
/// The chunks that a page spans from its first stored one (2 TiB). Bounds the time that the index's filter takes to
/// about a millisecond.
const MAX_SPAN: u64 = 1 << 21;
/// The chunks that pass the index's filter in one page. Each costs far more than a skipped one.
const MAX_EXAMINED: usize = if cfg!(test) { 2 } else { 8192 };
/// The layer numbers that are tested one by one for a chunk whose summary cannot list its layers.
const MAX_TESTED_LAYERS: u32 = 64;

/// Returns the first page of candidates for an admitted request.
pub(crate) fn find_candidates(
    env: &Env,
    store: &Store,
    pgs: &PgTable,
    heads: &mut HeadLayers,
    request: &CandidatesRequest,
    authorization: &Authorization,
) -> Result<CandidatesReply, AdmissionError> {
    let CandidatesRequest { io, end, since, limit } = *request;
    let volume = authorization.check_valid(env.auth_context())?;
    let token = authorization.token();
    // A per-io token names only where the query starts (safety rule S21).
    let size = if token.plan.is_some() { volume.size.0 } else { volume.size.0.min(token.to.0) };
    let span = io.chunk.index.0..end.0.min(size.div_ceil(CHUNK));
    if span.is_empty() || !(1..=MAX_CANDIDATES).contains(&limit) {
        let why = format!("invalid ranged query: up to {limit} chunks from {} to {end}", io.chunk);
        return Err((RefusalCode::BadRange, why).into());
    }
    let stack = |index| ChunkId { layer: LayerId(0), index: ChunkIndex(index), ..io.chunk };
    let last = span.end - 1;
    let last_read = IoHeader { chunk: stack(last), offset: 0, length: (size - last * CHUNK).min(CHUNK) as u32, ..io };
    // Cover nothing while reads of the range are held (layer rule L15), if the index of a failed store is ahead of its
    // disk, or if the map's PGs are larger than those that are served here (safety rule S25).
    let (Some(head), Some(pool), None, PgCountComparison::Equal | PgCountComparison::Split(_)) = (
        heads.head_for(&env.map, &last_read, false),
        env.map.pools.get(&volume.pool),
        store.poison(),
        compare_pg_counts(env, store),
    ) else {
        return Ok(CandidatesReply::default());
    };
    let time = env.time();
    let readable = |index| {
        let replica = pgs.get(&PgId { pool: pool.id, index: PgIndex(index) })?;
        replica.core.may_read(time, pgs.leases()).then_some(&replica.core)
    };
    let cores: Vec<_> = (0..pool.pg_count).map(readable).collect();
    let core_of = |chunk: ChunkId| cores[pg_of(chunk.vtree, chunk.index, pool.pg_count).0 as usize];

    let first = store.summaries(stack(span.start)..stack(span.end), ChunkFilter::All).next();
    let span = span.start..first.map_or(span.end, |first| span.end.min(first.id.index.0 + MAX_SPAN));
    let summaries = |filter| store.summaries(stack(span.start)..stack(span.end), filter);
    let mut page = Page { span: span.clone(), limit: limit as usize, chunks: Vec::new() };
    match (since.map(|since| heads.view(since)), head.view) {
        (None, view) => page.scan(summaries(ChunkFilter::All), |summary| {
            let found = Some(ChunkEntry { chunk: summary.id, version: summary.entry().version });
            core_of(summary.id).is_some_and(|core| {
                may_have_data(summary, view.as_deref()) || !core.reads_zeros(time, pgs.leases(), found)
            })
        }),
        (Some(Some(base)), Some(view)) => {
            if let Some(lowest) = view.lowest_difference(&base, ChunkIndex(span.end - 1)) {
                page.scan(summaries(ChunkFilter::LayerAtLeast(lowest)), |summary| {
                    core_of(summary.id).is_some() && may_differ(summary, (&view, &base), lowest)
                });
            }
        }
        (Some(None), _) | (Some(Some(_)), None) => return Ok(CandidatesReply::default()),
    }
    // An uncommitted trim may have removed a layer from the index, and can still be rolled back (safety rule S5).
    let in_flight = cores.iter().flatten().flat_map(|core| core.chunks_in_flight());
    page.add(in_flight.filter(|chunk| chunk.vtree == io.chunk.vtree).map(|chunk| chunk.index));
    let covered = (0..).zip(&cores).filter_map(|(index, core)| core.map(|_| PgIndex(index))).collect();
    Ok(CandidatesReply { pg_count: pool.pg_count, pgs: covered, end: ChunkIndex(page.span.end), chunks: page.chunks })
}

/// Whether a volume with this view may read data from the chunk. Without a view, the volume has only layer 0.
pub(in crate::worker) fn may_have_data(summary: &ChunkSummary, view: Option<&View>) -> bool {
    view.map_or(summary.allocated_blocks() > 0, |view| may_differ(summary, (view, &View::default()), LayerId(0)))
}

/// Whether the chunk may have a layer of which two views see different blocks. They agree on all layers below `lowest`.
fn may_differ(summary: &ChunkSummary, (one, other): (&View, &View), lowest: LayerId) -> bool {
    let differs = |layer| one.blocks(layer, summary.id.index) != other.blocks(layer, summary.id.index);
    let top = summary.top_layer();
    summary.blocks() > 0
        && match summary.layers() {
            Some(layers) => layers.into_iter().any(differs),
            None if top.0.saturating_sub(lowest.0) > MAX_TESTED_LAYERS => true,
            None => (lowest.0..=top.0).map(LayerId).any(|layer| summary.may_have(layer) && differs(layer)),
        }
}

/// The candidates found so far. The span ends before the first chunk that was not examined or did not fit.
struct Page {
    span: Range<u64>,
    limit: usize,
    chunks: Vec<ChunkIndex>,
}

impl Page {
    fn scan(&mut self, summaries: impl Iterator<Item = ChunkSummary>, is_candidate: impl Fn(&ChunkSummary) -> bool) {
        for (examined, summary) in summaries.enumerate() {
            if examined == MAX_EXAMINED || self.chunks.len() == self.limit {
                self.span.end = summary.id.index.0;
                return;
            }
            if is_candidate(&summary) {
                self.chunks.push(summary.id.index);
            }
        }
    }

    fn add(&mut self, chunks: impl Iterator<Item = ChunkIndex>) {
        self.chunks.extend(chunks.filter(|chunk| self.span.contains(&chunk.0)));
        self.chunks.sort_unstable();
        self.chunks.dedup();
        self.span.end = self.chunks.get(self.limit).map_or(self.span.end, |chunk| chunk.0);
        self.chunks.truncate(self.limit);
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{Epoch, SessionId, VolumeId};

    use super::*;
    use crate::{
        io_authorization::test_authorization,
        store::{BlockRange, Run},
        worker::{
            event_loop::Worker,
            io::zero_chunk_query::tests::{PG, chunk, make_primary, worker, write},
        },
    };

    /// Returns the number of covered PGs, the candidates and the end of the page.
    fn query(worker: &mut Worker, span: Range<u64>, limit: u32) -> Result<(usize, Vec<u64>, u64), RefusalCode> {
        let session = SessionId(1);
        let volume = VolumeId(1);
        let chunk = chunk(span.start);
        let io =
            IoHeader { session, session_sequence: 1, volume, pg: PG, epoch: Epoch(1), chunk, offset: 0, length: 1 };
        let request = CandidatesRequest { io, end: ChunkIndex(span.end), since: None, limit };
        let Worker { env, store, pgs, heads, .. } = worker;
        let reply = find_candidates(env, store, pgs, heads, &request, &test_authorization()).map_err(|it| it.code)?;
        Ok((reply.pgs.len(), reply.chunks.iter().map(|chunk| chunk.0).collect(), reply.end.0))
    }

    #[test]
    fn only_a_primary_answers_and_it_lists_data_and_uncommitted_trims_in_pages() {
        let mut worker = worker();
        write(&mut worker, 3, 1, Run::data(BlockRange::new(0, 1).unwrap(), vec![1; 4096].into()));
        assert_eq!(query(&mut worker, 0..8, 9), Ok((0, vec![], 8)), "the PG has no primary yet");
        let mut worker = self::worker();
        make_primary(&mut worker);
        assert_eq!(query(&mut worker, 0..u64::MAX, 9), Ok((1, vec![], 8)), "the page ends with the volume");
        write(&mut worker, 3, 1, Run::data(BlockRange::new(0, 1).unwrap(), vec![1; 4096].into()));
        write(&mut worker, 5, 2, Run::zeros(BlockRange::WHOLE));
        assert_eq!(query(&mut worker, 0..8, 9), Ok((1, vec![3, 5], 8)));
        assert_eq!(query(&mut worker, 0..8, 1), Ok((1, vec![3], 5)));
        assert_eq!(query(&mut worker, 4..5, 1), Ok((1, vec![], 5)));
        for (span, limit) in [(3..3, 1), (8..9, 1), (u64::MAX..u64::MAX, 1), (0..8, 0), (0..8, MAX_CANDIDATES + 1)] {
            assert_eq!(query(&mut worker, span, limit), Err(RefusalCode::BadRange));
        }
    }

    #[test]
    fn a_page_examines_a_bounded_number_of_chunks() {
        let mut worker = worker();
        write(&mut worker, 0, 1, Run::zeros(BlockRange::WHOLE));
        let mut summary = worker.store.summary(chunk(0)).unwrap();
        let endless = (0..).map(|index| {
            summary.id = chunk(index);
            summary
        });
        let mut page = Page { span: 0..u64::MAX, limit: 1, chunks: Vec::new() };
        page.scan(endless, |_| false);
        assert_eq!(page.span, 0..MAX_EXAMINED as u64);
    }
}
