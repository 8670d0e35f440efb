//! Audits of many pages. A page that omitted a row would have its shards deleted, or never rebuilt.

use std::time::Duration;

use super::{Pool, run};
use crate::{replication::Extent, store::SHARD_WINDOW_CHUNKS, worker::context::page_limits::PAGE_STACKS};

#[test]
fn an_audit_of_many_pages_rebuilds_every_shard_and_deletes_none() {
    run(async {
        let mut pool = Pool::new("2+1", &[128; 4], &[&[1, 2, 3]], Duration::ZERO).await;
        let chunks = 4 * PAGE_STACKS as u64;
        for nth in 0..chunks {
            pool.write_filler(nth * SHARD_WINDOW_CHUNKS / 5, Extent::CHUNK).await.unwrap();
        }
        pool.settle().await;
        assert!(pool.worker(3).store.stats().chunks > 3 * PAGE_STACKS as u64, "the shard stacks fill three pages");
        pool.cut_power(3);
        pool.mdm.replace(3, 4);
        pool.settle().await;
        assert_eq!(pool.count(|it| &it.erasure.rebuilt_shards), chunks);
        pool.cut_power(2);
        pool.verify().await;
    });
}
