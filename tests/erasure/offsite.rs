//! Backups and replication read from stripes, and write into coded pools.

use super::fixture::*;
use crate::kit::{
    io::{BLOCK, MIB, number},
    sites::{expect_replicated, pair},
    volume_model::sample,
};

#[test]
fn sealed_data_is_backed_up_restored_and_replicated() {
    let [a, b] = [(); 2].map(|()| Fixture::start("--erasure 2+1 --sds 3", AT_ONCE));
    let mut db = sealed_volume(&a, 4);
    let target = tempfile::tempdir().unwrap();
    a.expect(0, &format!("backup target add nas {}", target.path().display()));
    let back_up = || {
        a.expect(0, "backup create db --wait --timeout 2m");
        a.json("backup show latest -o json")
    };
    assert_eq!(back_up()["read_bytes"], 4 * MIB, "no coded block passes for a hole");

    // The difference between two layers is in stripes too.
    write_in_parts(&a, &mut db, MIB, &sample(1, PIECE));
    // A copy writes each side of the hole apart, and a seal may come between. So each must be worth a seal of its own.
    db.trim(&a, 2 * MIB + PIECE, 3 * BLOCK);
    wait_until_sealed(&a, "default", 4 * MIB + PIECE..=4 * MIB + PIECE);
    let incremental = back_up();
    assert!((PIECE..=2 * MIB).contains(&number(&incremental, "read_bytes")), "{incremental}");
    a.expect(0, "backup restore latest --as db=restored --wait --timeout 2m");
    wait_until_sealed(&a, "default", 8 * MIB - 6 * BLOCK..);
    db.assert_is(&a, "restored");

    pair(&a, &b, "");
    a.expect(0, "replication create shop db --rpo 15s --wait --timeout 2m");
    wait_until_sealed(&b, "default", 4 * MIB - 3 * BLOCK..);
    touch_every_chunk(&a, &mut db, 2);
    expect_replicated(&a, &b, &["db"]);
    b.expect(0, "replication failover shop --yes");
    lose(&b, "default", &["sds1"], Some(0));
    db.assert_is(&b, "db");
}
