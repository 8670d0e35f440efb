//! Volume moves between pools, under IO and while processes are killed. Moved data survives the loss of the MDMs.

use pflex_jepsen::nbd::NbdClient;

use crate::kit::{
    Cluster,
    io::{
        MIB, TIMEOUT, WRITER_RANGE, block, disk, eventually, expect_block, expect_static_data, number, under_io,
        wait_for_json, write_static_data,
    },
    mdm_restore::{back_up, end_recovery, restore},
    second_pool::add_pool,
};

const STATIC_CHUNKS: u64 = 48;
/// The offset of a block that differs in each snapshot, outside the background writer's range.
const MARK: u64 = WRITER_RANGE + MIB / 2;

fn mark(disk: &mut NbdClient, stamp: u64) {
    disk.write(MARK, &block(stamp), false).expect("the write succeeds");
}

fn expect_marked(cluster: &Cluster, volume: &str, stamp: u64) {
    if cluster.json(&format!("volume show {volume} -o json"))["mappings"][0].is_null() {
        cluster.expect(0, &format!("volume map {volume} sdc1 --access ro"));
    }
    let mut disk = eventually("the volume is exported", || NbdClient::open(cluster.at(8005), volume, TIMEOUT).ok());
    expect_static_data(&mut disk, STATIC_CHUNKS);
    expect_block(&mut disk, MARK, stamp);
}

/// Writes a marker block with a different value per version: 3 in volume `demo`, 1 in its snapshot `a` and in that
/// snapshot's clone `copy`, and trimmed in snapshot `b`.
fn make_history(cluster: &Cluster) -> NbdClient {
    let mut disk = disk(cluster);
    write_static_data(&mut disk, STATIC_CHUNKS);
    mark(&mut disk, 1);
    cluster.expect(0, "snapshot create demo@a");
    disk.trim(MARK, 4096).expect("the IO succeeds");
    cluster.expect(0, "snapshot create demo@b");
    cluster.expect(0, "volume clone demo@a copy");
    mark(&mut disk, 3);
    disk
}

fn expect_history(cluster: &Cluster) {
    for (volume, stamp) in [("demo", 3), ("demo@a", 1), ("demo@b", 0), ("copy", 1)] {
        expect_marked(cluster, volume, stamp);
    }
}

#[test]
fn a_volume_moves_to_a_writeback_pool_and_back_under_io() {
    let cluster = Cluster::start();
    let _third = add_pool(&cluster, "writeback", 1 << 30);
    let mut disk = make_history(&cluster);
    cluster.expect(3, "volume move demo --pool nowhere");
    cluster.expect(4, "volume move demo@a --pool other");
    cluster.expect(4, "volume move demo --cancel");
    under_io(&cluster, || {
        for pool in ["other", "default"] {
            mark(&mut disk, 3);
            assert_eq!(cluster.json(&format!("volume move demo --pool {pool} --wait -o json"))["pool"], pool);
            disk.flush().expect("writes that the old pool had in memory are durable");
            expect_history(&cluster);
        }
    });
}

#[test]
fn a_move_goes_on_when_its_target_a_source_and_the_leader_are_killed() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let third = add_pool(&cluster, "sync", 1 << 30);
    make_history(&cluster);
    drop(third);
    let _third = under_io(&cluster, || {
        cluster.expect(0, "volume move demo --pool other");
        wait_for_json(&cluster, "volume move demo --status", |row| row["trouble"].is_string());
        let listed = &cluster.json("volume moves -o json")[0];
        assert!(listed["name"] == "demo" && listed["kind"] == "move" && listed["moving_to"] == "other", "{listed}");
        let top = cluster.expect(0, "top --count 1 --interval 500ms");
        assert!(top.contains("move of demo to pool other"), "{top}");
        cluster.expect(4, "snapshot delete demo@a --yes");
        let third = cluster.start_daemon("sds3");
        cluster.kill(&format!("mdm{}", cluster.json("cluster status -o json")["leader"]));
        cluster.kill("sds1");
        wait_for_json(&cluster, "volume move demo --status", |row| row["pool"] == "other");
        third
    });
    expect_history(&cluster);
    // The moved volume no longer depends on the old pool, so that pool's servers may die.
    cluster.kill("sds2");
    expect_marked(&cluster, "demo", 3);
}

#[test]
fn a_move_into_a_full_pool_is_cancelled_and_frees_its_space() {
    let cluster = Cluster::start();
    let third = add_pool(&cluster, "sync", 256 * MIB);
    let [mut large, mut small] = ["large", "small"].map(|volume| {
        cluster.expect(0, &format!("volume create {volume} --size 320MiB"));
        cluster.expect(0, &format!("volume map {volume} sdc1 --wait"));
        crate::kit::io::disk_of(&cluster, volume)
    });
    let moved = |volume: &str| cluster.run(&format!("volume move {volume} --pool other --wait"), &[]).status.code();

    // The volume fits the destination pool when its move starts, and outgrows it while that pool's server is down.
    write_static_data(&mut large, 1);
    drop(third);
    cluster.expect(0, "volume move large --pool other");
    let data = block(1).repeat(256);
    (0..200).for_each(|chunk| large.write(WRITER_RANGE + chunk * MIB, &data, false).expect("the write succeeds"));
    write_static_data(&mut large, 200);
    let _third = cluster.start_daemon("sds3");
    let is_cancelled = || cluster.expect(0, "event list -o json").contains("the target pool is out of space");
    eventually("the move is cancelled", || is_cancelled().then_some(()));
    assert_eq!(moved("large"), Some(4));
    expect_static_data(&mut large, 200);

    write_static_data(&mut small, 32);
    eventually("the space is freed", || (moved("small") == Some(0)).then_some(()));
    expect_static_data(&mut small, 32);
}

