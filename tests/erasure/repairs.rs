//! Shards that are lost or corrupt are rebuilt. Losing m other servers then proves it.

use std::{fs::File, os::unix::fs::FileExt as _};

use rustix::fs::{SeekFrom, seek};

use super::fixture::*;
use crate::kit::{
    Cluster,
    io::{BLOCK, MIB, eventually, number},
    volume_model::noise,
};

#[test]
fn a_4_2_pool_heals_after_a_loss_for_good_and_then_survives_two_more() {
    let cluster = Fixture::start("--erasure 4+2", AT_ONCE);
    let mut db = sealed_volume(&cluster, 8);
    assert!(cluster.expect(0, "status --check").contains("survives 2 more failures, can heal"));
    under_writes(&cluster, &mut db, || {
        lose(&cluster, "default", &["sds1"], Some(1));
        wait_for_finding(&cluster, "pgs-degraded");
        assert!(cluster.expect(0, "status").contains("survives 1 more failure"));
    });
    // Without writes, so that the shards are rebuilt instead of being replaced by new stripes.
    cluster.expect(0, "settings set rebuild.delay_ms=1000");
    wait_until_replaced(&cluster, "sds1");
    assert_eq!(wait_until_whole(&cluster, "default")["can_heal"], false);
    wait_until_sealed(&cluster, "default", 8 * MIB..=8 * MIB);
    lose(&cluster, "default", &["sds2", "sds3"], Some(0));
    verify(&cluster, &db);
}

#[test]
fn a_scrub_repairs_corrupt_shards_and_a_discarded_device_is_rebuilt() {
    let cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    // The blocks to damage are found by their bytes, so none may recur.
    let db = volume_with(&cluster, "db", &noise(1, 8 * MIB), "");
    wait_until_sealed(&cluster, "default", 8 * MIB..=8 * MIB);
    // A block of a data shard, and one of parity, which no healthy read touches. P is the XOR of the data shards.
    let block = |number: u64| &db.content[(number * BLOCK) as usize..][..BLOCK as usize];
    let parity: Vec<u8> = block(256 + 5).iter().zip(block(256 + 128 + 5)).map(|(a, b)| a ^ b).collect();
    let victims = [block(200), &parity];

    cluster.down();
    for victim in victims {
        let copies = find(&cluster, victim);
        assert!(!copies.is_empty(), "the block is on no device");
        copies.iter().for_each(|(file, offset)| file.write_all_at(&[0xa5; 512], offset + 512).unwrap());
    }
    cluster.up(0);
    wait_until_whole(&cluster, "default");
    let scrub = || cluster.json("pool scrub default --wait --timeout 2m -o json");
    let first = scrub();
    assert!(number(&first, "scrub_bad_blocks") >= 2 && first["unreadable_chunks"] == 0, "{first}");
    for victim in victims {
        eventually("the block is on a device again", || find(&cluster, victim).pop());
    }
    let second = scrub();
    assert!(second["scrub_bad_blocks"] == 0 && second["scrub_mismatches"] == 0, "{second}");
    wait_until_whole(&cluster, "default");

    // The rebuild needs every shard of the other holders. `rebuild.delay_ms` is ten minutes.
    let device = number(&cluster.json("device list --sds sds1 -o json")[0], "id");
    cluster.expect(4, &format!("device discard {device} --yes"));
    lose(&cluster, "default", &["sds1"], Some(0));
    cluster.expect(0, &format!("device discard {device} --yes"));
    wait_until_replaced(&cluster, "sds1");
    wait_until_whole(&cluster, "default");
    lose(&cluster, "default", &["sds2"], Some(0));
    verify(&cluster, &db);
}

/// Returns each place on the four servers' devices that has this block.
fn find(cluster: &Cluster, block: &[u8]) -> Vec<(File, u64)> {
    let mut places = Vec::new();
    let mut buffer = vec![0; MIB as usize];
    for server in 1..=4 {
        let path = cluster.dir().join(format!("sds{server}/device0"));
        let file = File::options().read(true).write(true).open(path).unwrap();
        let mut at = 0;
        while let Ok(start) = seek(&file, SeekFrom::Data(at)) {
            let length = file.read_at(&mut buffer, start).unwrap();
            let blocks = (start..).step_by(block.len()).zip(buffer[..length].chunks(block.len()));
            places.extend(blocks.filter(|(_, found)| *found == block).map(|(at, _)| (file.try_clone().unwrap(), at)));
            at = start + length as u64;
        }
    }
    places
}
