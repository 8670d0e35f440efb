//! Tells a client which chunks of a range are already zeros (S13), so that it need not send writes to zero them.
//!
//! One query covers all chunks whose primary is this device, and is answered at once from memory. It changes nothing
//! and follows the rules of a read, so it needs no ordering and may be duplicated or late.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use bytes::Bytes;
use pflex_common::frames::Frame;
use pflex_proto::{
    data::{IoHeader, MAX_ZEROS_CHUNKS, RefusalCode, ZerosReply, ZerosRequest},
    frame::FrameKind,
    geometry::CHUNK_SIZE,
    ids::{ChunkId, ChunkIndex, LayerId},
    token,
};

use super::{clients::malformed, worker::Worker};
use crate::{
    admission::{Authority, ConnectionId, Intent, Refused, Surroundings},
    replication::ChunkEntry,
};

impl Worker {
    pub(super) fn on_zeros(&mut self, id: ConnectionId, frame: &Frame) -> Result<(), Refused> {
        let ZerosRequest { io, chunks } = token::unsealed(&frame.body).map_err(malformed)?;
        let (_, authority) = self.admit(id, &io, Intent::Write, None, frame)?;
        let reply = self.zeros(&io, chunks, &authority)?;
        self.counters.reads.fetch_add(1, Relaxed);
        self.counters.completed.fetch_add(1, Relaxed);
        self.note_use(authority.token().id, false, 0);
        self.connections.push(id, FrameKind::ZerosReply, frame.header.request_id, &reply, Bytes::new());
        Ok(())
    }

    /// Returns which of the `chunks` chunks starting at `io.chunk` have their primary here and are zeros.
    fn zeros(&mut self, io: &IoHeader, chunks: u32, authority: &Authority) -> Result<ZerosReply, Refused> {
        let last = chunks.checked_sub(1).and_then(|more| io.chunk.index.0.checked_add(more.into()));
        let Some(last) = last.filter(|_| chunks <= MAX_ZEROS_CHUNKS) else {
            return Err((RefusalCode::BadRange, format!("{chunks} chunks from {} are no range", io.chunk)).into());
        };
        let map = Arc::clone(&self.map);
        let now = Surroundings { map: &map, heard: self.surroundings().heard };
        let volume = authority.is_in_force(now)?;
        let chunk = |index| ChunkId { index: ChunkIndex(index), ..io.chunk };
        // A token that allows the first and last chunk allows those between. A volume's last chunk may be partial, so
        // check one byte.
        let pg = self.map.pg_of(volume, ChunkIndex(last)).unwrap_or(io.pg);
        authority.allows(&IoHeader { chunk: chunk(last), pg, offset: 0, length: 1, ..*io }, Intent::Write, now)?;
        let mut reply = ZerosReply::default();
        // A failed store's tables are ahead of its disk and cannot be trusted.
        if self.store.poison().is_some() {
            return Ok(reply);
        }
        // If writes to the range are being held, report no zeros: the client then sends the writes, and they wait.
        let whole_last = IoHeader { chunk: chunk(last), offset: 0, length: CHUNK_SIZE, ..*io };
        let Some(head) = self.head_for(&whole_last, true) else { return Ok(reply) };
        let has_data = |place| match &head.view {
            None => self.store.has_unit(place),
            Some(view) => self.store.place(place).is_some_and(|place| place.first_data(view, 0).is_some()),
        };
        let time = self.time();
        for (nth, chunk) in (0..).zip((io.chunk.index.0..=last).map(chunk)) {
            let chunk = ChunkId { layer: LayerId(0), ..chunk };
            let slot = self.map.pg_of(volume, chunk.index).and_then(|pg| self.slots.get(&pg));
            let found = || {
                let entry = self.store.chunk(chunk)?;
                Some(ChunkEntry { chunk, version: entry.version })
            };
            if let Some(slot) = slot
                && !has_data(chunk)
                && slot.core.reads_zeros(time, &self.leases, found())
            {
                reply.note(nth);
            }
        }
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use pflex_common::clock::MonotonicTime;
    use pflex_proto::ids::{
        Epoch, LogTime, OperationId, PgId, PoolId, Sequence, SessionId, Version, VolatilityId, VolumeId, VtreeId,
    };

    use super::*;
    use crate::{
        admission::{test_authority, test_map},
        replication::{CoreConfig, Event},
        store::{BlockRange, Client, Lane, OrderedWrite, Origin, Run},
        worker::testing,
    };

    const PG: PgId = PgId { pool: PoolId(1), index: pflex_proto::ids::PgIndex(0) };

    /// Returns a worker that holds the only replica of the test's 8-chunk volume.
    fn worker() -> Worker {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device, &meta);
        let (_commands, commands) = tokio::sync::mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        worker.map = Arc::new(test_map(1));
        worker.log_time.observe(1, LogTime(10), MonotonicTime::now());
        worker.slot(PG);
        worker
    }

