//! Servers lose their data directories. Self-contained devices lose nothing, and older ones can be converted.

use std::{fs, path::PathBuf};

use rustix::process::Signal;
use serde_json::Value;

use crate::kit::{
    Cluster, Daemon, OLD_LAYOUT,
    io::{
        MIB, WRITER_RANGE, block, disk, disk_of, eventually, expect_block, expect_static_data, has_finding, number,
        under_io, wait_for_json, write_static_data,
    },
    mdm_restore::{back_up, end_recovery, restore},
    stderr,
};

const CHUNKS: u64 = 16;
const SERVERS: [&str; 2] = ["sds1", "sds2"];

fn data_dir(cluster: &Cluster, process: &str) -> PathBuf {
    cluster.dir().join(process).join("data")
}

fn lose_boot_disk(cluster: &Cluster, process: &str) {
    cluster.kill(process);
    cluster.wait_until_dead(process);
    fs::remove_dir_all(data_dir(cluster, process)).unwrap();
}

fn wait_for_devices(cluster: &Cluster, sds: &str, wanted: impl Fn(&[Value]) -> bool) {
    wait_for_json(cluster, &format!("device list --sds {sds}"), |rows| rows.as_array().is_some_and(|it| wanted(it)));
}

fn wait_until_healthy(cluster: &Cluster) {
    wait_for_json(cluster, "cluster status", |status| status["health"] == "ok");
}

/// Starts a server that is down, and waits until its first device has been opened again.
fn start_server(cluster: &Cluster, sds: &str) -> Daemon {
    let before = cluster.incarnation(sds);
    let daemon = cluster.start_daemon(sds);
    wait_for_devices(cluster, sds, |rows| number(&rows[0], "incarnation") > before && rows[0]["in_service"] == true);
    daemon
}

fn first_device(cluster: &Cluster, sds: &str) -> u64 {
    number(&cluster.json(&format!("device list --sds {sds} -o json"))[0], "id")
}

fn wait_for_reports(cluster: &Cluster, location: &str) {
    for sds in SERVERS {
        wait_for_devices(cluster, sds, |rows| rows.iter().all(|row| row["metadata"] == location));
    }
}

