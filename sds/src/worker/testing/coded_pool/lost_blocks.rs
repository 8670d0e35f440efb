//! A rebuild finishes around bad sectors of the last replica, and only their blocks are lost (safety rule S13).

use std::{collections::BTreeSet, time::Duration};

use pflex_proto::{data::RefusalCode, sizes_and_chunk_to_pg::BLOCK_SIZE};
use rand::{RngExt as _, SeedableRng as _, seq::IteratorRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Pool,
    client::blocks,
    cluster_map::{Mdm, VOLUME},
    format, run,
};
use crate::{
    device::{AlignedBuffer, Device as _, Op},
    replication::{Extent, limits::MAX_LOST_BLOCKS},
};

const SNAPSHOT: u64 = 2;
/// The blocks of chunk 0 that have data. Chunk 1 is never damaged.
const WRITTEN: u32 = 160;

impl Pool {
    /// Returns a pool of two copies, on devices 1 and 2, whose data has left the journals. Device 3 is empty.
    async fn with_two_copies(mdm: Mdm, has_layers: bool) -> Self {
        let disks = (1..=3).map(|n| (n, format(n, 128, true))).collect();
        let mut pool = Self::with_mdm(mdm, disks, &[&[1, 2]], Duration::ZERO).await;
        if has_layers {
            pool.write_filler(0, blocks(0, 4)).await.unwrap();
            pool.snapshot(SNAPSHOT);
        }
        pool.write_filler(0, blocks(0, WRITTEN)).await.unwrap();
        pool.write(1, Extent::CHUNK).await.unwrap();
        pool.checkpoint().await;
        pool
    }

    /// Makes a block of chunk 0 unreadable on device 1, and returns its place.
    fn spoil_block(&mut self, block: u32) -> u64 {
        let data = self.expected(VOLUME, 0, blocks(block, 1)).to_vec();
        let data_area = self.worker(1).store.superblock().geometry.unit_offset(0);
        let disk = &self.disks[&1].0;
        let place = disk.find_pages(|page| page == data).into_iter().find(|at| *at >= data_area).unwrap();
        disk.spoil(place);
        place
    }

    /// The client fails on wrong data, so a placeholder that is served fails the test.
    async fn assert_lost(&mut self, expected: &BTreeSet<u32>, case: &str) {
        let mut lost = BTreeSet::new();
        for block in 0..WRITTEN + 1 {
            if let Err(code) = self.read(VOLUME, 0, blocks(block, 1)).await {
                assert_eq!(code, RefusalCode::Unreadable, "{case}");
                lost.insert(block);
            }
        }
        assert_eq!(lost, *expected, "{case}");
        assert_eq!(self.read(VOLUME, 0, Extent::CHUNK).await.is_ok(), lost.is_empty(), "{case}");
        self.read(VOLUME, 1, Extent::CHUNK).await.unwrap();
    }

    async fn assert_stays_degraded(&mut self) {
        for _ in 0..400 {
            self.tick().await;
        }
        assert!(!self.mdm.is_whole());
    }
}

#[test]
fn a_rebuild_loses_only_the_blocks_that_the_last_replica_cannot_read() {
    for seed in 0..8 {
        run(async {
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let has_layers = seed & 1 > 0;
            let case = format!("seed {seed}");
            let mut pool = Pool::with_two_copies(Mdm::replicated(), has_layers).await;
            let count = random.random_range(2..20);
            let mut lost = BTreeSet::from_iter((0..WRITTEN).sample(&mut random, count));
            pool.cut_power(2);
            pool.write_filler(0, blocks(WRITTEN, 1)).await.unwrap();
            lost.iter().for_each(|block| _ = pool.spoil_block(*block));
            let joiner = if seed & 2 > 0 { 2 } else { 3 };
            match joiner {
                2 => pool.start(2),
                _ => pool.mdm.replace(2, 3),
            }
            pool.until("the pool is whole", |pool| pool.mdm.is_whole()).await;

            pool.cut_power(1);
            pool.until("the new primary reports the loss", |pool| pool.count(|it| &it.unreadable_chunks) == 1).await;
            pool.assert_lost(&lost, &case).await;
            // The placeholders are read from the journal, or from the data area.
            if seed & 4 > 0 {
                pool.checkpoint().await;
            }
            pool.cut_power(joiner);
            pool.start(joiner);
            pool.tick().await;
            pool.assert_lost(&lost, &case).await;
            if has_layers {
                pool.read(SNAPSHOT, 0, Extent::CHUNK).await.unwrap();
            }

            let rewritten = lost.pop_first().unwrap();
            let part = Extent { offset: rewritten * BLOCK_SIZE, length: 512 };
            assert_eq!(pool.write(0, part).await, Err(RefusalCode::Unreadable), "{case}");
            pool.write(0, blocks(rewritten, 1)).await.unwrap();
            pool.assert_lost(&lost, &case).await;
        });
    }
}

#[test]
fn a_block_that_turns_up_again_replaces_its_placeholder() {
    run(async {
        let mut pool = Pool::with_two_copies(Mdm::replicated(), false).await;
        let offset = pool.spoil_block(7);
        pool.cut_power(2);
        pool.mdm.replace(2, 3);
        pool.until("the pool is whole", |pool| pool.mdm.is_whole()).await;
        let data = AlignedBuffer::padded(pool.expected(VOLUME, 0, blocks(7, 1)));
        pool.disks[&1].0.run_now(Op::WriteDurable { offset, data }).unwrap();
        pool.scrub(1).await;
        pool.cut_power(1);
        pool.assert_lost(&BTreeSet::new(), "repaired").await;
    });
}

#[test]
fn nothing_is_given_up_for_a_fault_of_many_blocks_or_for_an_old_server() {
    for (bad_blocks, content_checks) in [(MAX_LOST_BLOCKS + 1, true), (1, false)] {
        run(async {
            let mut mdm = Mdm::replicated();
            mdm.set_content_checks(content_checks);
            let mut pool = Pool::with_two_copies(mdm, false).await;
            (0..bad_blocks).for_each(|block| _ = pool.spoil_block(block));
            pool.cut_power(2);
            pool.mdm.replace(2, 3);
            pool.assert_stays_degraded().await;
        });
    }
}

/// The move would end by deleting the only disk that may yet give the block.
#[test]
fn nothing_is_given_up_for_a_move() {
    run(async {
        let mut pool = Pool::with_two_copies(Mdm::replicated(), false).await;
        pool.spoil_block(7);
        pool.mdm.pgs[0].replica_device_ids.push(3);
        pool.cut_power(2);
        pool.assert_stays_degraded().await;
    });
}
