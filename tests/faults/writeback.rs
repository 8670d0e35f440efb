//! A writeback pool with real processes: FLUSH and FUA, and the error when every replica has lost its memory (safety
//! rule S14).
//!
//! SIGKILL discards a process's memory but not the kernel's page cache, so this does not show that flushed data
//! survives a power loss; the simulator (`sds/replication/src/testing/sim`) and the store's crash tests do. It checks
//! the path from NBD to the MDM's volatility ids and back: a FLUSH that covers writes from lost memory fails and closes
//! the export, and every other FLUSH succeeds with the data intact.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;
use serde_json::Value;

use crate::kit::{Cluster, Daemon, stderr};

/// Timeout for an expected state. Generous, so that a slow machine does not fail a test.
const TIMEOUT: Duration = Duration::from_secs(120);
const BLOCK: usize = 4_096;
const MIB: u64 = 1 << 20;
/// Enough chunks to cover all PGs of the pool.
const CHUNKS: u64 = 64;

/// Returns a new NBD connection to the test volume once the storage client exports it.
fn disk(cluster: &Cluster) -> NbdClient {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match NbdClient::open(cluster.at(8005), "fast", TIMEOUT) {
            Ok(disk) => return disk,
            Err(error) => assert!(Instant::now() < deadline, "the volume is not exported: {error}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Writes one block in each chunk of the test volume; `stamp` determines the content.
fn write(disk: &mut NbdClient, stamp: u8, fua: bool) {
    for chunk in 0..CHUNKS {
        disk.write(chunk * MIB, &[stamp; BLOCK], fua).unwrap_or_else(|error| panic!("write of {stamp}: {error}"));
    }
}

fn expect(disk: &mut NbdClient, stamp: u8) {
    for chunk in 0..CHUNKS {
        let mut read = [0; BLOCK];
        disk.read(chunk * MIB, &mut read).unwrap_or_else(|error| panic!("read of {stamp}: {error}"));
        assert_eq!(read, [stamp; BLOCK], "chunk {chunk}");
    }
}

/// Waits until every PG has two in-sync replicas.
fn wait_until_in_sync(cluster: &Cluster) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = cluster.run("pg list -o json", &[]);
        let rows: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let is_whole =
            |row: &Value| row["state"] == "active" && row["in_sync"].as_array().is_some_and(|c| c.len() == 2);
        if rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(is_whole)) {
            return;
        }
        assert!(Instant::now() < deadline, "{rows} {}", stderr(&output));
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Two servers whose devices are in a writeback pool, with volume `fast` mapped to the client.
fn start() -> Cluster {
    let cluster = Cluster::start();
    let client = cluster.json("sdc list -o json")[0]["name"].as_str().expect("the client has a name").to_owned();
    cluster.expect(0, &format!("volume unmap demo {client}"));
    cluster.expect(0, "volume delete demo --yes");
    cluster.expect(0, "pool delete default --yes");
    cluster.expect(0, "pool create quick --domain default --pgs 8 --write-policy writeback");
    for device in cluster.json("device list -o json").as_array().expect("a list") {
        // A device without a pool may have been added automatically already.
        let output = cluster.run(&format!("device add {} --pool quick", device["id"]), &[]);
        assert!(output.status.success() || stderr(&output).contains("it is already in pool quick"), "{output:?}");
    }
    cluster.expect(0, "volume create fast --pool quick --size 1GiB");
    cluster.expect(0, &format!("volume map fast {client}"));
    wait_until_in_sync(&cluster);
    cluster
}

/// The daemons that the test has restarted, by name.
#[derive(Default)]
struct Restarted(BTreeMap<&'static str, Daemon>);

impl Restarted {
    /// Kills all these daemons of the test cluster, and then starts them again.
    fn restart(&mut self, cluster: &Cluster, processes: &[&'static str]) {
        for process in processes {
            let pid = cluster.pid(process).expect("the process has a pid");
            cluster.kill(process);
            // Reap the process if this test started it; otherwise wait for it to exit.
            self.0.remove(process);
            while is_alive(pid) {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        for process in processes {
            self.0.insert(process, cluster.start_daemon(process));
        }
    }
}

/// Whether the process is running; a zombie counts as dead.
fn is_alive(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"))
}

#[test]
fn flush_fails_exactly_when_unflushed_writes_may_be_lost() {
    let cluster = start();
    let mut again = Restarted::default();
    let mut writer = disk(&cluster);
    write(&mut writer, 1, false);
    writer.flush().expect("both replicas flush to disk");

    // Kill one replica's server at a time: the other keeps the unflushed writes in memory, so FLUSH succeeds.
    for process in ["sds1", "sds2"] {
        write(&mut writer, 2, false);
        again.restart(&cluster, &[process]);
        write(&mut writer, 3, false);
        wait_until_in_sync(&cluster);
        writer.flush().unwrap_or_else(|error| panic!("{process} died, but the other replica had every write: {error}"));
        expect(&mut writer, 3);
    }

    // Kill both replicas' servers at once, with no unflushed writes: flushed and FUA writes survive.
    write(&mut writer, 4, true);
    again.restart(&cluster, &["sds1", "sds2"]);
    wait_until_in_sync(&cluster);
    writer.flush().expect("FUA writes leave nothing to flush");
    expect(&mut writer, 4);

    // Kill both replicas' servers at once, with unflushed writes: these may be lost, so FLUSH must fail.
    write(&mut writer, 5, false);
    again.restart(&cluster, &["sds1", "sds2"]);
    wait_until_in_sync(&cluster);
    let flush_error = writer.flush().expect_err("every replica lost these unflushed writes");
    assert!(writer.read(0, &mut [0; BLOCK]).is_err(), "after {flush_error} the export is closed for this connection");

    // A new NBD connection starts without unflushed writes, so its FLUSH succeeds.
    let mut writer = disk(&cluster);
    write(&mut writer, 6, false);
    writer.flush().expect("writes of the new connection are flushed");
    expect(&mut writer, 6);

    // The client restarts too. It must still know which servers' memory held its unflushed writes, to detect their
    // loss.
    write(&mut writer, 7, false);
    again.restart(&cluster, &["sdc1"]);
    let mut writer = disk(&cluster);
    writer.flush().expect("the servers did not lose unflushed writes");
    expect(&mut writer, 7);
    write(&mut writer, 8, false);
    again.restart(&cluster, &["sdc1", "sds1", "sds2"]);
    wait_until_in_sync(&cluster);
    disk(&cluster).flush().expect_err("the client's previous incarnation acknowledged writes that were lost");
    disk(&cluster).flush().expect("the loss is reported only once");
}