#[test]
fn a_volume_survives_the_restore_in_a_pool_and_on_a_server_that_the_backup_lacks() {
    let cluster = Cluster::start();
    let backup = back_up(&cluster);
    let third = add_pool(&cluster, "writeback", 1 << 30);
    make_history(&cluster);
    cluster.expect(0, "volume move demo --pool other --wait");
    expect_history(&cluster);
    drop(third);

    let _mdm = restore(&cluster, &backup);
    wait_for_json(&cluster, "cluster status", |status| status["awaited_sds"] == serde_json::json!(["sds3"]));
    let refusal = crate::kit::stderr(&cluster.run("cluster end-recovery", &[]));
    assert!(refusal.contains("nowhere else: demo") && refusal.contains("--without sds3"), "{refusal}");
    // The restore procedure of release 0.3.0 added the server again; that must still work.
    cluster.expect(0, "sds add sds3 --domain default");
    let _third = cluster.start_daemon("sds3");
    end_recovery(&cluster);
    assert_eq!(cluster.json("volume show demo -o json")["pool"], "other");
    expect_history(&cluster);
    cluster.expect(0, "volume move demo --pool default --wait");
    expect_history(&cluster);
}

#[test]
fn a_volume_survives_the_restore_on_a_device_that_went_to_a_new_pool() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1 --devices 2");
    let backup = back_up(&cluster);
    cluster.expect(0, "pool create other --domain default --copies 1 --pgs 8");
    let device = &cluster.json("device list --sds sds1 -o json")[1]["id"];
    cluster.expect(0, &format!("device drain {device} --wait"));
    cluster.expect(0, &format!("device add {device} --pool other"));
    make_history(&cluster);
    cluster.expect(0, "volume move demo --pool other --wait");
    expect_history(&cluster);

    let _mdm = restore(&cluster, &backup);
    end_recovery(&cluster);
    expect_history(&cluster);
}

#[test]
fn layers_newer_than_the_backup_return_with_late_servers() {
    let cluster = Cluster::start();
    let backup = back_up(&cluster);
    // sds1 misses all later writes, but is in sync according to the metadata backup.
    cluster.kill("sds1");
    make_history(&cluster);
    expect_history(&cluster);
    cluster.kill("sds2");

    let _mdm = restore(&cluster, &backup);
    let ended = cluster.run("cluster end-recovery --without sds1 --without sds2 --yes", &[]);
    assert!(ended.status.success() && !crate::kit::stderr(&ended).contains("deleted"), "{ended:?}");
    let _stale = cluster.start_daemon("sds1");
    let status = || String::from_utf8_lossy(&cluster.run("status", &[]).stdout).into_owned();
    eventually("status names the missing server", || status().contains("waiting for sds2").then_some(()));
    let _newest = cluster.start_daemon("sds2");
    wait_for_json(&cluster, "snapshot list", |rows| rows[1].is_object());
    expect_history(&cluster);
}

#[test]
fn snapshots_clones_and_moves_newer_than_a_backup_survive_its_restore() {
    let cluster = Cluster::start();
    cluster.expect(0, "snapshot create demo@deleted");
    let backup = back_up(&cluster);
    make_history(&cluster);
    cluster.expect(0, "snapshot delete demo@deleted --yes");
    cluster.expect(0, "volume flatten demo --wait");
    expect_history(&cluster);

    let _mdm = restore(&cluster, &backup);
    end_recovery(&cluster);
    expect_history(&cluster);
    cluster.expect(3, "snapshot show demo@deleted");
    cluster.expect(0, "snapshot create demo@later");
    mark(&mut disk(&cluster), 4);
    expect_marked(&cluster, "demo@later", 3);
}

#[test]
fn a_move_in_a_restored_cluster_frees_the_old_pool() {
    let cluster = Cluster::start();
    let _third = add_pool(&cluster, "sync", 1 << 30);
    write_static_data(&mut disk(&cluster), STATIC_CHUNKS);
    let _mdm = restore(&cluster, &back_up(&cluster));
    end_recovery(&cluster);
    cluster.expect(0, "volume move demo --pool other --wait");
    let holds_data = |device: &&serde_json::Value| number(device, "used_bytes") > 0;
    wait_for_json(&cluster, "device stats", |rows| {
        rows.as_array().is_some_and(|it| it.iter().filter(holds_data).count() == 1)
    });
    expect_static_data(&mut disk(&cluster), STATIC_CHUNKS);
}
