//! Snapshot schedules with real processes, and restoring a deleted volume.
//!
//! No test waits until a snapshot is due: the MDM is restarted with a later wall clock, as after a power outage.

use std::{
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};

use crate::{
    kit::{
        Cluster,
        io::{block, expect_block, wait_for_json},
        stderr,
    },
    volumes::{attach, refused},
};

const SMALL: &str = "--mdm 1 --sds 1 --sdc 1";

/// An MDM process whose wall clock is set ahead, so that scheduled snapshots become due.
struct LateMdm(Child);

impl LateMdm {
    fn start(cluster: &Cluster, faketime: &Path, hours: u32) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(["mdm", "--config"]).arg(cluster.dir().join("mdm1/config.toml")).env_clear();
        command.env("LD_PRELOAD", faketime).env("FAKETIME", format!("+{hours}h"));
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1");
        Self(command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for LateMdm {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn faketime() -> Option<PathBuf> {
    let mut paths =
        std::fs::read_dir("/usr/lib").unwrap().map(|dir| dir.unwrap().path().join("faketime/libfaketimeMT.so.1"));
    let found = paths.find(|path| path.exists());
    pflex_testing::found_or_skip(found, "libfaketime is not installed")
}

/// Creates snapshot schedule `s` for volume `demo`, and stops the MDM once it has recorded the current time.
fn stopped_with_schedule(cluster: &Cluster, words: &str) {
    cluster.expect(0, &format!("schedule create s {words}"));
    cluster.expect(0, "schedule assign s demo");
    wait_for_json(cluster, "event list", |events| has(events, "kind", "schedule.progress"));
    cluster.kill("mdm1");
    cluster.wait_until_dead("mdm1");
}

fn has(rows: &Value, key: &str, value: &str) -> bool {
    rows.as_array().unwrap().iter().any(|row| row[key] == value)
}

fn wait_for_snapshots(cluster: &Cluster, names: &[&str]) {
    wait_for_json(cluster, "snapshot list demo", |rows| {
        rows.as_array().unwrap().iter().map(|row| &row["name"]).eq(names)
    });
}

#[test]
fn outages_are_caught_up_and_a_lower_retention_names_what_it_deletes() {
    let Some(faketime) = faketime() else { return };
    let cluster = Cluster::start_with(&format!("{SMALL} --old-layout"));
    stopped_with_schedule(&cluster, "--every 1h --keep 2,5");
    let mut names = Vec::new();
    for (hours, name) in [(3, "demo@s.180"), (4, "demo@s.240"), (5, "demo@s.300")] {
        let _mdm = LateMdm::start(&cluster, &faketime, hours);
        names.push(name);
        wait_for_snapshots(&cluster, &names);
    }
    let mdm = LateMdm::start(&cluster, &faketime, 5);
    wait_for_snapshots(&cluster, &names);
    let levels = || {
        let rows = cluster.json("snapshot list demo -o json");
        json!(rows.as_array().unwrap().iter().map(|row| json!([row["scheduled"], row["level"]])).collect::<Vec<_>>())
    };
    cluster.expect(0, "schedule set s --keep 7,5");
    assert_eq!(levels(), json!([[true, 2], [true, 2], [true, 1]]));
    assert!(stderr(&cluster.run("schedule set s --keep 7,1 --dry-run", &[])).contains("demo@s.180"));
    assert_eq!(cluster.json("schedule show s -o json")["keep"], json!([7, 5]));
    cluster.expect(0, "volume rename demo@s.300 demo@release");
    assert_eq!(levels()[2], json!([false, null]));
    let lowered = cluster.run("schedule set s --keep 1", &[]);
    assert!(lowered.status.success() && stderr(&lowered).contains("demo@s.180"), "{lowered:?}");
    drop(mdm);
    let _mdm = LateMdm::start(&cluster, &faketime, 6);
    wait_for_snapshots(&cluster, &["demo@release", "demo@s.360"]);
    assert!(!cluster.expect(0, "label list -o json").contains("pflex."));
}

#[test]
fn a_schedule_that_cannot_run_degrades_the_cluster_until_it_has_caught_up() {
    let Some(faketime) = faketime() else { return };
    let cluster = Cluster::start_with(SMALL);
    (0..126).for_each(|n| drop(cluster.expect(0, &format!("snapshot create demo@n{n}"))));
    stopped_with_schedule(&cluster, "--at 02:30 --timezone Europe/Berlin --keep 3");
    let _mdm = LateMdm::start(&cluster, &faketime, 25);
    wait_for_json(&cluster, "event list --severity warning", |events| has(events, "kind", "schedule.fail"));
    let status = cluster.json("status -o json");
    assert!(status["health"] == "degraded" && has(&status["reasons"], "object", "schedule s"), "{status}");
    for view in ["status", "why volume demo", "why schedule s", "schedule show s", "event list --severity warning"] {
        assert!(cluster.expect(0, view).contains("the limit of 126 snapshots"), "{view}");
    }
    cluster.expect(0, "snapshot delete demo@n0 --yes");
    wait_for_json(&cluster, "snapshot list demo", |rows| rows[125]["scheduled"] == true);
    wait_for_json(&cluster, "status", |status| !has(&status["reasons"], "object", "schedule s"));
}

#[test]
fn a_calendar_is_checked_shown_and_kept_by_other_changes() {
    let cluster = Cluster::start_with(&format!("{SMALL} --old-layout"));
    let create = "schedule create s --keep 4 --at 2:30 --on Sat-Sun";
    refused(&cluster, 2, &format!("{create} --timezone Mars/Olympus"), "Mars/Olympus");
    refused(&cluster, 2, &format!("{create} --every 7m"), "divides a day");
    refused(&cluster, 2, "schedule create s --keep 4 --at 25:00", "time of day");
    for _ in 0..2 {
        cluster.expect(0, &format!("{create} --timezone Asia/Kolkata --if-not-exists"));
    }
    refused(&cluster, 4, &format!("{create} --if-not-exists"), "already");
    cluster.expect(0, "schedule set s --keep 5");
    let row = cluster.json("schedule set s --at 03:00 -o json");
    assert_eq!(json!([row["at"], row["on"], row["time_zone"]]), json!(["03:00", "sat,sun", "Asia/Kolkata"]));
    assert!(row["next_at"].as_str().unwrap().contains("T21:30:00"), "{row}");
    let row = cluster.json("schedule set s --any-time -o json");
    assert_eq!(json!([row["at"], row["every_minutes"]]), json!([null, 1_440]));
}

#[test]
fn schedule_states_pool_thresholds_and_the_cluster_name_are_changed_and_shown() {
    let cluster = Cluster::start_with(SMALL);
    let fields = |words: &str, keys: &[&str]| -> Value {
        let row = cluster.json(&format!("{words} -o json"));
        keys.iter().map(|key| row.get(key).unwrap().clone()).collect()
    };
    cluster.expect(0, "schedule create s --every 1h --keep 2");
    let paused = fields("schedule pause s", &["state", "paused", "next_at"]);
    assert_eq!(paused, json!(["paused", true, null]));
    assert_eq!(fields("schedule rename s t", &["name", "paused"]), json!(["t", true]));
    cluster.expect(3, "schedule resume s");
    assert_eq!(fields("schedule resume t", &["state", "paused"]), json!(["ok", false]));
    refused(&cluster, 2, "schedule secure t", "--yes");
    assert_eq!(fields("schedule show t", &["secure"]), json!([false]));
    assert_eq!(fields("schedule secure t --yes", &["secure"]), json!([true]));

    let levels = ["filling_percent", "nearly_full_percent"];
    assert_eq!(fields("pool show default", &levels), json!([80, 90]));
    assert_eq!(fields("pool set-thresholds default --filling 60 --nearly-full 75%", &levels), json!([60, 75]));
    assert_eq!(fields("pool set-thresholds default --nearly-full default", &levels), json!([60, 90]));
    refused(&cluster, 2, "pool set-thresholds default --filling 0", "from 1 to 100");

    assert_eq!(fields("status", &["name"]), json!([null]));
    for words in ["cluster rename production", "status", "cluster status"] {
        assert_eq!(fields(words, &["name"]), json!(["production"]), "{words}");
    }
    for words in ["status", "top --count 1 --interval 500ms"] {
        assert!(cluster.expect(0, words).contains("production"), "{words}");
    }
    assert!(cluster.run("cluster rename", &[""]).status.success());
    assert_eq!(fields("status", &["name"]), json!([null]));
}

#[test]
fn a_deleted_volume_returns_under_its_name_from_its_protected_snapshot() {
    let cluster = Cluster::start_with(SMALL);
    cluster.expect(0, "volume create db --size 8MiB");
    let mut disk = attach(&cluster, "db");
    disk.write(0, &block(1), false).unwrap();
    cluster.expect(0, "snapshot create db@safe --protect 30d");
    disk.write(0, &block(2), false).unwrap();
    cluster.expect(0, "snapshot create db@later");
    cluster.expect(0, "volume unmap db sdc1");
    cluster.expect(0, "volume delete db --yes");
    refused(&cluster, 4, "volume create db --size 8MiB", "snapshot restore");
    cluster.expect(0, "snapshot restore db@safe --dry-run");
    cluster.expect(3, "volume show db");
    assert_eq!(cluster.json("snapshot restore db@safe --yes -o json")["volume"], "db");
    let mut disk = attach(&cluster, "db");
    expect_block(&mut disk, 0, 1);
    disk.write(0, &block(3), false).unwrap();
    expect_block(&mut attach(&cluster, "db@safe"), 0, 1);
    cluster.expect(0, "snapshot restore db@later --while-mapped --yes");
    expect_block(&mut attach(&cluster, "db"), 0, 2);
}
