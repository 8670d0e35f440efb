//! Scheduled backups to a directory: their retention, a leader change, and a cluster that is restored from them.
//!
//! Schedules run at most once a minute, so this is one test of a little over two minutes.

use std::{io::Write as _, time::Duration};

use pflex_jepsen::nbd::NbdClient;
use serde_json::Value;

use crate::kit::{
    Cluster, Daemon,
    io::{TIMEOUT, block, disk, eventually, expect_block, expect_static_data, wait_for_json, write_static_data},
    stderr,
};

const CHUNKS: u64 = 16;

/// Runs a `pflex backup` command that starts a job, and returns the job once it has succeeded.
fn run_job(cluster: &Cluster, words: &str) -> Value {
    cluster.json(&format!("backup {words} --wait --timeout {}s -o json", TIMEOUT.as_secs()))
}

/// Waits until the target has exactly one backup of `schedule`, other than `earlier`, and returns it.
fn only_backup(cluster: &Cluster, schedule: &str, earlier: &Value) -> Value {
    eventually(&format!("schedule {schedule} has a new backup and has pruned the old one"), || {
        std::thread::sleep(Duration::from_secs(1));
        let backups = cluster.json("backup list -o json");
        match backups.as_array().unwrap().iter().filter(|backup| backup["schedule"] == schedule).collect::<Vec<_>>()[..]
        {
            [only] if only["id"] != earlier["id"] => Some(only.clone()),
            _ => None,
        }
    })
}

/// Kills the leader while a backup runs, which must then succeed.
fn back_up_through_a_leader_change(cluster: &Cluster) -> Value {
    // At this limit the job cannot finish before the limit is lifted.
    disk(cluster).write(16 << 20, &vec![1; 16 << 20], false).unwrap();
    cluster.expect(0, "backup target set vault --bandwidth 64KiB");
    let job = cluster.json("backup create demo -o json")["id"].clone();
    wait_for_json(cluster, &format!("backup job show {job}"), |job| job["state"] == "running");
    cluster.kill(&format!("mdm{}", cluster.json("cluster status -o json")["leader"]));
    cluster.expect(0, "backup target set vault --bandwidth 0");
    run_job(cluster, &format!("job show {job}"))
}

fn lose_and_restore_mdms(cluster: &Cluster, metadata: &str) -> Daemon {
    for mdm in ["mdm1", "mdm2", "mdm3"] {
        if cluster.pid(mdm).is_some_and(|pid| std::fs::exists(format!("/proc/{pid}")).unwrap()) {
            cluster.kill(mdm);
        }
        cluster.wait_until_dead(mdm);
    }
    std::fs::remove_dir_all(cluster.dir().join("mdm1/data")).unwrap();
    let config = cluster.dir().join("mdm1/config.toml").display().to_string();
    cluster.expect(0, &format!("cluster restore {metadata} --config {config} --yes"));
    let mdm = cluster.start_daemon("mdm1");
    eventually("the recovery ends", || cluster.run("cluster end-recovery", &[]).status.success().then_some(()));
    mdm
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn scheduled_backups_are_pruned_and_restore_the_metadata_and_the_volumes() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let mut key_file = tempfile::NamedTempFile::new().unwrap();
    key_file.write_all("5a".repeat(32).as_bytes()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let url = directory.path().display();
    let key = format!("--key-file {}", key_file.path().display());
    write_static_data(&mut disk(&cluster), CHUNKS);
    cluster.expect(0, &format!("backup target add vault {url} {key} --metadata-every 1m --metadata-keep 1"));
    let first_metadata = only_backup(&cluster, "metadata", &Value::Null);
    let manual = back_up_through_a_leader_change(&cluster);

    cluster.expect(0, "schedule create often --every 1m --keep 2");
    cluster.expect(0, "schedule assign often demo");
    cluster.expect(0, "backup schedule set often --keep-last 1");
    let first = only_backup(&cluster, "often", &Value::Null);
    assert_eq!(first["read_bytes"], 0, "nothing has changed since the manual backup: {first}");
    disk(&cluster).write(0, &block(77), false).unwrap();
    // A slow host may have taken the next snapshot before the write.
    let mut second = first;
    while second["read_bytes"] == 0 {
        second = only_backup(&cluster, "often", &second);
    }
    assert_eq!(second["volumes"][0]["incremental"], true, "{second}");
    run_job(&cluster, &format!("verify {}", manual["backup"].as_str().unwrap()));
    only_backup(&cluster, "metadata", &first_metadata);

    cluster.expect(0, "schedule pause often");
    cluster.expect(0, "backup target set vault --metadata-every 0");
    let is_finished = |job: &Value| job["state"] != "queued" && job["state"] != "running";
    wait_for_json(&cluster, "backup job list", |jobs| jobs.as_array().unwrap().iter().all(is_finished));
    let metadata = cluster.dir().join("metadata").display().to_string();
    cluster.expect(0, &format!("backup restore latest --metadata --file {metadata} --url {url} {key}"));
    let _mdm = lose_and_restore_mdms(&cluster, &metadata);

    let remedy = "pflex backup target set vault --key-file FILE";
    assert!(stderr(&cluster.run("backup create demo", &[])).contains(remedy));
    assert!(String::from_utf8_lossy(&cluster.run("status", &[]).stdout).contains(remedy));
    cluster.expect(0, "backup schedule remove often --yes");
    cluster.expect(0, &format!("backup target set vault {key}"));
    run_job(&cluster, "restore latest --as demo=restored");
    cluster.expect(0, "volume map restored sdc1");
    let mut restored =
        eventually("the volume is exported", || NbdClient::open(cluster.at(8005), "restored", TIMEOUT).ok());
    expect_static_data(&mut restored, CHUNKS);
    expect_block(&mut restored, 0, 77);

    let after = run_job(&cluster, "create demo");
    let after = cluster.json(&format!("backup show {} -o json", after["backup"].as_str().unwrap()));
    assert!(after["encrypted"] == true && after["volumes"][0]["incremental"] == false, "{after}");
}
