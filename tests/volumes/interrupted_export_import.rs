//! Tests of volume exports, imports and benchmarks that are long, run concurrently, or are killed.

use std::{
    fs,
    io::{Read as _, Write as _},
    process::{Child, Command, Stdio},
};

use pflex_admin::pb::EntityKind;
use rustix::process::Signal;
use serde_json::json;

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, block, eventually, expect_block},
        send_signal,
    },
    volumes::{attach, refused},
};

#[tokio::main(flavor = "current_thread")]
async fn temporary_mappings(cluster: &Cluster) -> usize {
    let rows = cluster.admin().properties(EntityKind::Volume, "").await.unwrap().rows;
    rows.into_iter().filter_map(|row| row.attributes).map(|it| it.temporary_mappings.len()).sum()
}

/// A command whose input and output are pipes, so that it runs until the test serves them.
pub(crate) struct Running(Child);

impl Running {
    /// Starts a `pflex` command. The shell code in `shell` runs first, in the same process.
    pub(crate) fn start(cluster: &Cluster, shell: &str, words: &str) -> Self {
        let mut command = Command::new("/usr/bin/env");
        command.args(["--default-signal=HUP", "/bin/sh", "-c", &format!("{shell}\nexec \"$0\" {words}")]);
        command.arg(env!("CARGO_BIN_EXE_pflex")).env_clear().env("HOME", cluster.dir().parent().unwrap());
        Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Starts a volume export that writes its first byte and then blocks on its output pipe.
    fn export(cluster: &Cluster, shell: &str, snapshot: &str) -> Self {
        let mut export = Self::start(cluster, shell, &format!("volume export {snapshot}"));
        export.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        export
    }

    /// An import that has received all of `stream` but its last byte, and has labelled its volume.
    fn import(cluster: &Cluster, name: &str, stream: &[u8]) -> Self {
        let mut import = Self::start(cluster, "", &format!("volume import {name}"));
        import.feed(&stream[..stream.len() - 1]);
        eventually("the import begins", || cluster.is_importing().then_some(()));
        import
    }

    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.0.stdin.as_mut().unwrap().write_all(bytes).unwrap();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.0.id().cast_signed(), signal);
    }

    /// Waits for the command to exit while its input stays open, and returns its status.
    pub(crate) fn exit_status(mut self) -> Option<i32> {
        eventually("the command exits", || self.0.try_wait().unwrap()).code()
    }

    /// Lets the background `pflex` export or import run to its end, and returns whether it succeeded.
    pub(crate) fn finish(mut self) -> bool {
        drop(self.0.stdin.take());
        std::io::copy(self.0.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap();
        self.0.wait().unwrap().success()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns the export of snapshot `h{hour}` of a 2 MiB volume, in which block `hour` was written. All but hour 0 are
/// incremental.
fn stream(hour: u64) -> Vec<u8> {
    let frame = |kind: u32, offset: u64, payload: &[u8]| {
        let length = payload.len() as u64;
        let frame = [&kind.to_le_bytes()[..], &offset.to_le_bytes(), &length.to_le_bytes(), payload].concat();
        [&frame[..], &crc32c::crc32c(&frame).to_le_bytes()].concat()
    };
    let origin = |hour: u64| json!({"name": format!("db@h{hour}"), "id": format!("{hour}-0")});
    let since = hour.checked_sub(1).map(origin);
    let header = json!({"snapshot": origin(hour), "since": since, "size_bytes": 2 * MIB, "encrypted": false});
    let header = frame(1, 0, header.to_string().as_bytes());
    let data = frame(2, hour * BLOCK, &block(hour + 1));
    let body = [&b"PFLEXVOL\x01\0\0\0"[..], &header, &data].concat();
    let end = frame(4, 0, ring::digest::digest(&ring::digest::SHA256, &body).as_ref());
    [body, end].concat()
}

fn with_snapshots(names: &[&str]) -> Cluster {
    let cluster = Cluster::start();
    attach(&cluster, "demo").write(0, &block(1).repeat(2_048), false).unwrap();
    for name in names {
        cluster.expect(0, &format!("snapshot create demo@{name}"));
    }
    cluster
}

fn is_mapped(cluster: &Cluster, snapshot: &str) -> bool {
    cluster.json(&format!("snapshot show {snapshot} -o json"))["mapped_to"] != json!([])
}

#[test]
fn a_chain_longer_than_the_limits_of_snapshots_layers_and_open_files_is_imported() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let import = |name: &str, hours: std::ops::Range<u64>| {
        let file = |hour: u64| {
            let path = dir.path().join(hour.to_string());
            fs::write(&path, stream(hour)).unwrap();
            path.display().to_string()
        };
        let files = hours.map(file).collect::<Vec<_>>().join(" ");
        assert!(Running::start(&cluster, "ulimit -n 64", &format!("volume import {name} {files}")).finish());
        cluster.expect(0, &format!("snapshot list {name} -o name")).lines().count()
    };
    assert_eq!(import("first", 0..150), 100);
    // This import begins as a clone of the previous one, and so inherits 100 snapshot layers.
    assert_eq!(import("second", 150..180), 30);
    for (name, hours) in [("first@h50", 51), ("first", 150), ("second@h150", 151), ("second", 180)] {
        let mut disk = attach(&cluster, name);
        let mut next = block(1);
        (0..hours).for_each(|hour| expect_block(&mut disk, hour * BLOCK, hour + 1));
        disk.read(hours * BLOCK, &mut next).unwrap();
        assert!(next.iter().all(|byte| *byte == 0), "{name} has a later hour");
    }
}

#[test]
fn an_import_leaves_a_running_one_alone_and_replaces_a_killed_one() {
    let cluster = Cluster::start();
    let stream = stream(0);
    let file = cluster.dir().join("full.pfx");
    fs::write(&file, &stream).unwrap();
    let mut first = Running::import(&cluster, "a", &stream);
    refused(&cluster, 4, &format!("volume import a {}", file.display()), "another import of a is running");
    first.feed(&stream[stream.len() - 1..]);
    assert!(first.finish());
    assert_eq!(cluster.json("volume show a -o json")["mapped_to"], json!([]));

    drop(Running::import(&cluster, "b", &stream));
    cluster.expect(0, &format!("volume import b {}", file.display()));

    // This import blocks, because its input stays open without further data.
    let hung_up = Running::import(&cluster, "c", &stream);
    hung_up.signal(Signal::HUP);
    assert_eq!(hung_up.exit_status(), Some(1));
    let mut volumes: Vec<_> = cluster.expect(0, "volume list -o name").lines().map(str::to_owned).collect();
    volumes.sort();
    assert_eq!(volumes, ["a", "b", "demo"]);
}

#[test]
fn an_import_goes_on_when_its_access_token_is_replaced() {
    let cluster = Cluster::start();
    let stream = stream(0);
    for words in ["user create alice --role operator --password-stdin", "login alice --password-stdin"] {
        let mut command = Running::start(&cluster, "", words);
        command.feed(b"correct horse battery\n");
        assert!(command.finish(), "{words}");
    }
    let mut import = Running::import(&cluster, "a", &stream);
    // Age the saved login by 15 minutes: the next command renews it, which voids the access token that the running
    // import began with.
    let path = cluster.dir().with_file_name(".config/pflex/logins.toml");
    let mut logins: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
    logins["logins"][0]["access_until_ms"] = 0.into();
    import.signal(Signal::STOP);
    fs::write(&path, logins.to_string()).unwrap();
    cluster.expect(0, "volume list");
    import.signal(Signal::CONT);
    import.feed(&stream[stream.len() - 1..]);
    assert!(import.finish());
}

#[test]
fn exports_share_a_mapping_and_a_signal_ends_it() {
    let cluster = with_snapshots(&["a"]);
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        let export = Running::export(&cluster, "", "demo@a");
        export.signal(signal);
        assert_eq!(export.exit_status(), Some(1));
        assert!(!is_mapped(&cluster, "demo@a"), "{signal:?}");
    }
    let first = Running::export(&cluster, "", "demo@a");
    let under_nohup = Running::export(&cluster, "trap '' HUP", "demo@a");
    under_nohup.signal(Signal::HUP);
    assert!(first.finish() && is_mapped(&cluster, "demo@a"));
    assert!(under_nohup.finish() && !is_mapped(&cluster, "demo@a"));
    assert_eq!(temporary_mappings(&cluster), 0);
}

