//! Space in a pool that is full and compressed, has a holder down, or has received a sparse volume.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use pflex_proto::{data::RefusalCode, pb::Compression};

use super::{Pool, client::blocks, cluster_map::Mdm, format, run};
use crate::{replication::Extent, worker::SEAL_AGE};

const ONLY_FOR_SPACE: Duration = Duration::from_secs(1 << 20);
/// Device 3 has no replica.
const LISTS: &[&[u32]] = &[&[1, 2, 3], &[2, 1, 3]];
/// The chunks that are compressed in a full pool. Uncompressed, their shards would exceed the working space.
const COMPRESSED: u64 = 140;

impl Pool {
    async fn wait_for_reports(&mut self) {
        for _ in 0..20 {
            self.tick().await;
        }
    }

    /// Returns a full pool, whose first chunks are compressed.
    async fn full_and_compressed() -> Self {
        let mut pool = Self::new("2+1", &[112; 3], &[&[1, 2, 3], &[2, 3, 1]], ONLY_FOR_SPACE).await;
        pool.mdm.set_compression(Compression::Lz4);
        assert_eq!(pool.fill(0, COMPRESSED, &[Extent::CHUNK]).await, COMPRESSED);
        pool.mdm.set_compression(Compression::None);
        assert!(pool.fill(COMPRESSED, 400, &[Extent::CHUNK]).await < 400);
        pool.wait_for_reports().await;
        pool
    }

    /// Returns a pool whose volume writes layer 0, as a volume move does.
    async fn with_base_layer() -> Self {
        let disks = (1..=3).map(|n| (n, format(n, 128, true))).collect();
        let mut mdm = Mdm::replicated();
        mdm.is_coded = true;
        Self::with_mdm(mdm, disks, LISTS, SEAL_AGE).await
    }

    fn has_no_local_blocks(&self) -> bool {
        self.workers().all(|worker| worker.pgs.ids().all(|pg| worker.store.usage(*pg).local_blocks == 0))
    }
}

#[test]
fn a_full_pool_overwrites_compressed_data_with_data_that_shrinks_as_much() {
    run(async {
        let mut pool = Pool::full_and_compressed().await;
        pool.mdm.set_compression(Compression::Lz4);
        assert_eq!(pool.write_filler(500, Extent::CHUNK).await, Err(RefusalCode::NoSpace));
        for extent in [Extent::CHUNK, blocks(10, 220)] {
            for index in 0..COMPRESSED {
                assert_eq!(pool.write_filler(index, extent).await, Ok(()), "chunk {index}, {extent:?}");
                if index % 16 == 0 {
                    pool.tick().await;
                }
            }
        }
        pool.verify().await;
    });
}

#[test]
fn overwrites_that_shrink_less_leave_a_full_pool_enough_space_to_seal() {
    run(async {
        let mut pool = Pool::full_and_compressed().await;
        let grown = pool.fill(0, COMPRESSED, &[Extent::CHUNK]).await;
        // Half of the working space takes the shards of 64 chunks.
        assert!((50..80).contains(&grown), "{grown} chunks");
        for index in COMPRESSED..COMPRESSED + 50 {
            pool.write_filler(index, blocks(10, 220)).await.expect("other overwrites continue");
            pool.tick().await;
        }
        for index in 0..grown {
            pool.trim(index, Extent::CHUNK).await;
        }
        pool.wait_for_reports().await;
        pool.write_filler(grown, Extent::CHUNK).await.expect("there is space again");
    });
}

#[test]
fn a_holder_that_is_down_still_limits_new_data() {
    run(async {
        let mut pool = Pool::new("2+1", &[256, 256, 96], LISTS, ONLY_FOR_SPACE).await;
        let limit = pool.worker(3).env.counters.usable_bytes.load(Relaxed) / (1 << 20) - 64;
        assert_eq!(pool.fill(0, limit, &[Extent::CHUNK]).await, limit);
        pool.cut_power(3);
        // A primary that has never heard from the holder knows its limit too.
        pool.cut_power(1);
        pool.start(1);
        pool.until("the replica is back", |pool| pool.mdm.pgs.iter().all(|pg| pg.in_sync.len() == 2)).await;
        pool.cut_power(2);
        pool.start(2);
        let chunks = pool.fill(limit, 2 * limit + 8, &[Extent::CHUNK]).await;
        assert!((2 * limit - 3..=2 * limit + 1).contains(&chunks), "{chunks} chunks for {limit} MiB of shards");
    });
}

#[test]
fn a_sparse_chunk_gives_up_its_unit_although_layer_0_is_retired() {
    run(async {
        let mut pool = Pool::with_base_layer().await;
        for index in 0..8 {
            pool.write_filler(index, blocks(7, 1)).await.unwrap();
        }
        pool.snapshot(2);
        pool.delete(2);
        pool.until("the units are free", Pool::has_no_local_blocks).await;
        pool.verify().await;
    });
}

#[test]
fn a_sparse_chunk_gives_up_its_unit_although_it_has_coded_layers() {
    run(async {
        let mut pool = Pool::with_base_layer().await;
        pool.write_filler(0, blocks(7, 1)).await.unwrap();
        for snapshot in 2..4 {
            pool.snapshot(snapshot);
            pool.write_filler(0, Extent::CHUNK).await.unwrap();
        }
        assert!(!pool.has_no_local_blocks(), "the layers must come before the first seal");
        pool.until("the unit is free", Pool::has_no_local_blocks).await;
        pool.verify().await;
    });
}
