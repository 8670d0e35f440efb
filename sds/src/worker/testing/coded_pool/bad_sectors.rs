//! Bad sectors in shards cost only the blocks that the other shards cannot give.

use std::{collections::BTreeSet, time::Duration};

use pflex_erasure::{Scheme, ShardPosition};
use pflex_proto::data::RefusalCode;
use rand::{RngExt as _, SeedableRng as _, seq::IteratorRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Pool,
    client::{blocks, chunk},
    cluster_map::VOLUME,
    run,
};
use crate::{replication::Extent, store::BlockRange};

impl Pool {
    /// Returns a pool with one chunk, in a stripe whose position n is on device n + 1. One more device is empty.
    async fn with_stripe(scheme: Scheme) -> Self {
        let holders = Vec::from_iter(1..=scheme.total_shards() as u32);
        let mut pool = Self::new(&scheme.to_string(), &vec![128; holders.len() + 1], &[&holders], Duration::ZERO).await;
        pool.write(0, Extent::CHUNK).await.unwrap();
        pool.settle().await;
        pool
    }

    /// Makes the block at an offset of a shard unreadable.
    async fn spoil(&mut self, position: ShardPosition, offset: u16) {
        let n = position.index() as u32 + 1;
        let id = self.worker(1).store.named_stripes(chunk(0)).unwrap()[0].coded.header.id();
        let at = self.worker(n).store.place_of_shard_block(chunk(0), id, offset).unwrap();
        self.disks[&n].0.spoil(at);
        let (_, read) = self.worker(n).store.read_shard(chunk(0), id, BlockRange::new(offset, 1)).unwrap();
        read.await.unwrap_err();
    }

    async fn unreadable_blocks(&mut self) -> BTreeSet<u32> {
        let mut unreadable = BTreeSet::new();
        for block in 0..256 {
            if let Err(code) = self.read(VOLUME, 0, blocks(block, 1)).await {
                assert_eq!(code, RefusalCode::Unreadable, "block {block}");
                unreadable.insert(block);
            }
        }
        unreadable
    }
}

#[test]
fn bad_sectors_in_all_shards_lose_nothing_while_each_offset_has_k_good_blocks() {
    for (seed, scheme) in (0..6).zip(["2+1", "4+2"].into_iter().cycle()) {
        run(async {
            let scheme = scheme.parse::<Scheme>().unwrap();
            let mut random = ChaCha8Rng::seed_from_u64(seed);
            let mut pool = Pool::with_stripe(scheme).await;
            let offsets = (0..256 / scheme.data_shards() as u16).sample(&mut random, scheme.total_shards());
            for (position, offset) in scheme.positions().zip(offsets) {
                let more = random.random_range(0..scheme.parity_shards());
                let others = scheme.positions().filter(|other| *other != position).sample(&mut random, more);
                for position in others.into_iter().chain([position]) {
                    pool.spoil(position, offset).await;
                }
            }
            // A read starts repairs too, so half of the runs leave them all to the scrub.
            if seed < 3 {
                pool.verify().await;
            }
            pool.scrub(1).await;
            pool.settle().await;
            assert_eq!(pool.count(|it| &it.unreadable_blocks), 0, "seed {seed}");
            let id = pool.worker(1).store.named_stripes(chunk(0)).unwrap()[0].coded.header.id();
            for n in 1..=scheme.total_shards() as u32 {
                assert!(pool.worker(n).store.verify_shard(chunk(0), id).await.is_ok(), "seed {seed}, device {n}");
            }
            (1..=scheme.parity_shards() as u32).for_each(|n| pool.cut_power(n));
            pool.verify().await;
        });
    }
}

#[test]
fn a_bad_sector_during_a_rebuild_costs_only_the_blocks_at_its_offset() {
    run(async {
        let mut pool = Pool::with_stripe("2+1".parse().unwrap()).await;
        pool.spoil(ShardPosition::new(0), 5).await;
        pool.cut_power(2);
        pool.mdm.replace(2, 4);
        let is_resealed = |pool: &Pool| pool.running[&1].worker.store.named_stripes(chunk(0)).unwrap().len() == 2;
        pool.until("the rest has a new stripe", |pool| is_resealed(pool) && pool.mdm.is_whole()).await;
        assert_eq!(pool.count(|it| &it.unreadable_chunks), 1);
        assert_eq!(pool.unreadable_blocks().await, [5, 133].into());
        pool.cut_power(3);
        for (first, count) in [(0, 5), (6, 127), (134, 122)] {
            pool.read(VOLUME, 0, blocks(first, count)).await.unwrap();
        }
    });
}