/// Returns the bytes that `sds1` has sent to resync other replicas.
fn resynced_bytes(cluster: &Cluster) -> u64 {
    let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
    let response = agent.get(format!("http://{}/metrics", cluster.at(9200))).call();
    let page = response.unwrap().body_mut().read_to_string().unwrap();
    let line = page.lines().find(|line| line.starts_with("pflex_sds_resync_sent")).expect("the metric exists");
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn a_server_without_its_data_directory_keeps_serving_and_resyncs_only_what_changed() {
    let cluster = Cluster::start();
    let mut volume = disk(&cluster);
    for n in 0..CHUNKS {
        volume.write(n * MIB, &vec![7; MIB as usize], false).unwrap();
    }
    wait_for_reports(&cluster, "device");
    assert!(!has_finding(&cluster.json("status -o json"), "not-self-contained"));
    assert!(cluster.expect(4, "cluster upgrade-check --to 0.4.0").contains("cannot open self-contained devices"));

    lose_boot_disk(&cluster, "sds2");
    volume.write(0, &block(1), false).unwrap();
    let reinstalled = start_server(&cluster, "sds2");
    wait_until_healthy(&cluster);
    assert!((1..=2 * MIB).contains(&resynced_bytes(&cluster)), "{} bytes", resynced_bytes(&cluster));

    // The directory of a running server is deleted. The same check notices that the other one's disk is gone.
    fs::remove_dir_all(data_dir(&cluster, "sds2")).unwrap();
    fs::remove_file(cluster.dir().join("sds1/device0")).unwrap();
    wait_for_devices(&cluster, "sds1", |rows| rows[0]["in_service"] == false);
    volume.write(MIB, &block(2), false).unwrap();
    expect_block(&mut volume, 0, 1);
    assert_eq!(cluster.json("device stats --sds sds2 -o json")[0]["why"], "");

    drop(reinstalled);
    fs::create_dir_all(data_dir(&cluster, "sds2").join("sds_local.db")).unwrap();
    for damaged in ["sds_local.db/CURRENT", "identity.json", "catalog"] {
        fs::write(data_dir(&cluster, "sds2").join(damaged), "garbage").unwrap();
    }
    let _running = start_server(&cluster, "sds2");
    expect_block(&mut volume, MIB, 2);
}

#[test]
fn converted_and_added_disks_alone_bring_back_volumes_and_snapshots() {
    let cluster = Cluster::start_with(OLD_LAYOUT);
    write_static_data(&mut disk(&cluster), CHUNKS);
    cluster.expect(0, "snapshot create demo@before");
    cluster.expect(0, "volume map demo@before sdc1 --wait");
    wait_for_reports(&cluster, "data_dir");
    let status = cluster.json("status -o json");
    assert!(has_finding(&status, "not-self-contained") && status["health"] == "ok", "{status}");
    cluster.expect(2, "device convert");
    cluster.expect(3, "device convert 99 --yes");
    assert!(stderr(&cluster.run("device convert --all", &[])).contains("prevents a downgrade"));
    cluster.expect(0, "device convert --all --dry-run");
    assert!(cluster.expect(4, "cluster upgrade-check --to 0.4.0").contains("no device is self-contained"));

    under_io(&cluster, || cluster.expect(0, "device convert --sds sds1 --yes --wait"));
    // The order outlasts the process that should have got it.
    cluster.expect(0, "settings set liveness.silence_ms=60000");
    cluster.signal("sds2", rustix::process::Signal::STOP);
    cluster.expect(0, &format!("device convert {} --yes", first_device(&cluster, "sds2")));
    cluster.kill("sds2");
    let restarted = start_server(&cluster, "sds2");
    wait_for_reports(&cluster, "device");
    assert!(!has_finding(&cluster.json("status -o json"), "not-self-contained"));
    assert!(cluster.expect(0, "event list --limit 4096 -o json").contains("device.convert"));
    cluster.expect(0, "device convert --all");
    wait_until_healthy(&cluster);

    // Only a disk that is added now learns of the last volume: the catalogs of sds1's first disk are older.
    let config = cluster.dir().join("sds1/config.toml");
    let added = cluster.dir().join("sds1/added");
    let entry = format!("[[device]]\npath = {added:?}\nsize_bytes = \"256MiB\"\npool = \"spare\"\n");
    cluster.expect(0, "pool create spare --domain default --copies 1");
    fs::write(&config, fs::read_to_string(&config).unwrap() + &entry).unwrap();
    cluster.signal("sds1", rustix::process::Signal::HUP);
    wait_for_devices(&cluster, "sds1", |rows| rows.len() == 2 && rows[1]["in_service"] == true);
    drop(restarted);
    let first = cluster.dir().join("sds1/device0");
    fs::hard_link(&first, first.with_extension("kept")).unwrap();
    fs::remove_file(&first).unwrap();
    wait_for_devices(&cluster, "sds1", |rows| rows[0]["in_service"] == false);
    cluster.expect(0, "volume create last --size 4MiB --pool spare");
    cluster.expect(0, "volume map last sdc1 --wait");
    disk_of(&cluster, "last").write(0, &block(9), false).unwrap();

    lose_boot_disk(&cluster, "mdm1");
    lose_boot_disk(&cluster, "sds1");
    fs::remove_dir_all(data_dir(&cluster, "sds2")).unwrap();
    fs::rename(first.with_extension("kept"), &first).unwrap();
    let config = cluster.dir().join("mdm1/config.toml");
    cluster.expect(0, &format!("cluster restore --from-servers --config {} --yes", config.display()));
    let _running = ["mdm1", "sds1", "sds2"].map(|process| cluster.start_daemon(process));
    eventually("the recovery ends", || cluster.run("cluster end-recovery", &[]).status.success().then_some(()));
    for volume in ["demo", "demo@before"] {
        expect_static_data(&mut disk_of(&cluster, volume), CHUNKS);
    }
    expect_block(&mut disk_of(&cluster, "last"), 0, 9);
}

#[test]
fn a_device_with_the_old_layout_waits_for_its_data_directory_beside_one_that_serves() {
    let cluster = Cluster::start_with(&format!("{OLD_LAYOUT} --devices 2"));
    write_static_data(&mut disk(&cluster), CHUNKS);
    wait_for_reports(&cluster, "data_dir");
    cluster.expect(0, &format!("device convert {} --yes --wait", first_device(&cluster, "sds1")));
    let data = data_dir(&cluster, "sds1");
    let aside = cluster.dir().join("aside");
    fs::rename(&data, &aside).unwrap();
    wait_for_devices(&cluster, "sds1", |rows| rows[0]["in_service"] == true && rows[1]["in_service"] == false);

    cluster.kill("sds1");
    let _running = start_server(&cluster, "sds1");
    wait_for_devices(&cluster, "sds1", |rows| rows[1]["refused"].as_str().is_some_and(|why| why.contains("mounted")));
    assert!(!data.exists(), "nothing is created in place of the directory");
    let refused = cluster.run("device convert --sds sds1 --yes", &[]);
    assert!(refused.status.code() == Some(4) && stderr(&refused).contains("it is down"), "{refused:?}");
    fs::rename(&aside, &data).unwrap();
    wait_for_devices(&cluster, "sds1", |rows| rows.iter().all(|row| row["in_service"] == true));
    wait_until_healthy(&cluster);
    cluster.kill("sds2");
    expect_static_data(&mut disk(&cluster), CHUNKS);
}

#[test]
fn a_full_device_is_converted_only_after_space_is_freed() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 1 --old-layout");
    let mut volume = disk(&cluster);
    // The device has 958 chunks. This leaves its spare tenth, and too few others for the metadata.
    let filled = 860;
    write_static_data(&mut volume, filled);
    eventually("the full device is refused with the remedy", || {
        let output = cluster.run("device convert --all --dry-run", &[]);
        (output.status.code() == Some(4) && stderr(&output).contains("delete data, or add a device")).then_some(())
    });
    cluster.expect(4, "device convert --all --yes");
    assert!(cluster.expect(4, "cluster upgrade-check --to 0.4.0").contains("no device is self-contained"));
    volume.trim(WRITER_RANGE + CHUNKS * MIB, ((filled - CHUNKS) * MIB) as u32).unwrap();
    eventually("it is converted", || {
        cluster.run("device convert --all --yes --wait", &[]).status.success().then_some(())
    });
    expect_static_data(&mut volume, CHUNKS);
}