#[test]
fn a_new_leader_removes_the_mapping_of_a_killed_export_and_no_other() {
    let cluster = with_snapshots(&["before", "during", "killed"]);
    cluster.expect(0, "volume map demo@before sdc1");
    let exports = ["before", "during", "killed"].map(|name| Running::export(&cluster, "", &format!("demo@{name}")));
    cluster.expect(0, "volume map demo@during sdc1");
    assert_eq!(temporary_mappings(&cluster), 1);
    drop(exports);
    cluster.kill("mdm1");
    cluster.up(0);
    cluster.expect(0, "settings set health.stale_ms=10000");
    eventually("the temporary mappings end", || (temporary_mappings(&cluster) == 0).then_some(()));
    let mapped = ["demo@before", "demo@during", "demo@killed"].map(|name| is_mapped(&cluster, name));
    assert_eq!(mapped, [true, true, false]);
}

#[test]
fn a_benchmark_reports_every_job_and_always_deletes_its_volume() {
    let cluster = Cluster::start();
    let volumes = || cluster.expect(0, "volume list -o name");
    let jobs = cluster.json("bench --size 4MiB --duration 50ms -o json");
    assert_eq!(jobs.as_array().unwrap().len(), 6);
    for job in jobs.as_array().unwrap() {
        let number = |key: &str| job[key].as_u64().unwrap();
        assert!(number("requests") > 0 && number("per_second_bytes") > 0, "{job}");
        assert!(number("p50_us") > 0 && number("p50_us") <= number("p999_us"), "{job}");
    }
    assert_eq!(volumes(), "demo\n");

    refused(&cluster, 2, "bench --size 1MiB", "at least 4 MiB");
    let socket = cluster.dir().join("missing.sock");
    refused(&cluster, 1, &format!("bench --nbd {}", socket.display()), "missing.sock");
    assert_eq!(volumes(), "demo\n");

    for signal in [Signal::INT, Signal::TERM] {
        let bench = Running::start(&cluster, "", "bench --size 4MiB --duration 1h");
        eventually("the benchmark creates its volume", || volumes().contains("bench-").then_some(()));
        bench.signal(signal);
        assert!(!bench.finish());
        assert_eq!(volumes(), "demo\n");
    }
}
