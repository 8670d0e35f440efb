//! Restores in place and from damaged backups, and what the cluster knows of its target.

use std::fs;

use super::{
    helpers::{back_up, run_job, text},
    volume_model::{Model, noise, sample},
};
use crate::kit::{
    Cluster,
    io::{MIB, eventually, number, wait_for_json},
};

fn start(dir: &tempfile::TempDir) -> (Cluster, Model) {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, &format!("backup target add nas {}", dir.path().display()));
    let mut db = Model::create(&cluster, "db", 8 * MIB, "");
    // Incompressible, so that an offset in the pack is one in the volume.
    db.write(&cluster, 0, &noise(1, 4 * MIB));
    (cluster, db)
}

#[test]
fn a_restore_in_place_keeps_a_safety_snapshot_and_later_backups_see_it() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, mut db) = start(&dir);
    cluster.expect(0, "label set volume db team=shop");
    let old = db.clone();
    let first = back_up(&cluster, "db", "nas");
    db.resize(&cluster, 12 * MIB);
    db.write(&cluster, 3 * MIB, &sample(2, 7 * MIB));
    back_up(&cluster, "db", "nas");

    let restore = format!("restore {} --in-place", text(&first, "id"));
    cluster.expect(4, &format!("backup {restore}"));
    cluster.expect(0, "volume unmap db sdc1 --yes");
    let job = run_job(&cluster, &restore);
    old.assert_is(&cluster, "db");
    db.assert_is(&cluster, &format!("db@before-restore.job-{}", job["id"]));

    assert_eq!(back_up(&cluster, "db", "nas")["volumes"][0]["incremental"], true);
    run_job(&cluster, "restore latest --as db=copy");
    old.assert_is(&cluster, "copy");
    assert!(cluster.expect(0, "label list volume").lines().any(|line| line.contains("copy") && line.contains("shop")));
}

#[test]
fn a_scheduled_verification_finds_damage_and_a_salvage_restores_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let (cluster, mut db) = start(&dir);
    let id = text(&back_up(&cluster, "db", "nas"), "id").to_owned();
    let pack =
        fs::read_dir(dir.path().join("packs").join(&id)).unwrap().map(|entry| entry.unwrap().path()).min().unwrap();
    let mut content = fs::read(&pack).unwrap();
    content[MIB as usize + 5] ^= 1;
    fs::write(pack, content).unwrap();
    cluster.expect(0, "backup target set nas --verify-every 1d");
    wait_for_json(&cluster, &format!("backup show {id}"), |backup| backup["damage"].is_string());

    db.content[MIB as usize..2 * MIB as usize].fill(0);
    let image = dir.path().join("db.img");
    for destination in ["--as db=rest".to_owned(), format!("--url {} --file {}", dir.path().display(), image.display())]
    {
        let output = cluster.expect(1, &format!("backup restore {id} --salvage {destination} -o json"));
        let lost = &serde_json::from_str::<serde_json::Value>(&output).unwrap()["lost"][0];
        assert_eq!((number(lost, "offset"), number(lost, "length")), (MIB, MIB));
    }
    db.assert_is(&cluster, "rest");
    assert_eq!(db.difference(&fs::read(image).unwrap()), None);

    back_up(&cluster, "db", "nas");
    wait_for_json(&cluster, "backup target show nas", |target| !target["verified_at"].is_null());
    fs::remove_dir_all(dir.path().join("backups")).unwrap();
    // The end of any job brings the next inventory forward.
    run_job(&cluster, "create --metadata");
    eventually("the loss is reported", || {
        String::from_utf8_lossy(&cluster.run("why volume db", &[]).stdout).contains("no good backup").then_some(())
    });
}
