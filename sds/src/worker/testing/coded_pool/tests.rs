//! What a user of a coded pool relies on.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use pflex_proto::{
    data::RefusalCode,
    ids::{DeviceId, PgId, PgIndex},
    pb::{CodedPgReport, Compression},
};

use super::{
    Pool,
    client::{blocks, chunk},
    cluster_map::{POOL, VOLUME},
    format, run,
};
use crate::{
    replication::Extent,
    store::shard_pg,
    worker::{DeviceCounters, SEAL_AGE, ScrubOrder},
};

const AT_ONCE: Duration = Duration::ZERO;
const ONLY_FOR_SPACE: Duration = Duration::from_secs(1 << 20);
/// Device 3 has no replica.
const LISTS: &[&[u32]] = &[&[1, 2, 3], &[2, 1, 3]];
const MIB: u64 = 256;

impl Pool {
    pub(super) fn reports(&self) -> Vec<CodedPgReport> {
        self.workers().flat_map(|worker| worker.env.counters.erasure.pgs().clone()).collect()
    }

    pub(super) fn total(&self, figure: impl Fn(&CodedPgReport) -> u64) -> u64 {
        self.reports().iter().map(figure).sum()
    }

    pub(super) fn count(&self, counter: impl Fn(&DeviceCounters) -> &AtomicU64) -> u64 {
        self.workers().map(|worker| counter(&worker.env.counters).load(Relaxed)).sum()
    }

    /// Waits until all data is sealed, the pool is whole, and each holder has exactly the shards in use.
    pub(super) async fn settle(&mut self) {
        let is_tidy = |pool: &Self, report: &CodedPgReport| {
            let id = PgId { pool: POOL, index: PgIndex(report.index) };
            let pg = &pool.mdm.pgs[report.index as usize];
            let shards = |n: &u32| pool.running[n].worker.store.usage(shard_pg(id)).local_blocks;
            (report.epoch, report.unsealed_blocks, report.dead_blocks) == (pg.epoch, 0, 0)
                && pg.replica_device_ids.iter().all(|n| shards(n) == report.shard_blocks)
        };
        self.until("all is sealed", |pool| {
            let reports = pool.reports();
            pool.mdm.is_whole() && reports.len() == pool.mdm.pgs.len() && reports.iter().all(|it| is_tidy(pool, it))
        })
        .await;
    }

    /// Writes whole, partial and sparse chunks, in two windows of shard stacks: 1,780 blocks.
    async fn write_samples(&mut self) {
        for first in [0, 40_000] {
            let writes = [(0, 0, 256), (1, 0, 128), (1, 128, 128), (2, 5, 128), (3, 2, 50), (3, 56, 200)];
            for (index, block, count) in writes {
                self.write(first + index, blocks(block, count)).await.unwrap();
            }
        }
    }

    /// Writes chunks from `first` on until the pool is full or has `most`. Returns the next chunk.
    pub(super) async fn fill(&mut self, first: u64, most: u64, extents: &[Extent]) -> u64 {
        for index in first..most {
            for extent in extents {
                if let Err(code) = self.write_filler(index, *extent).await {
                    assert_eq!(code, RefusalCode::NoSpace);
                    return index;
                }
            }
            self.tick().await;
        }
        most
    }

    fn delete_shard(&mut self, holder: u32, index: u64) {
        let stack = self.worker(1).store.summary(chunk(index)).unwrap();
        let id = self.worker(1).store.named_stripes(stack.id).unwrap()[0].coded.header.id();
        self.worker(holder).store.delete_shard(stack.pg, stack.id, id).unwrap();
    }

    fn order_scrub(&mut self, pass: u64) {
        self.running
            .values_mut()
            .for_each(|node| node.worker.scrub.set_order(Some(ScrubOrder { pass, bytes_per_second: 4 << 20 })));
    }

