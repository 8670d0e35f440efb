//! `up` and `down` with real processes: a small cluster is created, used, crashed, restarted and wiped through the
//! command line.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;

/// Timeout for an expected state. Generous, so that a slow machine does not fail a test.
const TIMEOUT: Duration = Duration::from_secs(60);

use crate::kit::{Cluster, stderr};

fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

#[test]
fn a_cluster_is_created_used_crashed_restarted_and_wiped() {
    let cluster = Cluster::start();

    // A new cluster is healthy, has the documented objects, and is reachable through context `local`.
    cluster.expect(0, "status --check");
    let json: serde_json::Value = serde_json::from_str(&cluster.expect(0, "cluster status")).expect("JSON");
    assert_eq!((json["leader"].as_u64(), json["health"].as_str()), (Some(1), Some("ok")));
    let volume: serde_json::Value = serde_json::from_str(&cluster.expect(0, "volume show demo -o json")).expect("JSON");
    assert_eq!((volume["size_bytes"].as_u64(), volume["mapped_to"][0].as_str()), (Some(1 << 30), Some("sdc1")));

    // Each refused command has its exit status and changes nothing.
    assert_eq!(cluster.expect(0, "volume create db --size 64MiB -o name"), "db\n");
    cluster.expect(4, "volume create db --size 64MiB");
    cluster.expect(0, "volume create db --size 64MiB --if-not-exists");
    cluster.expect(4, "volume create db --size 128MiB --if-not-exists");
    cluster.expect(3, "volume map db nobody");
    cluster.expect(0, "volume map db sdc1 --wait");
    cluster.expect(0, "sdc add absent");
    cluster.expect(7, "volume map db absent --access ro --wait --timeout 300ms");
    cluster.expect(0, "volume unmap db absent --wait");
    cluster.expect(0, "sdc remove absent --yes");
    cluster.expect(4, "volume delete db --yes");
    cluster.expect(0, "volume unmap db sdc1");
    cluster.expect(2, "volume delete db");
    cluster.expect(0, "volume delete db --yes");
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\n");
    assert_eq!(cluster.expect(0, "volume chunks demo --count 3 -o csv").lines().count(), 4);

    // Every list and show command works in every format, and JSON and CSV have the same rows.
    for words in
        ["domain list", "pool list", "sds list", "sdc list", "device list", "volume list", "token list", "health"]
    {
        for format in ["table", "wide", "yaml", "name"] {
            cluster.expect(0, &format!("{words} -o {format}"));
        }
        let json_rows = || {
            let json = cluster.expect(0, &format!("{words} -o json"));
            serde_json::from_str::<Vec<serde_json::Value>>(&json).expect("a JSON list").len()
        };
        // The client may renew its token between two commands, which adds a row.
        let before = json_rows();
        let csv = cluster.expect(0, &format!("{words} -o csv"));
        let after = json_rows();
        assert!(before > 0 || words == "token list", "{words}");
        assert!((before..=after).contains(&csv.lines().skip(1).count()), "{words}: {before} rows in JSON, but {csv}");
    }
    for words in ["domain show default", "pool show default", "sds show sds1", "sdc show sdc1", "volume show demo"] {
        let name = words.rsplit(' ').next().expect("the command has several words");
        assert_eq!(cluster.expect(0, &format!("{words} -o name")), format!("{name}\n"));
    }
    cluster.expect(0, "sds add sds9 --domain default");
    cluster.expect(0, "sds add sds9 --domain default --if-not-exists");
    cluster.expect(4, "sds add sds9 --domain default");
    cluster.expect(0, "sds remove sds9 --dry-run");
    cluster.expect(0, "sds remove sds9 --yes");
    cluster.expect(3, "sds remove sds9 --yes");

    // Completion offers the names of existing objects, and nothing if no MDM answers.
    assert_eq!(cluster.complete(&["volume", "show", ""]), ["demo"]);
    assert_eq!(cluster.complete(&["volume", "map", "demo", ""]), ["sdc1"]);
    assert_eq!(cluster.complete(&["volume", "create", "x", "--pool", ""]), ["default"]);
    assert_eq!(cluster.complete(&["sds", "show", "sds"]), ["sds1", "sds2"]);
    assert_eq!(cluster.complete(&["volume", "--mdm", "127.0.0.1:9", "show", ""]), [""; 0]);

    // `status` sees a crash before the MDM does. `up` starts only the killed processes, and waits until the new ones
    // answer instead of trusting the MDM's outdated state.
    let untouched = cluster.pid("sds2");
    let incarnation = cluster.incarnation("sds1");
    let registrations = cluster.registrations("sdc1");
    cluster.kill("sds1");
    cluster.kill("sdc1");
    let screen = cluster.expect(8, "status --check");
    assert!(screen.starts_with("health:    degraded\n"), "{screen}");
    let output = cluster.up(0);
    assert!(stderr(&output).contains("starting sds1, sdc1\n"), "{}", stderr(&output));
    assert_eq!(cluster.pid("sds2"), untouched);
    assert!(cluster.incarnation("sds1") > incarnation, "`up` ended before the server was back");
    assert!(cluster.registrations("sdc1") > registrations, "`up` ended before the client was back");
    cluster.expect(0, "status --check");

    // A longer server outage creates a rebuild automatically, which waits for the server to return.
    assert_eq!(cluster.json("rebuild list --unfinished -o json").as_array().map(Vec::len), Some(0));
    cluster.kill("sds1");
    let waits = cluster.wait_for_json("rebuild list --unfinished", |rows| rows[0]["state"] == "waiting");
    let words = format!(
        "server sds1 is down; no other fault domain has a device in service for {} replicas",
        waits[0]["copies_left"].as_u64().expect("a count")
    );
    assert_eq!(waits[0]["waits_for"], serde_json::json!([words]), "{waits}");
    assert!(cluster.run("status", &[]).stdout.windows(8).any(|part| part == b"rebuild:"));
    let late = cluster.run("rebuild show default --wait --timeout 2s", &[]);
    assert!(late.status.code() == Some(7) && stderr(&late).contains("PGs left"), "{late:?}");
    cluster.expect(3, "rebuild show nowhere --wait");
    for (verb, paused) in [("pause", true), ("resume", false)] {
        let policies = cluster.json(&format!("rebuild {verb} --pool default -o json"));
        assert!(policies[0]["pool"] == "default" && policies[0]["paused"] == paused, "{policies}");
        assert_eq!(cluster.json("rebuild policy -o json"), policies);
    }
    cluster.up(0);
    let done = cluster.json("rebuild show default --wait --timeout 2m -o json");
    assert_eq!(done["state"], "done");
    assert_eq!((&done["id"], &done["groups_left"]), (&waits[0]["id"], &serde_json::json!(0)), "{done}");
    assert_eq!(done["groups_done"], waits[0]["groups_left"], "{done}");
    cluster.expect(3, "rebuild list --pool nowhere");
    cluster.expect(0, "status --check");

    // Starting a killed server by hand races with `pflex up`: the first process wins, and `up` accepts either.
    cluster.kill("sds1");
    let by_hand = cluster.start_daemon("sds1");
    cluster.up(0);
    // The MDM may or may not notice the crash before the restart. Either way the cluster recovers.
    cluster.wait_for_success("status --check");
    drop(by_hand);
    cluster.up(0);

    // Without the MDM, commands fail within their timeout. A lost MDM store is never recreated, because the MDM could
    // vote twice (safety rule S18).
    cluster.kill("mdm1");
    cluster.expect(6, "volume create x --size 4KiB --timeout 1s");
    let data = cluster.dir().join("mdm1/data");
    let aside = cluster.dir().join("mdm1/aside");
    std::fs::rename(&data, &aside).expect("the store is not in use");
    let output = cluster.run("up --timeout 3s --dir", &[&cluster.dir().display().to_string()]);
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert!(stderr(&output).contains("cluster restore"), "{}", stderr(&output));
    assert!(!data.exists(), "a lost store is not recreated");
    std::fs::rename(&aside, &data).expect("the directory is as before");

    cluster.expect(0, &format!("down --dir {}", cluster.dir().display()));
    assert_eq!(cluster.pid("sds1"), None, "a clean exit empties the pid file");
    cluster.up(0);
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\n");

    // `pflex down --wipe` needs confirmation, and also removes the cluster from the context file.
    cluster.expect(2, &format!("down --wipe --dir {}", cluster.dir().display()));
    cluster.expect(0, "status --check");
    cluster.expect(0, &format!("down --wipe --yes --dir {}", cluster.dir().display()));
    assert!(!cluster.dir().exists() || is_empty(&cluster.dir()));
    cluster.expect(2, "volume list");
}

