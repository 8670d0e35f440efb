//! A disk moves to another server, and its clones do not.

use std::{fs, path::Path, process::Command, time::Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{disk, eventually, expect_static_data, has_finding, under_io, wait_for_json, write_static_data},
};

const STATIC_CHUNKS: u64 = 32;

/// Adds a device to a server's configuration, and has the server read it.
fn attach(cluster: &Cluster, sds: &str, device: &Path) {
    let file = cluster.dir().join(sds).join("config.toml");
    let config = fs::read_to_string(&file).unwrap();
    fs::write(file, format!("{config}\n[[device]]\npath = {device:?}\nsize_bytes = \"1GiB\"\n")).unwrap();
    cluster.signal(sds, Signal::HUP);
}

fn wait_for_log(cluster: &Cluster, sds: &str, words: &str) {
    let log = cluster.dir().join(sds).join("log");
    eventually(words, || fs::read_to_string(&log).unwrap().contains(words).then_some(()));
}

fn wait_for_heartbeat(cluster: &Cluster, sds: &str) {
    let since = Instant::now();
    eventually("a heartbeat arrives", || {
        let waited = since.elapsed().as_millis() as u64;
        let rows: Value = serde_json::from_slice(&cluster.run("health -o json", &[]).stdout).ok()?;
        let silence = rows.as_array()?.iter().find(|row| row["name"] == sds)?["heard_ms_ago"].as_u64()?;
        (silence < waited).then_some(())
    });
}

#[test]
fn a_disk_moves_to_another_server_and_its_clone_does_not() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    let device = cluster.dir().join("sds1/device0");
    let clone = cluster.dir().join("clone");
    let id = cluster.json("device list --sds sds1 -o json")[0]["id"].clone();
    let serves = |rows: &Value| rows.as_array().unwrap().iter().any(|it| it["id"] == id && it["in_service"] == true);
    cluster.signal("sds1", Signal::STOP);
    for extension in ["", "journal"] {
        let files = [device.with_extension(extension), clone.with_extension(extension)];
        assert!(Command::new("cp").arg("--sparse=always").args(files).status().unwrap().success());
    }
    cluster.signal("sds1", Signal::CONT);
    let modified = || ["", "journal"].map(|it| fs::metadata(clone.with_extension(it)).unwrap().modified().unwrap());
    let cloned_at = modified();
    wait_for_json(&cluster, "device list --sds sds1", serves);
    attach(&cluster, "sds3", &clone);
    wait_for_log(&cluster, "sds3", "if this is a clone");

    // The clone falls behind in the same incarnation, which the leader learns from a later heartbeat.
    let mut reader = disk(&cluster);
    wait_for_json(&cluster, "pg list", |rows| rows.as_array().unwrap().iter().all(|pg| pg["state"] == "active"));
    write_static_data(&mut reader, STATIC_CHUNKS);
    (0..4).for_each(|_| wait_for_heartbeat(&cluster, "sds1"));
    // A server that refuses connections may be running behind a firewall.
    cluster.kill("sds1");
    wait_for_log(&cluster, "sds3", "may still have it open");

    let config = cluster.dir().join("sds1/config.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("device0", "device1")).unwrap();
    cluster.expect(0, "rebuild pause --pool default");
    let _with_new_disk = cluster.start_daemon("sds1");
    wait_for_log(&cluster, "sds3", "but the MDM recorded group");
    under_io(&cluster, || {
        attach(&cluster, "sds2", &device);
        wait_for_json(&cluster, "device list --sds sds2", serves);
        let status = serde_json::from_slice(&cluster.run("status -o json", &[]).stdout).unwrap();
        assert!(has_finding(&status, "replicas-colocated"), "{status}");
        cluster.expect(0, "rebuild resume --pool default");
        eventually("the cluster is healthy", || cluster.run("status --check", &[]).status.success().then_some(()));
    });
    assert!(cluster.expect(0, "event list --limit 1000").contains("moved from server sds1 to server sds2"));
    assert_eq!(modified(), cloned_at);
    cluster.kill("sds2");
    expect_static_data(&mut reader, STATIC_CHUNKS);
}