#[test]
fn a_reinstalled_server_does_not_obey_an_mdm_from_before_a_restore() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 1");
    write_static_data(&mut disk(&cluster), CHUNKS);
    let restored = restore(&cluster, &back_up(&cluster));
    end_recovery(&cluster);
    expect_static_data(&mut disk(&cluster), CHUNKS);
    drop(restored);
    lose_boot_disk(&cluster, "sds1");

    let data = data_dir(&cluster, "mdm1");
    let lost = cluster.dir().join("mdm1/lost");
    let swap = || {
        let aside = cluster.dir().join("aside");
        [(&data, &aside), (&lost, &data), (&aside, &lost)].into_iter().for_each(|(a, b)| fs::rename(a, b).unwrap());
    };
    // On the MDM's host, the client's word would stop the MDM too.
    cluster.signal("sdc1", Signal::STOP);
    swap();
    let leftover = cluster.start_daemon("mdm1");
    let at_leftover = format!("device list --timeout 1s --mdm {}", cluster.at(8001));
    eventually("the MDM serves", || cluster.run(&at_leftover, &[]).status.success().then_some(()));
    let (_server, log) = cluster.start_daemon_with_log("sds1");
    let has_refused = || fs::read_to_string(&log).unwrap().contains("cannot register with the MDM yet");
    eventually("the server refuses the MDM", || has_refused().then_some(()));
    let has_stopped = || crate::kit::stderr(&cluster.run(&at_leftover, &[])).contains("is superseded");
    eventually("the server's word stops the MDM", || has_stopped().then_some(()));

    drop(leftover);
    swap();
    cluster.signal("sdc1", Signal::CONT);
    let _mdm = cluster.start_daemon("mdm1");
    expect_static_data(&mut disk(&cluster), CHUNKS);
}
