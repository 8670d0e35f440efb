//! The operations on volumes, over sealed data.

use super::fixture::*;
use crate::kit::{
    io::{BLOCK, MIB, number},
    sites::{secret_file, unmap},
    volume_model::{Model, sample},
};

#[test]
fn snapshots_clones_trims_resizing_and_encryption_work_on_stripes() {
    let mut cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    let mut db = sealed_volume(&cluster, 8);

    // The edges of these writes are read from stripes.
    db.write(&cluster, MIB + 100, b"less than a block");
    db.write(&cluster, 2 * MIB - 300, &sample(1, 600));
    verify(&cluster, &db);
    db.write(&cluster, 2 * MIB - 100_001, &sample(2, 200_003));
    verify(&cluster, &db);

    cluster.expect(0, "snapshot create db@a");
    let a = db.clone();
    touch_every_chunk(&cluster, &mut db, 1);
    db.trim(&cluster, 5 * MIB - BLOCK, 3 * BLOCK);
    cluster.expect(0, "snapshot create db@b");
    let b = db.clone();
    cluster.expect(0, "volume clone db@a copy");
    cluster.expect(0, "volume map copy sdc1 --wait");
    let mut copy = Model { name: "copy", ..a.clone() };
    touch_every_chunk(&cluster, &mut copy, 2);
    wait_until_sealed(&cluster, "default", 9 * MIB..=9 * MIB);
    for (model, volume) in [(&db, "db"), (&a, "db@a"), (&b, "db@b"), (&copy, "copy")] {
        model.assert_is(&cluster, volume);
    }

    cluster.expect(0, "snapshot restore db@a --while-mapped --yes");
    db = a;
    verify(&cluster, &db);
    b.assert_is(&cluster, "db@b");
    cluster.expect(0, "volume flatten copy --wait --timeout 2m");
    verify(&cluster, &copy);

    // Only the two volumes' own blocks outlive the snapshots.
    ["db@a", "db@b"].into_iter().for_each(|snapshot| unmap(&cluster, snapshot));
    cluster.expect(0, &format!("snapshot delete {} --yes", cluster.expect(0, "snapshot list -o name")));
    wait_until_sealed(&cluster, "default", 16 * MIB..=16 * MIB);

    // What a shrink has discarded must not come back from its stripe.
    db.resize(&cluster, 5 * MIB + PIECE);
    db.resize(&cluster, 10 * MIB);
    verify(&cluster, &db);
    db.write(&cluster, 9 * MIB, &sample(3, MIB));

    let key = secret_file(&cluster, "key", &"5a".repeat(32));
    cluster.configure_client(Some(&format!("volume_key_file = {key:?}")));
    let mut payroll = dense_volume(&cluster, "payroll", 2, &format!("--key-file {key}"));
    wait_until_sealed(&cluster, "default", 16 * MIB + PIECE..=16 * MIB + PIECE);
    payroll.write(&cluster, 512, &sample(4, 512));
    [&db, &copy, &payroll].into_iter().for_each(|model| verify(&cluster, model));
    lose(&cluster, "default", &["sds1"], Some(0));
    [&db, &copy, &payroll].into_iter().for_each(|model| verify(&cluster, model));
}

#[test]
fn a_volume_moves_into_a_coded_pool_and_back_under_writes() {
    let cluster = Fixture::start("--sds 3", AT_ONCE);
    add_coded_pool(&cluster, "coded", "2+1", 1..=3);
    let mut db = dense_volume(&cluster, "db", 8, "");
    cluster.expect(0, "snapshot create db@before");
    let before = db.clone();
    touch_every_chunk(&cluster, &mut db, 1);
    let move_under_writes = |db: &mut Model, pool: &str| {
        let words = format!("volume move db --pool {pool} --wait --timeout 2m -o json");
        assert_eq!(under_writes(&cluster, db, || cluster.json(&words))["pool"], pool);
        before.assert_is(&cluster, "db@before");
    };

    move_under_writes(&mut db, "coded");
    // The move carries operation ids on one block of a chunk (L17). Alone in its layer, that is not worth a seal.
    wait_for_pool(&cluster, "coded", "all but a block of each chunk is sealed", |row| {
        number(row, "coded_bytes") >= 8 * (MIB + PIECE) && number(row, "unsealed_bytes") <= 8 * BLOCK
    });
    wait_for_pool(&cluster, "default", "the source is empty", |row| row["used_bytes"] == 0);
    before.assert_is(&cluster, "db@before");
    verify(&cluster, &db);

    move_under_writes(&mut db, "default");
    wait_for_pool(&cluster, "coded", "the shards are deleted", |row| row["stored_bytes"] == 0);
    verify(&cluster, &db);
}
