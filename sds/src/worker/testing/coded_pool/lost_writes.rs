//! A disk drops a write of blocks that end in their own CRC32C, and so all have the same one.

use std::time::Duration;

use pflex_checksum::ChecksumKind;
use pflex_erasure::{Scheme, StripeId};

use super::{
    Pool,
    client::{blocks, chunk},
    cluster_map::Mdm,
    format, run,
};
use crate::{
    device::{AlignedBuffer, Device as _, Op},
    replication::Extent,
};

const BLOCK: usize = 4096;

fn block(tag: u32) -> Vec<u8> {
    let body = tag.to_le_bytes().repeat(BLOCK / 4 - 1);
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
}

impl Pool {
    /// Returns a pool with one chunk, in a stripe whose position n is on device n + 1.
    async fn with_equal_crcs(scheme: &str, kind: ChecksumKind) -> Self {
        let holders = Vec::from_iter(1..=scheme.parse::<Scheme>().unwrap().total_shards() as u32);
        let mut mdm = Mdm::new(scheme.parse().unwrap());
        mdm.set_content_checks(kind == ChecksumKind::Xxh3);
        let disks = holders.iter().map(|n| (*n, format(*n, 128, true))).collect();
        let mut pool = Self::with_mdm(mdm, disks, &[&holders], Duration::ZERO).await;
        pool.write_data(0, Extent::CHUNK, (1..=256).flat_map(block).collect()).await.unwrap();
        pool.settle().await;
        assert!(pool.workers().all(|worker| worker.store.superblock().checksum == kind));
        pool.mdm.set_content_checks(true);
        pool
    }

    fn stripe(&mut self) -> StripeId {
        self.worker(1).store.named_stripes(chunk(0)).unwrap()[0].coded.header.id()
    }

    fn put_on_disk(&mut self, n: u32, offset: u64, block: &[u8]) {
        self.disks[&n].0.run_now(Op::WriteDurable { offset, data: AlignedBuffer::padded(block) }).unwrap();
    }

    /// Puts what the disk had before in place of a block of a device's shard.
    fn drop_shard_write(&mut self, n: u32, before: &[u8]) {
        let id = self.stripe();
        let offset = self.worker(n).store.place_of_shard_block(chunk(0), id, 5).unwrap();
        self.put_on_disk(n, offset, before);
    }

    /// Scrubs, and returns the shards that were rebuilt so far and the mismatches of this pass.
    async fn findings(&mut self, pass: u64) -> (u64, u64) {
        self.scrub(pass).await;
        self.settle().await;
        (self.count(|it| &it.repaired_blocks), self.count(|it| &it.scrub_pass_mismatches))
    }
}

#[test]
fn a_scrub_rebuilds_a_shard_that_the_others_show_to_be_wrong() {
    for (scheme, n, before) in [("2+1", 3, vec![0; BLOCK]), ("2+2", 3, vec![0; BLOCK]), ("2+2", 2, block(999))] {
        run(async {
            let mut pool = Pool::with_equal_crcs(scheme, ChecksumKind::Crc32c).await;
            pool.drop_shard_write(n, &before);
            assert_eq!(pool.findings(1).await, (1, 0), "{scheme}, device {n}");
            assert_eq!(pool.findings(2).await, (1, 0), "{scheme}, device {n}");
            pool.cut_power(1);
            pool.verify().await;
        });
    }
}

#[test]
fn a_scrub_reports_and_keeps_a_stripe_of_which_any_shard_may_be_wrong() {
    run(async {
        let mut pool = Pool::with_equal_crcs("2+1", ChecksumKind::Crc32c).await;
        let stripe = pool.stripe();
        pool.drop_shard_write(2, &block(999));
        assert_eq!(pool.findings(1).await, (0, 1));
        assert_eq!(pool.findings(2).await, (0, 1));
        assert_eq!(pool.stripe(), stripe);
        // The parity still has the data.
        pool.cut_power(2);
        pool.verify().await;
    });
}

#[test]
fn new_checksums_show_which_shard_is_stale() {
    for (n, before) in [(2, block(999)), (3, vec![0; BLOCK])] {
        run(async {
            let mut pool = Pool::with_equal_crcs("2+1", ChecksumKind::Xxh3).await;
            pool.drop_shard_write(n, &before);
            pool.verify().await;
            assert_eq!(pool.findings(1).await, (1, 0), "device {n}");
            pool.cut_power(1);
            pool.verify().await;
        });
    }
}

#[test]
fn old_blocks_get_new_checksums_when_they_are_sealed_again() {
    run(async {
        let mut pool = Pool::with_equal_crcs("2+1", ChecksumKind::Crc32c).await;
        let old = pool.stripe();
        pool.write(0, blocks(128, 128)).await.unwrap();
        pool.settle().await;
        assert_ne!(pool.stripe(), old);
        pool.drop_shard_write(1, &block(999));
        pool.verify().await;
    });
}

#[test]
fn a_replica_that_dropped_or_misplaced_a_write_is_repaired() {
    // Block 0 keeps what the disk had before, or block 1 gets the content of block 0.
    for (n, at, content) in [(1, 0, 999), (2, 0, 999), (1, 1, 1), (2, 1, 1)] {
        run(async {
            let disks = (1..=2).map(|n| (n, format(n, 128, true))).collect();
            let mut pool = Pool::with_mdm(Mdm::replicated(), disks, &[&[1, 2]], Duration::ZERO).await;
            pool.write_data(0, Extent::CHUNK, (1..=256).flat_map(block).collect()).await.unwrap();
            let first = pool.disks[&n].0.find_pages(|page| page == block(1))[0];
            pool.put_on_disk(n, first + at * BLOCK as u64, &block(content));
            pool.scrub(1).await;
            assert_eq!(pool.count(|it| &it.repaired_blocks), 1, "device {n}, block {at}");
            pool.cut_power(3 - n);
            pool.verify().await;
        });
    }
}
