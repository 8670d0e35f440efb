//! The command line of backups, as `docs/guides/volume-backups.md` describes it, with a directory as the target.

use std::{fs, os::unix::fs::MetadataExt as _, time::Duration};

use rustix::process::Signal;

use crate::kit::{
    Cluster,
    io::{disk, eventually, write_static_data},
    stderr,
};

/// Runs a command that must exit with `status`, and returns its messages.
fn messages(cluster: &Cluster, status: i32, words: &str) -> String {
    let output = cluster.run(words, &[]);
    assert_eq!(output.status.code(), Some(status), "pflex {words}: {}", stderr(&output));
    stderr(&output)
}

#[test]
fn backups_are_managed_with_a_cluster_and_restored_without_one() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let nas = path("nas");
    fs::create_dir(&nas).unwrap();
    write_static_data(&mut disk(&cluster), 1);
    cluster.expect(0, "volume create wal --size 1GiB");
    assert!(!cluster.expect(0, "status").contains("backup:"));
    assert!(messages(&cluster, 4, "backup create demo").contains("pflex backup target add"));

    cluster.expect(0, &format!("backup target add nas {nas} --bandwidth 100MiB"));
    cluster.expect(4, &format!("backup target add nas {nas}"));
    cluster.expect(0, &format!("backup target add nas {nas} --if-not-exists"));
    assert_eq!(cluster.json("backup target set nas --metadata-keep 3 -o json")["bandwidth_limit"], 100 << 20);
    assert_eq!(cluster.complete(&["backup", "target", "show", "n"]), ["nas"]);
    cluster.expect(3, "backup show latest");

    let id = cluster.json("backup create demo wal --wait -o json")["backup"].as_str().unwrap().to_owned();
    let metadata_job = cluster.expect(0, "backup create --metadata -o name");
    cluster.expect(0, &format!("backup job show {metadata_job} --wait"));
    assert_eq!(cluster.expect(0, "backup show latest -o name").trim(), id, "the metadata's is newer");
    assert_eq!(cluster.expect(0, "backup list wal -o name").trim(), id);
    assert!(cluster.expect(0, "status").contains("backup:    the newest is"));
    assert_eq!(cluster.json("volume show demo -o json")["newest_backup"]["backup"], id);
    cluster.expect(0, "why backup target nas");
    cluster.expect(4, "backup restore latest --wait");
    cluster.expect(0, "backup restore latest --volume demo --as demo=old --wait");
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\nwal\nold\n");

    let problem = || cluster.json("backup target show nas -o json")["problem"].clone();
    fs::rename(&nas, path("unmounted")).unwrap();
    fs::create_dir(&nas).unwrap();
    eventually("the outage is reported", || problem().as_str()?.contains("cannot be used").then_some(()));
    assert!(String::from_utf8(cluster.run("status", &[]).stdout).unwrap().contains("cannot be used"));
    fs::rename(path("unmounted"), &nas).expect("a probe writes nothing");
    eventually("the outage ends", || problem().is_null().then_some(()));

    cluster.expect(0, "schedule create hourly --every 1h --keep 24");
    cluster.expect(0, "backup schedule set hourly --every 6h --keep-daily 7");
    let schedule = cluster.json("backup schedule set hourly --keep-monthly 12 -o json");
    assert_eq!((&schedule["every_minutes"], &schedule["keep"]["daily"]), (&360.into(), &7.into()));
    cluster.expect(4, "backup target remove nas --dry-run");
    cluster.expect(0, "backup schedule remove hourly");
    cluster.expect(2, "backup delete latest");
    assert!(messages(&cluster, 0, "backup delete latest --dry-run").starts_with(&format!("would delete backup {id}")));
    cluster.expect(0, "backup target remove nas --yes");
    cluster.expect(0, &format!("down --dir {}", cluster.dir().display()));

    cluster.expect(0, &format!("backup verify {id} --url {nas}"));
    let restore = format!("backup restore latest --url {nas} --file {}", path("demo.img"));
    assert!(messages(&cluster, 2, &restore).contains("give --volume"));
    cluster.expect(0, &format!("{restore} --volume demo"));
    cluster.expect(4, &format!("{restore} --volume demo"));
    let image = fs::metadata(path("demo.img")).unwrap();
    assert!(image.len() == 1 << 30 && (1..1 << 16).contains(&image.blocks()), "{image:?}");
    cluster.expect(0, &format!("backup restore latest --metadata --url {nas} --file {}", path("mdm.backup")));
    let config = cluster.dir().join("mdm1/config.toml");
    let moved =
        fs::read_to_string(config).unwrap().replace(&cluster.dir().join("mdm1").display().to_string(), &path("mdm1"));
    fs::write(path("mdm.toml"), moved).unwrap();
    cluster.expect(0, &format!("cluster restore {} --config {} --dry-run", path("mdm.backup"), path("mdm.toml")));
}

#[test]
fn a_snapshot_waits_for_the_barrier_of_a_backup_instead_of_failing() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let dir = tempfile::tempdir().unwrap();
    cluster.expect(0, &format!("backup target add nas {}", dir.path().display()));
    // The backup's barrier stays open while the servers are stopped.
    let signal_servers = |signal| ["sds1", "sds2"].map(|server| cluster.signal(server, signal));
    signal_servers(Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.expect(0, "backup create demo --wait"));
        eventually("the job is queued", || cluster.expect(0, "backup job list -o name").lines().next().map(drop));
        scope.spawn(|| cluster.expect(0, "snapshot create demo@user"));
        // Lets the command reach the MDM. If it takes longer, the test only proves less.
        std::thread::sleep(Duration::from_millis(500));
        signal_servers(Signal::CONT);
    });
}
