//! Jobs survive the death of their worker, of the MDM leader and of the S3 server.
//!
//! A bandwidth limit holds each job in the middle until the test lifts it.

use pflex_jepsen::nbd::NbdClient;
use serde_json::Value;

use crate::{
    backups::{
        helpers::{internal_volumes, run_job, text, wait_for_cleanup},
        volume_model::{Model, noise},
    },
    kit::{
        Cluster, byte_search,
        io::{MIB, TIMEOUT, eventually, number, wait_for_json},
        s3::S3Server,
    },
};

const DATA: u64 = 96 * MIB;
/// With this limit the job would take over 20 minutes.
const CRAWL: &str = "64KiB";

fn set_bandwidth(cluster: &Cluster, limit: &str) {
    cluster.expect(0, &format!("backup target set offsite --bandwidth {limit}"));
}

/// Waits until the job, which must not end meanwhile, is as `wanted`.
fn wait_for_job(cluster: &Cluster, id: u64, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let mut job = Value::Null;
    eventually(what, || {
        let output = cluster.run(&format!("backup job show {id} -o json"), &[]);
        job = serde_json::from_slice(&output.stdout).ok()?;
        assert!(matches!(text(&job, "state"), "queued" | "running"), "{what}: {job}");
        wanted(&job).then_some(())
    });
    job
}

/// Progress counts in the order of the volume, but the first MiB may be the last of the concurrent requests to pass the
/// limit. That takes minutes at `CRAWL`, so the limit is higher meanwhile.
fn wait_for_progress(cluster: &Cluster, id: u64, what: &str) -> Value {
    set_bandwidth(cluster, "1MiB");
    let job = wait_for_job(cluster, id, what, |job| number(&job["progress"], "done_bytes") > 0);
    set_bandwidth(cluster, CRAWL);
    job
}

/// Kills the job's worker, and waits until the other one has the job.
fn kill_worker(cluster: &Cluster, job: &Value) {
    cluster.kill(text(job, "worker"));
    wait_for_job(cluster, number(job, "id"), "the other worker takes over", |now| {
        !["", text(job, "worker")].contains(&text(now, "worker"))
    });
}

fn finish(cluster: &Cluster, id: u64) -> Value {
    set_bandwidth(cluster, "10GiB");
    run_job(cluster, &format!("job show {id}"))
}

fn assert_internal_volumes_are_invisible(cluster: &Cluster) {
    let internal = internal_volumes(cluster);
    assert!(internal.iter().any(|(_, is_mapped)| *is_mapped), "{internal:?}");
    for command in ["volume list", "volume show db", "snapshot list", "sdc stats", "sdc list", "topology", "status"] {
        let output = cluster.run(command, &["-o", "json"]).stdout;
        let shown = String::from_utf8(output).unwrap();
        assert!(!shown.is_empty() && !shown.contains("@."), "pflex {command}: {shown}");
    }
    for ((name, _), port) in internal.iter().flat_map(|volume| [(volume, 8005), (volume, 8015)]) {
        assert!(NbdClient::open(cluster.at(port), name, TIMEOUT).is_err(), "{name} is exported");
    }
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn jobs_continue_after_their_worker_the_leader_and_the_s3_server_are_killed() {
    let mut s3 = S3Server::start();
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 2");
    let location = s3.location("site");
    cluster.expect(0, &format!("backup target add offsite {location} --worker sdc1 --worker sdc2 --bandwidth {CRAWL}"));
    let mut db = Model::create(&cluster, "db", DATA + 8 * MIB, "");
    db.write(&cluster, 0, &noise(1, DATA));
    let expected = db.clone();

    let id = number(&cluster.json("backup create db -o json"), "id");
    db.write(&cluster, DATA - MIB, &noise(2, 2 * MIB));
    let job = wait_for_progress(&cluster, id, "the backup makes progress");
    assert_internal_volumes_are_invisible(&cluster);
    kill_worker(&cluster, &job);
    let leader = format!("mdm{}", number(&cluster.json("status -o json"), "leader"));
    cluster.kill(&leader);
    wait_for_progress(&cluster, id, "the new leader learns the progress");
    s3.kill();
    set_bandwidth(&cluster, "10GiB");
    let waiting = wait_for_job(&cluster, id, "the outage is shown", |job| text(job, "problem").contains("127.0.0.1"));
    println!("{}", waiting["problem"]);
    assert_eq!(cluster.json("backup job list -o json").as_array().unwrap().len(), 1);
    s3.restart();
    let backup = finish(&cluster, id);
    assert_eq!(backup["problem"], Value::Null);
    cluster.up(0);

    set_bandwidth(&cluster, CRAWL);
    let id = number(&cluster.json("backup restore latest --as db=restored -o json"), "id");
    let job = wait_for_progress(&cluster, id, "the restore makes progress");
    assert_internal_volumes_are_invisible(&cluster);
    assert!(!cluster.expect(0, "volume list").contains("restored"), "a volume appears only when it is complete");
    kill_worker(&cluster, &job);
    finish(&cluster, id);
    cluster.up(0);
    expected.assert_is(&cluster, "restored");

    set_bandwidth(&cluster, CRAWL);
    for words in ["restore latest --as db=cancelled", "create db --full"] {
        let id = number(&cluster.json(&format!("backup {words} -o json")), "id");
        wait_for_progress(&cluster, id, "the job makes progress");
        cluster.expect(0, &format!("backup job cancel {id}"));
        wait_for_json(&cluster, &format!("backup job show {id}"), |job| job["state"] == "cancelled");
    }
    wait_for_cleanup(&cluster, 1);
    assert_eq!(cluster.expect(0, "backup list -o name").trim(), text(&backup, "backup"));
    assert!(!cluster.expect(0, "volume list").contains("cancelled"));
    for client in ["sdc1", "sdc2"] {
        assert!(
            !byte_search::in_files(&cluster.dir().join(client), &[b"db@.".to_vec()]),
            "the log or cache of {client}"
        );
    }
}
