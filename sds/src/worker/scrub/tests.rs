//! Tests of the scrub's schedule.

use std::sync::Arc;

use pflex_proto::ids::{ChunkIndex, Epoch, Sequence, Version, VtreeId};

use super::*;
use crate::{
    checksummed_payload::Payload,
    replication::{self, Effect, EffectTicket, Extent, LayerBlock, Round, WriteKind},
    store::Geometry,
    worker::{event_loop::Worker, scrub::ScrubScheduler, testing},
};

fn chunk(n: u64) -> ChunkId {
    ChunkId { index: ChunkIndex(n), ..ChunkId::default() }
}

async fn next_check(scrub: &mut ScrubScheduler, store: &mut Store, now: Time) -> Option<ChunkCheck> {
    while (0..2).any(|n| store.is_loading(chunk(n))) {
        store.durable().await.unwrap();
    }
    scrub.next_check(store.narrow(), now)
}

/// Returns how many chunks start in 100 s, if each is checked at once.
fn started_in_100_s(mib_per_second: u64, interval: Duration) -> u32 {
    let mut pace = Pace::default();
    let mut started = 0;
    for tick in 1..=2000 {
        pace.started_in_tick = 0;
        while let Some(due) = pace.due(Time(0).plus(TICK * tick), interval) {
            pace.record_start(due, CHUNK_SIZE.into(), mib_per_second << 20);
            started += 1;
        }
    }
    started
}

#[test]
fn the_pace_follows_the_rate_limit_and_a_large_busy_device_finishes_within_a_week() {
    assert_eq!(started_in_100_s(8, Duration::ZERO), 801);
    assert_eq!(started_in_100_s(200, Duration::ZERO), 20_001);
    assert_eq!(started_in_100_s(0, Duration::ZERO), 2000 * MAX_CHUNKS_PER_TICK);
    assert_eq!(started_in_100_s(200, busy_interval(1000)), 50);
    let chunks = 16 << 20;
    assert!(u64::from(started_in_100_s(200, busy_interval(chunks))) * 7 * 864 > chunks);
    assert!(started_in_100_s(8, busy_interval(chunks)) <= 801, "the rate limit still applies");
}

#[test]
fn the_unreadable_chunks_of_a_deleted_volume_are_reported_no_longer() {
    let mut device = testing::paged_device::PagedDevice::new(16);
    let deleted = device.create();
    let kept = device.create();
    for volume in [deleted, kept] {
        let pg = PgId { pool: testing::paged_device::POOL, ..PgId::default() };
        device.worker.scrub.mark_unreadable(pg, ChunkId { vtree: VtreeId(volume.0), ..chunk(0) });
    }
    for expected in [2, 1] {
        device.publish();
        let Worker { scrub, env, store, .. } = &mut device.worker;
        Arc::make_mut(&mut env.map).last_volume = Some(kept);
        scrub.publish(env, store);
        assert_eq!(env.counters.unreadable_chunks.load(Ordering::Relaxed), expected);
        device.volumes.remove(&deleted);
    }
}

#[tokio::test]
async fn a_pass_checks_each_chunk_once_and_retries_those_being_written() {
    let (mut worker, _reports) = testing::many_chunks::worker_with_chunks(1, 2).await;
    let store = &mut worker.store;
    let mut scrub = ScrubScheduler::default();
    let order = ScrubOrder { pass: 1, bytes_per_second: 0 };
    scrub.set_order(Some(order));
    scrub.current = Some(ScrubCursor::new(store.narrow(), PgId::default()));
    let first = next_check(&mut scrub, store, Time(0)).await.unwrap();
    assert_eq!((first.chunk, first.confirmed), (chunk(0), false));
    scrub.queue_retry(ChunkCheck { confirmed: true, ..first }, Time(100));
    assert_eq!(next_check(&mut scrub, store, Time(1)).await.unwrap().chunk, chunk(1), "the other chunks continue");
    assert_eq!(
        (next_check(&mut scrub, store, Time(99)).await.map(|asked| asked.chunk), scrub.remaining_chunks()),
        (None, 1)
    );
    let again = next_check(&mut scrub, store, Time(100)).await.unwrap();
    assert_eq!((again.chunk, again.confirmed), (chunk(0), true));
    scrub.queue_retry(ChunkCheck { tries: MAX_TRIES, ..again }, Time(200));
    assert_eq!(scrub.remaining_chunks(), 0, "retries are bounded");
    scrub.done.insert(PgId::default());
    scrub.set_order(Some(ScrubOrder { bytes_per_second: 5, ..order }));
    assert!(!scrub.done.is_empty(), "a new rate does not restart the pass");
    scrub.set_order(Some(ScrubOrder { pass: 2, ..order }));
    assert!(scrub.done.is_empty());
}

/// Uses one fully written chunk whose block 5 is corrupt on disk.
#[tokio::test]
async fn every_block_is_read_and_corrupt_ones_are_reported() {
    let verify = async {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device.clone(), &meta);
        let (_commands, commands) = tokio::sync::mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        let (sender, mut fetched) = tokio::sync::mpsc::unbounded_channel();
        worker.read_completions = sender;
        let pg = PgId::default();
        let round = Round(3);
        let version = Version { epoch: Epoch(1), sequence: Sequence(1) };
        worker.pgs.get_or_create(worker.links.connected(), pg);
        let write = replication::OrderedWrite {
            version,
            chunk: chunk(0),
            layer: Default::default(),
            extent: Extent::CHUNK,
            kind: WriteKind::Data(Payload::computed(vec![7; CHUNK_SIZE as usize].into())),
            reservation: None,
            client: replication::ClientKey { sdc: Default::default(), volume: Default::default() },
            operation: Default::default(),
            low_water: Default::default(),
            trace: None,
        };
        let ticket = EffectTicket(1);
        worker.execute(pg, Effect::Apply { ticket, write, view: None, watermark: Sequence(0) });
        let durable = worker.store.durable().await;
        worker.on_durable(durable);
        for bad in [&[][..], &[LayerBlock::in_base_layer(5)]] {
            worker.pgs.events_mut().clear();
            worker.execute(pg, Effect::Verify { round, chunk: chunk(0), tree: None, from: Default::default() });
            while worker.pgs.events().is_empty() {
                let fetched = fetched.recv().await.unwrap();
                worker.disk_reader().on_completion(fetched);
            }
            let (_, Event::Verified { verified, .. }) = &worker.pgs.events()[0] else {
                panic!("{:?}", worker.pgs.events())
            };
            assert_eq!((verified.version, verified.bad.as_slice()), (Some(version), bad));
            assert_eq!(verified.digests.blocks.len(), 256);
            let geometry = Geometry { units: 16, ..Geometry::for_size(1 << 30, 0).unwrap() };
            (0..16).for_each(|unit| device.corrupt(geometry.unit_offset(unit) + 5 * 4096 + 17));
        }
    };
    tokio::task::LocalSet::new().run_until(verify).await;
}