    pub(super) async fn scrub(&mut self, pass: u64) {
        self.order_scrub(pass);
        let is_done = |it: &DeviceCounters| it.scrub_pass.load(Relaxed) == pass && it.scrub_done.load(Relaxed);
        self.until("the scrub ends", |pool| pool.workers().all(|worker| is_done(&worker.env.counters))).await;
    }
}

#[test]
fn whole_chunks_are_coded_at_once_and_other_data_after_its_age() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, SEAL_AGE).await;
        pool.write_samples().await;
        let written_at = pool.now;
        pool.tick().await;
        assert_eq!((pool.total(|pg| pg.coded_blocks), pool.total(|pg| pg.unsealed_blocks)), (512, 1_268));
        assert_eq!(pool.total(|pg| pg.sealed_blocks), 890);
        pool.until("a seal", |pool| pool.count(|it| &it.erasure.seals) > 0).await;
        assert!(pool.now.since(written_at) >= SEAL_AGE);
        pool.settle().await;
        assert_eq!((pool.total(|pg| pg.coded_blocks), pool.total(|pg| pg.shard_blocks)), (1_780, 890));
        pool.verify().await;

        let reads = pool.count(|it| &it.erasure.shard_reads);
        pool.read(VOLUME, 1, blocks(77, 1)).await.unwrap();
        assert_eq!(pool.count(|it| &it.erasure.shard_reads), reads + 1, "a block is in one shard");
        pool.write(1, Extent { offset: 31_000, length: 5_000 }).await.unwrap();
        pool.trim(0, blocks(9, 200)).await;
        pool.tick().await;
        assert_eq!((pool.total(|pg| pg.unsealed_blocks), pool.total(|pg| pg.dead_blocks)), (2, 202));
        pool.verify().await;
        assert_eq!(pool.count(|it| &it.erasure.degraded_reads), 0);
    });
}

#[test]
fn a_snapshot_keeps_its_stripes_until_it_is_deleted() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, AT_ONCE).await;
        pool.write_samples().await;
        pool.settle().await;
        pool.snapshot(2);
        pool.write(0, Extent::CHUNK).await.unwrap();
        pool.write(1, blocks(100, 120)).await.unwrap();
        pool.trim(3, blocks(0, 100)).await;
        pool.settle().await;
        assert_eq!(pool.total(|pg| pg.coded_blocks), 1_780 + 256 + 120);
        pool.verify().await;
        pool.delete(2);
        pool.until("the layers are merged", |pool| pool.total(|pg| pg.coded_blocks) == 1_780 - 94).await;
        pool.settle().await;
        pool.verify().await;
    });
}

#[test]
fn compressed_data_survives_two_lost_devices_twice() {
    run(async {
        let mut pool = Pool::new("4+2", &[128; 8], &[&[1, 2, 3, 4, 5, 6], &[4, 3, 2, 1, 6, 5]], AT_ONCE).await;
        pool.mdm.set_compression(Compression::Lz4);
        pool.write_samples().await;
        pool.settle().await;
        let shards = pool.total(|pg| pg.shard_blocks);
        assert!(shards < 1_780 / 4 / 8, "{shards} blocks on each holder");
        [1, 2].into_iter().for_each(|n| pool.cut_power(n));
        pool.verify().await;
        assert!(pool.count(|it| &it.erasure.degraded_reads) > 0);

        pool.mdm.replace(1, 7);
        pool.mdm.replace(2, 8);
        pool.settle().await;
        assert_eq!(pool.count(|it| &it.erasure.rebuilt_shards), 2 * 8);
        assert_eq!(pool.count(|it| &it.resync_sent_bytes), 2 * shards * 4096, "a resync sends no coded data");
        pool.until("nothing is left", |pool| pool.count(|it| &it.resync_left_bytes) == 0).await;
        [3, 4].into_iter().for_each(|n| pool.cut_power(n));
        pool.write(1, Extent { offset: 31_000, length: 5_000 }).await.unwrap();
        pool.verify().await;
    });
}

