//! Sealing and verification in a pool whose replicas may differ.

use std::time::Duration;

use pflex_proto::{
    ids::{ChunkId, PgId, PgIndex, VolumeId},
    pb::{ComparisonOrder, PgRound},
};

use super::{
    Pool,
    client::{blocks, chunk},
    cluster_map::{POOL, VOLUME},
    run,
};
use crate::{
    store::{BlockRange, Run},
    worker::erasure::sealer::Sealer,
};

const PG: PgId = PgId { pool: POOL, index: PgIndex(0) };
const BLOCKS: u64 = 128;

impl Pool {
    /// Has four unsealed chunks, and no order from the leader. The replicas of chunk 2 differ.
    async fn unverified() -> Self {
        let mut pool = Self::new("2+1", &[256; 3], &[&[1, 2, 3]], Duration::from_secs(1 << 20)).await;
        pool.order(ComparisonOrder::default());
        for index in 0..4 {
            pool.write(index, blocks(0, BLOCKS as u32)).await.unwrap();
        }
        let secondary = pool.worker(2);
        let head = secondary.env.map.volumes.get(&VolumeId(VOLUME)).unwrap().layers.head;
        let version = secondary.store.chunk(chunk(2)).unwrap().version.unwrap();
        let other = Run::data(BlockRange::new(5, 1).unwrap(), vec![7; 4096].into());
        secondary.store.repair(PG, ChunkId { layer: head, ..chunk(2) }, version, other).unwrap();
        pool.tick().await;
        pool
    }

    fn order(&mut self, order: ComparisonOrder) {
        let primary = self.worker(1);
        primary.scrub.comparisons.set_order(&primary.env, order);
    }

    async fn idle(&mut self) {
        let until = self.ticks + 200;
        self.until("ten seconds have passed", |pool| pool.ticks >= until).await;
    }
}

#[test]
fn only_chunks_whose_replicas_are_equal_are_sealed() {
    run(async {
        let mut pool = Pool::unverified().await;
        pool.worker(1).erasure.sealer = Sealer::new(Duration::ZERO);
        pool.idle().await;
        assert_eq!(pool.total(|report| report.unsealed_blocks), BLOCKS);
        pool.order(ComparisonOrder { all_settled: true, ..Default::default() });
        pool.idle().await;
        assert_eq!(pool.total(|report| report.unsealed_blocks), BLOCKS, "the leader does not know yet");
    });
}

#[test]
fn a_pg_is_reported_after_its_differences_and_until_that_is_recorded() {
    run(async {
        let mut pool = Pool::unverified().await;
        let round = PgRound { pool_id: POOL.0, index: 0, epoch: pool.mdm.pgs[0].epoch, round: 0 };
        pool.order(ComparisonOrder { unverified: vec![round], ..Default::default() });
        let results = |pool: &Pool| pool.running[&1].worker.env.counters.comparisons().clone();
        pool.until("the PG is reported", |pool| results(pool).iter().any(|it| it.chunk.is_none())).await;
        let chunks: Vec<_> = results(&pool).into_iter().map(|it| it.chunk.map(|it| (it.index, it.blocks))).collect();
        assert_eq!(chunks, [Some((2, vec![1 << 5, 0, 0, 0])), None]);
        pool.order(ComparisonOrder { recorded: 2, ..Default::default() });
        pool.tick().await;
        assert_eq!(results(&pool), []);
    });
}