/// `up` starts only this directory's processes that still belong to the cluster, and does not wait for problems that it
/// cannot fix.
#[test]
fn up_skips_removed_servers_and_does_not_wait_for_foreign_ones() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    cluster.expect(0, "sds drain sds3 --wait --timeout 60s");
    cluster.expect(0, "sds remove sds3 --yes");
    cluster.expect(0, &format!("down --dir {}", cluster.dir().display()));
    let output = cluster.up(0);
    assert!(stderr(&output).contains("sds3 was removed from the cluster"), "{}", stderr(&output));
    assert_eq!(cluster.pid("sds3"), None);
    let output = cluster.up(0);
    assert!(stderr(&output).contains("all processes are already running"), "{}", stderr(&output));

    cluster.expect(0, "domain create other");
    cluster.expect(0, "pool create empty --domain other");
    cluster.expect(0, "sds add foreign --domain default");
    let output = cluster.up(0);
    let printed = stderr(&output);
    assert!(printed.contains("pool empty") && printed.contains("sds foreign"), "{printed}");

    let output = cluster.run("up --sds 4 --dir", &[&cluster.dir().display().to_string()]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(
        (cluster.pid("sds3"), cluster.pid("sds4").is_some()),
        (None, true),
        "a new server replaces the removed one"
    );
}