#[test]
fn a_device_that_returns_at_another_position_drops_its_old_shards_and_replica() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 4], LISTS, AT_ONCE).await;
        pool.write_samples().await;
        pool.settle().await;
        pool.cut_power(1);
        pool.write(2, blocks(0, 200)).await.unwrap();
        pool.mdm.replace(1, 4);
        pool.settle().await;
        pool.cut_power(3);
        pool.start(1);
        pool.mdm.replace(3, 1);
        pool.settle().await;
        let has_chunks = |pool: &Pool, pg: &PgId| pool.running[&1].worker.store.chunk_count(*pg) > 0;
        pool.until("the replica is gone", |pool| !pool.running[&1].worker.pgs.ids().any(|pg| has_chunks(pool, pg)))
            .await;
        pool.cut_power(2);
        pool.verify().await;
    });
}

#[test]
fn stripes_survive_a_pg_split_and_a_power_cut_of_all_devices() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, AT_ONCE).await;
        pool.write_samples().await;
        pool.mdm.split();
        pool.settle().await;
        assert_eq!((pool.reports().len(), pool.total(|pg| pg.coded_blocks)), (4, 1_780));
        pool.write(1, blocks(0, 128)).await.unwrap();
        (1..=3).for_each(|n| pool.cut_power(n));
        (1..=3).for_each(|n| pool.start(n));
        pool.settle().await;
        assert_eq!(pool.total(|pg| pg.coded_blocks), 1_780);
        pool.verify().await;
        let row = pool.worker(3).configs.known(PgId { pool: POOL, index: PgIndex(3) }).unwrap();
        assert_eq!(row.coding.map(|it| (it.data_shards, it.parity_shards)), Some((2, 1)));
    });
}

#[test]
fn a_scrub_replaces_a_missing_shard_and_names_a_lost_stripe() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, AT_ONCE).await;
        pool.write_samples().await;
        pool.settle().await;
        pool.scrub(1).await;
        assert_eq!(pool.count(|it| &it.scrub_pass_bad_blocks) + pool.count(|it| &it.scrub_pass_mismatches), 0);
        pool.delete_shard(3, 0);
        pool.scrub(2).await;
        assert_eq!((pool.count(|it| &it.scrub_pass_bad_blocks), pool.count(|it| &it.repaired_blocks)), (1, 1));
        pool.settle().await;

        [1, 2].into_iter().for_each(|holder| pool.delete_shard(holder, 1));
        pool.scrub(3).await;
        let named: Vec<_> = pool.workers().flat_map(|it| it.env.counters.unreadable_examples().clone()).collect();
        assert_eq!((pool.count(|it| &it.unreadable_chunks), named), (1, vec![chunk(1)]));
        assert_eq!(pool.read(VOLUME, 1, blocks(3, 1)).await, Err(RefusalCode::Unreadable));
        pool.write(1, Extent::CHUNK).await.unwrap();
        pool.settle().await;
        assert_eq!(pool.count(|it| &it.unreadable_chunks), 0);
        pool.verify().await;
    });
}

#[test]
fn a_scrub_goes_on_during_a_rebuild_but_ends_only_when_the_shards_are_verified() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 4], &[&[1, 2, 3], &[1, 2, 3]], AT_ONCE).await;
        pool.write_samples().await;
        pool.settle().await;
        pool.cut_power(3);
        pool.mdm.pause_rebuilds(true);
        pool.mdm.replace(3, 4);
        pool.order_scrub(1);
        pool.until("both PGs' chunks are checked", |pool| pool.count(|it| &it.scrubbed_chunks) >= 8).await;
        for _ in 0..20 {
            pool.tick().await;
            assert!(!pool.worker(1).env.counters.scrub_done.load(Relaxed));
        }
        pool.mdm.pause_rebuilds(false);
        pool.scrub(1).await;
        assert!(pool.worker(1).pgs.replicas().all(|it| !it.core.coded_status().unwrap().is_scrubbing));
    });
}