    fn lead(worker: &mut Worker) {
        let config = CoreConfig {
            pg: PG,
            epoch: Epoch(1),
            primary: Some(worker.own.device),
            in_sync: vec![worker.own],
            volatility: VolatilityId(1),
            writeback: false,
            forced: false,
            to_activate: false,
        };
        worker.events.push_back((PG, Event::Config { config, joiners: Vec::new() }));
        // Long after any lease of an earlier incarnation has expired.
        let (now, mut effects) = (worker.time().plus(Duration::from_secs(60)), Vec::new());
        while let Some((pg, event)) = worker.events.pop_front() {
            let core = &mut worker.slots.get_mut(&pg).unwrap().core;
            core.handle(now, &worker.leases, event, &mut effects);
            effects.drain(..).for_each(|effect| worker.carry_out(pg, effect));
        }
        assert!(worker.slots[&PG].core.is_serving());
    }

    fn write(worker: &mut Worker, index: u64, sequence: u64, run: Run) {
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

    fn chunk(index: u64) -> ChunkId {
        ChunkId { vtree: VtreeId(1), index: ChunkIndex(index), ..ChunkId::default() }
    }

    fn ask(worker: &mut Worker, first: u64, chunks: u32) -> Result<Vec<u32>, RefusalCode> {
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
        let reply = worker.zeros(&io, chunks, &test_authority());
        reply.map(|reply| reply.iter().collect()).map_err(|refused| refused.code)
    }

    #[test]
    fn a_primary_names_chunks_without_data_whose_last_write_is_everywhere() {
        let mut worker = worker();
        assert_eq!(ask(&mut worker, 0, 8), Ok(vec![]), "nobody knows yet who leads");
        lead(&mut worker);
        assert_eq!(ask(&mut worker, 0, 8), Ok((0..8).collect()));
        write(&mut worker, 3, 1, Run::data(BlockRange::new(0, 1).unwrap(), vec![1; 4096].into()));
        write(&mut worker, 5, 2, Run::zeros(BlockRange::WHOLE));
        assert_eq!(ask(&mut worker, 0, 8), Ok(vec![0, 1, 2, 4, 6, 7]), "3 has data, and 5 is not committed");
        assert_eq!(ask(&mut worker, 4, 3), Ok(vec![0, 2]));
        let chunks = worker.store.stats().chunks;
        assert_eq!(chunks, 2, "asking leaves nothing");
    }

    #[test]
    fn ranges_that_are_none_or_leave_the_volume_are_refused() {
        let mut worker = worker();
        lead(&mut worker);
        for (first, chunks) in [(0, 0), (0, 9), (7, 2), (1, u32::MAX), (u64::MAX, 2), (0, MAX_ZEROS_CHUNKS + 1)] {
            assert_eq!(ask(&mut worker, first, chunks), Err(RefusalCode::BadRange), "{chunks} from {first}");
        }
    }
}
