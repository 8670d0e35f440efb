//! Tells a client which chunks of a range are already zeros (safety rule S13), so that it need not send writes to zero
//! them.
//!
//! One query covers all chunks whose primary is this device, and is answered at once from memory: a chunk whose
//! row would have to be read counts as data. The query changes nothing and follows the rules of a read, so it needs
//! no ordering and may be duplicated or late.

use pflex_proto::{
    data::{IoHeader, MAX_ZEROS_CHUNKS, RefusalCode, ZerosReply},
    ids::{ChunkId, ChunkIndex, LayerId},
    layer_tree::View,
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::{candidate_query::may_have_data, heads::HeadLayers};
use crate::{
    io_authorization::{AdmissionError, Authorization, IoIntent},
    replication::ChunkEntry,
    store::{ChunkSummary, views::Reads},
    worker::{context::env::Env, pg::table::PgTable},
};

/// Returns which of the `chunks` chunks starting at `io.chunk` have their primary here and are zeros.
pub(crate) fn find_zeros(
    env: &Env,
    store: &mut Reads,
    pgs: &PgTable,
    heads: &mut HeadLayers,
    io: &IoHeader,
    chunks: u32,
    authorization: &Authorization,
) -> Result<ZerosReply, AdmissionError> {
    let last = chunks.checked_sub(1).and_then(|more| io.chunk.index.0.checked_add(more.into()));
    let Some(last) = last.filter(|_| chunks <= MAX_ZEROS_CHUNKS) else {
        return Err((
            RefusalCode::BadRange,
            format!("invalid range in a query for zeroed chunks: {chunks} chunks from {}", io.chunk),
        )
            .into());
    };
    let now = env.auth_context();
    let volume = authorization.check_valid(now)?;
    let chunk = |index| ChunkId { index: ChunkIndex(index), ..io.chunk };
    // An IO token that allows the first and last chunk allows those between. A volume's last chunk may be partial, so
    // check one byte.
    let pg = env.map.pg_of(volume, ChunkIndex(last)).unwrap_or(io.pg);
    authorization.check_io(&IoHeader { chunk: chunk(last), pg, offset: 0, length: 1, ..*io }, IoIntent::Write, now)?;
    let mut reply = ZerosReply::default();
    // A failed store's in-memory chunk tables are ahead of its disk and cannot be trusted.
    if store.poison().is_some() {
        return Ok(reply);
    }
    // If writes to the range are being held, report no zeros: the client then sends the writes, and they wait.
    let whole_last = IoHeader { chunk: chunk(last), offset: 0, length: CHUNK_SIZE, ..*io };
    let Some(head) = heads.head_for(&env.map, &whole_last, true) else { return Ok(reply) };
    let time = env.time();
    for (nth, chunk) in (0..).zip((io.chunk.index.0..=last).map(chunk)) {
        let chunk = ChunkId { layer: LayerId(0), ..chunk };
        let Some(replica) = env.map.pg_of(volume, chunk.index).and_then(|pg| pgs.get(&pg)) else { continue };
        let summary = store.summary(chunk);
        let found = summary.map(|summary| ChunkEntry { chunk, version: summary.entry().version });
        if replica.core.reads_zeros(time, pgs.leases(), found)
            && summary.is_none_or(|summary| shows_no_data(store, &summary, head.view.as_deref()))
        {
            reply.insert(nth);
        }
    }
    Ok(reply)
}

/// Whether a volume with this view is known to read no data from a stored chunk.
fn shows_no_data(store: &mut Reads, summary: &ChunkSummary, view: Option<&View>) -> bool {
    if !may_have_data(summary, view) {
        return true;
    }
    // Only the row tells whether zero markers hide all data of the lower layers.
    let Some(view) = view.filter(|_| !summary.is_plain() && store.read_ahead(summary.id)) else { return false };
    store.stack(summary.id).is_ok_and(|stack| stack.is_none_or(|stack| stack.first_data(view, 0).is_none()))
}

#[cfg(test)]
pub(super) mod tests {
    use std::{sync::Arc, time::Duration};

    use pflex_common::clock::MonotonicTime;
    use pflex_proto::ids::{
        Epoch, LogTime, OperationId, PgId, PoolId, Sequence, SessionId, Version, VolatilityId, VolumeId, VtreeId,
    };

    use super::*;
    use crate::{
        io_authorization::{test_authorization, test_map},
        replication::{CoreConfig, Event},
        store::{BlockRange, Client, Lane, OrderedWrite, Origin, Run},
        worker::{event_loop::Worker, testing},
    };

    pub(crate) const PG: PgId = PgId { pool: PoolId(1), index: pflex_proto::ids::PgIndex(0) };

    /// Returns a worker that holds the only replica of the test's 8-chunk volume.
    pub(crate) fn worker() -> Worker {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device, &meta);
        let (_commands, commands) = tokio::sync::mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        worker.env.map = Arc::new(test_map(1));
        worker.env.log_time.observe(1, LogTime(10), MonotonicTime::now());
        worker.pgs.get_or_create(worker.links.connected(), PG);
        worker
    }

    pub(crate) fn make_primary(worker: &mut Worker) {
        let config = CoreConfig {
            pg: PG,
            epoch: Epoch(1),
            primary: Some(worker.env.own.device),
            in_sync: vec![worker.env.own],
            min_in_sync: 1,
            volatility: VolatilityId(1),
            writeback: false,
            forced: false,
            needs_activation: false,
            coding: None,
        };
        worker.pgs.push(PG, Event::Config { config, joiners: Vec::new() });
        // Advance the test's clock until any read lease from before the device was opened has expired.
        let now = worker.env.time().plus(Duration::from_secs(60));
        let mut effects = Vec::new();
        while let Some((pg, _)) = worker.pgs.handle_next(|| now, &mut effects) {
            effects.drain(..).for_each(|effect| worker.execute(pg, effect));
        }
        assert!(worker.pgs[&PG].core.is_serving());
    }

    pub(crate) fn write(worker: &mut Worker, index: u64, sequence: u64, run: Run) {
        let client = Client { sdc: pflex_proto::ids::SdcId(3), volume: VolumeId(1) };
        let written = worker.store.apply(OrderedWrite {
            pg: PG,
            chunk: chunk(index),
            version: Version { epoch: Epoch(1), sequence: Sequence(sequence) },
            run,
            origin: Origin { client, operation: OperationId(sequence), low_water: OperationId(0) },
            watermark: Sequence(0),
            volatility: VolatilityId(1),
            lane: Lane::Client,
        });
        written.unwrap();
    }

    pub(crate) fn chunk(index: u64) -> ChunkId {
        ChunkId { vtree: VtreeId(1), index: ChunkIndex(index), ..ChunkId::default() }
    }

    fn query(worker: &mut Worker, first: u64, chunks: u32) -> Result<Vec<u32>, RefusalCode> {
        let io = IoHeader {
            session: SessionId(1),
            session_sequence: 1,
            volume: VolumeId(1),
            pg: PG,
            epoch: Epoch(1),
            chunk: chunk(first),
            offset: 4096,
            length: 4096,
        };
        let reply = find_zeros(
            &worker.env,
            worker.store.narrow(),
            &worker.pgs,
            &mut worker.heads,
            &io,
            chunks,
            &test_authorization(),
        );
        reply.map(|reply| reply.iter().collect()).map_err(|refused| refused.code)
    }

    #[test]
    fn a_primary_reports_empty_chunks_whose_last_write_is_committed() {
        let mut worker = worker();
        assert_eq!(query(&mut worker, 0, 8), Ok(vec![]), "the PG has no primary yet");
        make_primary(&mut worker);
        assert_eq!(query(&mut worker, 0, 8), Ok((0..8).collect()));
        write(&mut worker, 3, 1, Run::data(BlockRange::new(0, 1).unwrap(), vec![1; 4096].into()));
        write(&mut worker, 5, 2, Run::zeros(BlockRange::WHOLE));
        assert_eq!(query(&mut worker, 0, 8), Ok(vec![0, 1, 2, 4, 6, 7]), "3 has data, and 5 is not committed");
        assert_eq!(query(&mut worker, 4, 3), Ok(vec![0, 2]));
        let chunks = worker.store.stats().chunks;
        assert_eq!(chunks, 2, "the query changes nothing");
    }

    #[test]
    fn empty_or_out_of_bounds_ranges_are_refused() {
        let mut worker = worker();
        make_primary(&mut worker);
        for (first, chunks) in [(0, 0), (0, 9), (7, 2), (1, u32::MAX), (u64::MAX, 2), (0, MAX_ZEROS_CHUNKS + 1)] {
            assert_eq!(query(&mut worker, first, chunks), Err(RefusalCode::BadRange), "{chunks} from {first}");
        }
    }
}