#[test]
fn a_holder_without_space_for_its_shards_is_reported_and_holds_up_no_scrub() {
    run(async {
        let mut pool = Pool::new("2+1", &[128, 128, 128, 16, 128], LISTS, AT_ONCE).await;
        assert!(pool.worker(4).store.stats().units_total <= 16, "it has no more than its seal reserve");
        pool.write_samples().await;
        pool.settle().await;
        pool.cut_power(3);
        pool.mdm.replace(3, 4);
        let blocked = |pool: &Pool| Vec::from_iter(pool.workers().flat_map(|it| it.env.counters.blocked_resyncs()));
        let both = [0, 1].map(|index| (PgId { pool: POOL, index: PgIndex(index) }, DeviceId(4)));
        pool.until("the holder is reported", |pool| blocked(pool) == both).await;
        assert!(pool.worker(1).env.counters.warning().unwrap().contains("no space on device 4"));
        pool.scrub(1).await;
        pool.mdm.replace(4, 5);
        pool.settle().await;
        assert_eq!(blocked(&pool), []);
    });
}

#[test]
fn layers_that_are_too_small_to_seal_count_with_their_replicas() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], &[&[1, 2, 3]], AT_ONCE).await;
        pool.write(0, Extent::CHUNK).await.unwrap();
        for snapshot in 2..5 {
            pool.snapshot(snapshot);
            for index in 0..3 {
                pool.write(index, blocks(7, 1)).await.unwrap();
            }
        }
        pool.until("the writes are counted", |pool| pool.total(|pg| pg.unsealed_blocks) == 9).await;
        assert_eq!(pool.total(|pg| pg.sealed_blocks), 128 + 9 * 2 / 3, "three holders share two replicas");
    });
}

#[test]
fn writers_that_outrun_sealing_wait_for_credit_and_are_reported() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, ONLY_FOR_SPACE).await;
        pool.fill(0, 200, &[Extent::CHUNK]).await;
        let is_slowed = |pool: &Pool| pool.reports().iter().any(|pg| pg.writers_slowed);
        // These take more than half of the working space, which the primaries notice only at a tick.
        for index in 0..44 {
            pool.write_filler(index, blocks(10, 220)).await.unwrap();
        }
        pool.tick().await;
        assert!(!is_slowed(&pool));
        // An overwrite adds no data, so it waits for nothing but credit, of which a device saves 1,024 blocks.
        let waits = pool.count(|it| &it.erasure.write_waits);
        for index in 44..56 {
            pool.write_filler(index, blocks(10, 220)).await.unwrap();
        }
        assert!(pool.count(|it| &it.erasure.write_waits) > waits && is_slowed(&pool));
        pool.until("the report ends", |pool| !is_slowed(pool)).await;
    });
}

#[test]
fn sealing_is_reported_as_blocked_while_space_is_short_and_too_few_holders_are_left() {
    run(async {
        // The devices are smaller than a working space, so space is always short.
        let mut pool = Pool::new("2+1", &[64; 3], LISTS, ONLY_FOR_SPACE).await;
        let blocked = |pool: &Pool| Vec::from_iter(pool.reports().iter().map(|pg| pg.sealing_blocked));
        [2, 3].into_iter().for_each(|n| pool.cut_power(n));
        pool.until("sealing is blocked", |pool| blocked(pool) == [true; 2]).await;
        pool.start(3);
        pool.until("k holders suffice", |pool| blocked(pool) == [false; 2]).await;
    });
}

#[test]
fn a_device_with_the_old_layout_takes_no_shard_and_says_so() {
    run(async {
        let disks = (1..=3).map(|n| (n, format(n, 128, n != 3))).collect();
        let mut pool = Pool::on_disks("2+1", disks, LISTS, AT_ONCE).await;
        pool.write(0, Extent::CHUNK).await.unwrap();
        pool.until("a seal fails", |pool| pool.count(|it| &it.erasure.abandoned_seals) > 0).await;
        assert_eq!((pool.total(|pg| pg.unsealed_blocks), pool.worker(3).store.stats().chunks), (256, 0));
        assert!(pool.worker(3).env.counters.warning().unwrap().contains("pflex device convert"));
        pool.verify().await;
    });
}