impl Cluster {
    /// Polls a command until its JSON output satisfies `wanted`. Failures are retried.
    fn wait_for_json(&self, words: &str, wanted: impl Fn(&serde_json::Value) -> bool) -> serde_json::Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.run(words, &["-o", "json"]);
            let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if output.status.success() && wanted(&json) {
                return json;
            }
            assert!(Instant::now() < deadline, "pflex {words}: {} {}", json, stderr(&output));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Repeats a `pflex` command on the test cluster until it succeeds.
    fn wait_for_success(&self, words: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while self.run(words, &[]).status.code() != Some(0) {
            assert!(Instant::now() < deadline, "pflex {words}: {}", stderr(&self.run(words, &[])));
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn nbd(&self) -> NbdClient {
        let config = std::fs::read_to_string(self.dir().join("sdc1/config.toml")).expect("`up` created the file");
        let config: toml::Table = config.parse().expect("TOML");
        let address = config["nbd"].as_str().expect("an address").parse::<std::net::SocketAddr>().expect("an address");
        NbdClient::open(address, "demo", TIMEOUT).expect("the volume is exported")
    }

    fn read(&self) -> u8 {
        let mut block = vec![0; 4096];
        self.nbd().read(0, &mut block).expect("the read succeeds");
        assert!(block.iter().all(|byte| *byte == block[0]), "a block is never torn");
        block[0]
    }

    fn write(&self, byte: u8) {
        self.nbd().write(0, &[byte; 4096], true).expect("the write succeeds");
    }
}

fn all_pgs(rows: &serde_json::Value, wanted: impl Fn(&serde_json::Value) -> bool) -> bool {
    rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(wanted))
}

/// A metadata backup lists a replica as in sync that fell behind later; a restore must not lose the later writes
/// because of that (safety rule S19). Data is given up only by an explicit forced promotion (S12).
#[test]
fn what_was_written_after_a_backup_survives_a_restore_and_a_loss_is_named() {
    let cluster = Cluster::start_with(crate::kit::OLD_LAYOUT);
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.write(1);
    cluster.expect(0, &format!("cluster backup {backup}"));
    let generation = cluster.json("cluster status -o json")["generation"].as_u64();

    // sds2 dies and leaves every in-sync set, and then misses an acknowledged write.
    cluster.kill("sds2");
    cluster.wait_for_json("pg list", |rows| all_pgs(rows, |pg| pg["in_sync"].as_array().is_some_and(|m| m.len() == 1)));
    cluster.write(2);

    // Restore the MDM from the backup, in which sds2 is in sync. sds1 and the client keep running.
    cluster.kill("mdm1");
    cluster.wait_until_dead("mdm1");
    std::fs::rename(cluster.dir().join("mdm1/data"), cluster.dir().join("mdm1/lost")).expect("the store is not in use");
    let config = cluster.dir().join("mdm1/config.toml").display().to_string();
    cluster.expect(2, &format!("cluster restore {backup} --config {config}"));
    cluster.expect(0, &format!("cluster restore {backup} --config {config} --yes"));
    let stale = cluster.start_daemon("sds2");
    let _mdm = cluster.start_daemon("mdm1");
    let status = cluster.wait_for_json("cluster status", |status| status["recovering"] == true);
    assert!(status["generation"].as_u64() > generation);
    cluster.wait_for_json("cluster status", |status| status["awaited_sds"].as_array().is_some_and(Vec::is_empty));
    assert!(cluster.expect(0, "why cluster").contains("recovering"));
    cluster.expect(4, "cluster end-recovery --without sds2 --yes");
    cluster.expect(0, "cluster end-recovery");
    assert_eq!(cluster.read(), 2, "the stale replica was served");
    cluster.wait_for_success("status --check");
    assert_eq!(cluster.read(), 2);

    // The replicas are in sync again, so sds2 alone serves the same data.
    cluster.kill("sds1");
    assert_eq!(cluster.read(), 2);
    cluster.write(3);

    // Now the server with the only in-sync replica dies, and returns without its data.
    drop(stale);
    cluster.wait_for_json("pg list", |rows| all_pgs(rows, |pg| pg["state"] == "unavailable"));
    let old = cluster.start_daemon("sds1");
    cluster.wait_for_json("sds show sds1", |sds| sds["status"] == "ACTIVE");
    cluster.expect(4, "pg force-promote default.0 --copy sds2 --yes");
    let chunk = cluster.json("volume chunks demo --count 1 -o json");
    let pg = chunk[0]["pg"].as_str().expect("a chunk belongs to a PG").to_owned();
    std::fs::remove_dir_all(cluster.dir().join("sds2/data/sds_local.db")).expect("the server's files are not in use");
    let _emptied = cluster.start_daemon("sds2");
    // The device that lost its data may hold the last replica of a PG, so only an operator can reset it.
    let devices = cluster.wait_for_json("device list --sds sds2", |rows| rows[0]["refused"].is_string());
    let id = devices[0]["id"].as_u64().expect("a number");
    cluster.expect(0, &format!("device reset {id} --dry-run"));
    cluster.expect(2, &format!("device reset {id}"));
    cluster.expect(0, &format!("device reset {id} --yes"));
    cluster.wait_for_json("device list --sds sds2", |rows| rows[0]["in_service"] == true);
    assert!(cluster.expect(0, &format!("why pg {pg}")).contains("unavailable"));
    cluster.expect(2, &format!("pg force-promote {pg} --copy sds1"));
    cluster.expect(3, &format!("pg force-promote {pg} --copy sds9 --yes"));
    cluster.expect(0, &format!("pg force-promote {pg} --copy sds1 --yes"));
    assert_eq!(cluster.read(), 2, "only the writes that the promoted replica missed are lost");
    let events = cluster.expect(0, "event list --severity critical");
    assert!(events.contains("forced promotion of the replica on device"), "{events}");
    assert!(cluster.expect(0, "why volume demo").contains("acknowledged writes may be missing from demo"));
    cluster.expect(2, "cluster acknowledge-loss");
    cluster.expect(0, "cluster acknowledge-loss --yes");
    assert!(!cluster.expect(0, "why volume demo").contains("may be missing"));
    cluster.write(4);
    cluster.wait_for_json(&format!("pg show {pg}"), |pg| pg["state"] == "active");
    drop(old);
    assert_eq!(cluster.read(), 4, "the reset replica was resynced from the promoted one");
}
