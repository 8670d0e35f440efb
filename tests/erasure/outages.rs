//! Servers and MDMs go down, and return with their disks.

use std::{fs, time::Duration};

use pflex_jepsen::nbd::NbdClient;

use super::fixture::*;
use crate::kit::{
    io::{MIB, eventually},
    volume_model::sample,
};

const CHUNKS: u64 = 8;

#[test]
fn io_goes_on_without_a_server_which_then_catches_up() {
    let mut cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    let mut db = sealed_volume(&cluster, CHUNKS);
    under_writes(&cluster, &mut db, || lose(&cluster, "default", &["sds1"], Some(0)));
    wait_for_finding(&cluster, "pgs-last-replica");
    let status = cluster.expect(8, "status --check");
    assert!(!status.contains("survives 1 more"), "{status}");

    // Whole chunks, pieces, and edges that must be decoded.
    db.write(&cluster, 0, &sample(1, 3 * MIB));
    touch_every_chunk(&cluster, &mut db, 1);
    for chunk in 0..CHUNKS {
        db.write(&cluster, chunk * MIB + MIB / 2 - PIECE - 1, &sample(chunk, 2 * PIECE + 2));
    }
    db.resize(&cluster, (CHUNKS + 1) * MIB);
    db.write(&cluster, CHUNKS * MIB, &sample(2, MIB));
    verify(&cluster, &db);

    cluster.revive("sds1");
    wait_until_whole(&cluster, "default");
    wait_until_sealed(&cluster, "default", (CHUNKS + 1) * MIB..=(CHUNKS + 1) * MIB);
    lose(&cluster, "default", &["sds2"], Some(0));
    verify(&cluster, &db);

    // Everything crashes while seals are in flight.
    cluster.up(0);
    wait_until_whole(&cluster, "default");
    touch_every_chunk(&cluster, &mut db, 2);
    ["sds1", "sds2", "sds3", "sds4", "mdm1", "sdc1"].into_iter().for_each(|process| cluster.kill(process));
    cluster.up(0);
    verify(&cluster, &db);
    wait_until_whole(&cluster, "default");
    super::capacity::wait_for_overhead(&cluster, "default", 1.5);
    lose(&cluster, "default", &["sds3"], Some(0));
    verify(&cluster, &db);
}

#[test]
fn a_server_that_returns_during_its_rebuild_stands_in_for_the_next_that_fails() {
    let mut cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    let db = sealed_volume(&cluster, CHUNKS);
    cluster.expect(0, "rebuild pause --pool default");
    cluster.expect(0, "settings set rebuild.delay_ms=1000");
    lose(&cluster, "default", &["sds1"], Some(0));
    wait(&cluster, "sds1 holds nothing", "pg list", |pgs| {
        rows(pgs).iter().all(|pg| !pg["holders"].to_string().contains("sds1/"))
    });
    cluster.expect(0, "settings set rebuild.delay_ms=600000");

    cluster.revive("sds1");
    wait_for_pool(&cluster, "default", "the shards of sds1 count", |pool| pool["failures_survived"] == 1);
    lose(&cluster, "default", &["sds2"], Some(0));
    verify(&cluster, &db);
}

#[test]
fn beyond_m_failures_reads_wait_and_the_volume_is_named() {
    // With three servers, every stripe loses two shards.
    let cluster = Fixture::start("--erasure 2+1 --sds 3", AT_ONCE);
    let db = sealed_volume(&cluster, CHUNKS);
    let impatient = |_| NbdClient::open(cluster.at(8005), "db", Duration::from_secs(2)).unwrap();
    let impatient: Vec<_> = (0..CHUNKS).map(impatient).collect();
    let mut patient: Vec<_> = (0..CHUNKS).map(|_| open(&cluster, "db")).collect();

    lose(&cluster, "default", &["sds1", "sds2"], None);
    let finding = wait_for_finding(&cluster, "shards-unavailable");
    assert!(finding["severity"] == "critical" && finding["why"].to_string().contains(" db"), "{finding}");
    for (chunk, disk) in (0..).zip(&mut patient) {
        disk.submit(chunk * MIB, MIB as u32, &[]).unwrap();
    }
    std::thread::scope(|scope| {
        for (chunk, mut disk) in (0..).zip(impatient) {
            scope.spawn(move || {
                let read = disk.read(chunk * MIB, &mut vec![0; MIB as usize]);
                assert!(read.is_err(), "chunk {chunk} was read from one shard");
            });
        }
    });

    cluster.up(0);
    let late: Vec<_> = patient.iter_mut().map(|disk| disk.complete(MIB as usize).expect("the read waits")).collect();
    assert_eq!(db.difference(&late.concat()), None);
    wait_until_whole(&cluster, "default");
    wait(&cluster, "the cluster is healthy", "status", |status| status["health"] == "ok");
    verify(&cluster, &db);
}

#[test]
fn the_data_disks_alone_bring_back_a_coded_pool() {
    const SERVERS: [&str; 4] = ["sds1", "sds2", "sds3", "sds4"];
    let mut cluster = Fixture::start("--erasure 2+1", AT_ONCE);
    cluster.expect(0, "pool set-compression default lz4");
    let mut db = sealed_volume(&cluster, CHUNKS);
    cluster.expect(0, "snapshot create db@before");
    let before = db.clone();
    touch_every_chunk(&cluster, &mut db, 1);
    let coded = CHUNKS * (MIB + PIECE);
    wait_until_sealed(&cluster, "default", coded..=coded);

    let processes = || std::iter::once("mdm1").chain(SERVERS);
    processes().for_each(|process| cluster.kill(process));
    for process in processes() {
        cluster.wait_until_dead(process);
        fs::remove_dir_all(cluster.dir().join(process).join("data")).unwrap();
    }
    let config = cluster.dir().join("mdm1/config.toml");
    cluster.expect(0, &format!("cluster restore --from-servers --config {} --yes", config.display()));
    processes().for_each(|process| cluster.revive(process));
    eventually("the recovery ends", || cluster.run("cluster end-recovery", &[]).status.success().then_some(()));

    verify(&cluster, &db);
    let pool = wait_until_whole(&cluster, "default");
    assert!(pool["erasure"] == "2+1" && pool["compression"] == "lz4", "{pool}");
    wait_until_sealed(&cluster, "default", coded..=coded);
    lose(&cluster, "default", &["sds1"], Some(0));
    verify(&cluster, &db);
    before.assert_is(&cluster, "db@before");
}