#[test]
fn a_full_pool_is_overwritten_trimmed_and_deleted() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, ONLY_FOR_SPACE).await;
        let chunks = pool.fill(0, 200, &[Extent::CHUNK]).await;
        let limit = pool.worker(3).env.counters.usable_bytes.load(Relaxed) / (1 << 20) - 64;
        assert!((2 * limit - 3..=2 * limit).contains(&chunks), "{chunks} chunks for {limit} MiB of shards");
        pool.write(500, blocks(0, 1)).await.expect("a small write may use the spare space");
        let data_units = |pool: &Pool| pool.workers().map(|it| it.store.stats().units_total as u64).min().unwrap();
        let units_when_full = data_units(&pool);

        // Seals start only at a tick, so the writer outruns them.
        for index in 0..chunks {
            pool.write_filler(index, blocks(10, 220)).await.expect("an overwrite waits, but never fails");
            if index % 16 == 0 {
                pool.tick().await;
            }
        }
        assert!(pool.count(|it| &it.erasure.seals) > 0);
        pool.verify().await;

        for index in 0..20 {
            pool.trim(index, Extent::CHUNK).await;
        }
        // The limits rise with the next reports.
        for _ in 0..20 {
            pool.tick().await;
        }
        let refilled = pool.fill(chunks, 200, &[Extent::CHUNK]).await - chunks;
        // A unit that the metadata has taken meanwhile would hold the shards of two chunks.
        let taken = units_when_full - data_units(&pool);
        assert!(taken <= 1 && refilled + 2 * taken >= 18, "{refilled} chunks fit, and the metadata took {taken} units");
        pool.delete(VOLUME);
        pool.until("all space is free", |pool| pool.count(|it| &it.used_bytes) == 0).await;
    });
}

#[test]
fn a_full_pool_seals_without_a_holder_that_is_down() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 3], LISTS, ONLY_FOR_SPACE).await;
        let chunks = pool.fill(0, 200, &[Extent::CHUNK]).await;
        pool.cut_power(3);
        for index in 0..chunks {
            pool.write_filler(index, blocks(10, 220)).await.unwrap();
            pool.tick().await;
        }
        assert!(pool.mdm.pgs.iter().all(|pg| pg.complete_device_ids.len() == 2), "seals skip the holder (E9)");
        pool.start(3);
        pool.until("the holder is complete", |pool| pool.mdm.is_whole()).await;
        pool.cut_power(1);
        pool.verify().await;
    });
}

/// Fills a pool whose smallest device has no replica. Returns whether that could take the shards of all data (E17).
fn admits_only_what_fits(ignores_holders: bool) -> bool {
    let mut fits = false;
    run(async {
        let mut pool = Pool::new("2+1", &[256, 256, 96], LISTS, ONLY_FOR_SPACE).await;
        pool.running.values_mut().for_each(|node| node.worker.erasure.space.ignores_holders = ignores_holders);
        let limit = pool.worker(3).env.counters.usable_bytes.load(Relaxed) / (1 << 20) - 64;
        let chunks = pool.fill(0, 2 * limit + 8, &[blocks(0, 128), blocks(128, 128)]).await;
        assert!(chunks >= 2 * limit - 3, "{chunks} chunks for {limit} MiB of shards");
        assert_eq!(pool.total(|pg| pg.shard_blocks), 0, "the holder's free space shows nothing yet");
        pool.tick().await;
        fits = pool.total(|pg| pg.sealed_blocks) <= limit * MIB;
    });
    fits
}

#[test]
fn new_data_is_admitted_only_if_every_holder_has_space_for_its_shards() {
    assert!(admits_only_what_fits(false));
    assert!(!admits_only_what_fits(true), "the injected bug must be detected");
}
