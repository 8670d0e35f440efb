//! Full and incremental backups restore byte for byte, also after their cluster is gone.

use serde_json::Value;

use crate::{
    backups::{
        helpers::{back_up, failure, run_job, text, wait_for_cleanup},
        volume_model::{Model, sample},
    },
    kit::{
        Cluster,
        io::{BLOCK, MIB, number, wait_for_json},
        s3::S3Server,
    },
};

fn is_incremental(backup: &Value) -> bool {
    backup["volumes"].as_array().unwrap().iter().all(|volume| volume["incremental"] == true)
}

#[test]
fn a_group_restores_from_the_bucket_alone_after_its_base_and_its_cluster_are_gone() {
    let s3 = S3Server::start();
    let cluster = Cluster::start();
    let add_target = format!("backup target add offsite {}", s3.location("site"));
    cluster.expect(0, &add_target);
    let mut db = Model::create(&cluster, "db", 48 * MIB, "");
    let mut wal = Model::create(&cluster, "wal", 8 * MIB + BLOCK, "--token-mode per-io");
    db.write(&cluster, 3 * BLOCK, &sample(1, 20 * MIB));
    db.write(&cluster, 40 * MIB, &b"compressible    ".repeat(4 * MIB as usize / 16));
    wal.write(&cluster, 7 * MIB, &sample(2, MIB + BLOCK));
    let full = back_up(&cluster, "db wal", "offsite");
    assert_eq!(number(&full, "read_bytes"), 25 * MIB + BLOCK, "holes are not read: {full}");
    assert!(number(&full, "stored_bytes") < 22 * MIB && !is_incremental(&full), "{full}");
    run_job(&cluster, &format!("restore {} --as db=db-copy", text(&full, "id")));
    db.assert_is(&cluster, "db-copy");
    assert!(failure(&cluster, "backup restore latest --wait").contains("in use"), "nothing is overwritten");

    db.write(&cluster, 5 * MIB, &sample(3, 2 * BLOCK));
    db.write(&cluster, 30 * MIB + 100, b"less than a block");
    db.trim(&cluster, 8 * MIB + BLOCK, 3 * BLOCK);
    wal.write(&cluster, 0, &sample(4, BLOCK));
    let changed = back_up(&cluster, "db wal", "offsite");
    assert!(is_incremental(&changed) && number(&changed, "read_bytes") <= 4 * MIB, "only changes are read: {changed}");
    let changed_db = db.clone();
    let changed_wal = wal.clone();

    // What a shrink has discarded must not come back from the base when the volume grows again.
    db.resize(&cluster, 16 * MIB + BLOCK);
    db.resize(&cluster, 64 * MIB);
    db.write(&cluster, 63 * MIB, &sample(5, MIB));
    wal.resize(&cluster, 7 * MIB + BLOCK);
    let resized = back_up(&cluster, "db wal", "offsite");
    assert!(is_incremental(&resized), "{resized}");
    wait_for_cleanup(&cluster, 2);

    run_job(&cluster, &format!("delete {} --yes", text(&full, "id")));
    let metadata = back_up(&cluster, "--metadata", "offsite");
    drop(cluster);

    let cluster = Cluster::start();
    cluster.expect(0, &add_target);
    let mut listed: Vec<_> = cluster.expect(0, "backup list -o name").lines().map(str::to_owned).collect();
    let mut expected = [&changed, &resized, &metadata].map(|backup| text(backup, "id"));
    listed.sort();
    expected.sort_unstable();
    assert_eq!(listed, expected);
    for id in expected {
        run_job(&cluster, &format!("verify {id}"));
    }
    run_job(&cluster, &format!("restore {}", text(&resized, "id")));
    db.assert_is(&cluster, "db");
    wal.assert_is(&cluster, "wal");
    assert_eq!(cluster.json("volume show wal -o json")["token_mode"], "per-io");
    run_job(&cluster, &format!("restore {} --as db=old-db --as wal=old-wal", text(&changed, "id")));
    changed_db.assert_is(&cluster, "old-db");
    changed_wal.assert_is(&cluster, "old-wal");

    let file = tempfile::tempdir().unwrap();
    let image = file.path().join("db.img");
    let url = s3.location("site");
    cluster.expect(
        0,
        &format!("backup restore {} --volume db --file {} --url {url}", text(&changed, "id"), image.display()),
    );
    assert_eq!(changed_db.difference(&std::fs::read(image).unwrap()), None);

    for id in expected {
        run_job(&cluster, &format!("delete {id} --yes"));
    }
    assert_eq!(s3.list("site/packs/"), [], "the last deletion frees all data");
    wait_for_cleanup(&cluster, 0);

    // The first scheduled metadata backup is due at once.
    cluster.expect(0, "backup target set offsite --metadata-every 1d");
    wait_for_json(&cluster, "backup list", |backups| backups[0]["metadata"] == true);
}

#[test]
fn the_comparison_finds_a_flipped_bit_and_a_wrong_size() {
    let model = Model { name: "db", content: sample(1, MIB) };
    let mut actual = model.content.clone();
    assert_eq!(model.difference(&actual), None);
    assert!(model.difference(&actual[..4096]).is_some());
    actual[MIB as usize - 1] ^= 1;
    assert_eq!(model.difference(&actual).unwrap(), "block 255 differs");
}
