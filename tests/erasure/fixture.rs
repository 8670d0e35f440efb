//! A cluster with a coded pool, and the conditions that its tests wait for.

use std::{
    fmt::Debug,
    fs,
    ops::{Deref, RangeBounds},
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use crate::kit::{
    Cluster, Daemon,
    io::{MIB, TIMEOUT, disk_of, eventually, number},
    stderr,
    volume_model::{Model, sample},
};

/// A write that is replicated first, and large enough to be worth a seal in every scheme.
pub(super) const PIECE: u64 = 64 << 10;
/// The seal age at which whatever gains space is sealed.
pub(super) const AT_ONCE: Duration = Duration::ZERO;
/// The seal age at which a test's data is sealed only for space.
pub(super) const ONLY_FOR_SPACE: Duration = Duration::from_secs(3_600);
const SEAL_AGE: &str = "PFLEX_SEAL_AGE_MS";
/// Each poll starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Each of the background writer's writes causes a seal, so it pauses to leave the CPU to the test.
const WRITER_PAUSE: Duration = Duration::from_millis(100);
/// How many of a server's last log lines a failed test prints.
const LOG_LINES: usize = 15;

pub(super) struct Fixture {
    /// The daemons that the test has started itself. They are killed before the cluster's directory is removed.
    daemons: Vec<Daemon>,
    cluster: Cluster,
}

impl Fixture {
    /// Starts one MDM, and these flags of `pflex up`.
    pub(super) fn start(flags: &str, seal_age: Duration) -> Self {
        Self { daemons: Vec::new(), cluster: start_cluster(flags, seal_age) }
    }

    /// Starts a process that is down, and no other.
    pub(super) fn revive(&mut self, process: &str) {
        self.daemons.push(self.cluster.start_daemon_with_log(process).0);
    }

    /// Stops all processes gracefully.
    pub(super) fn down(&self) {
        self.expect(0, &format!("down --dir {}", self.dir().display()));
    }

    pub(super) fn restart_with(&mut self, seal_age: Duration) {
        self.down();
        self.cluster.environment.insert(SEAL_AGE, seal_age.as_millis().to_string());
        self.up(0);
    }

    /// Restarts `sdc1` with a line added to its configuration, or without the one that was added last.
    pub(super) fn configure_client(&mut self, line: Option<&str>) {
        let path = self.dir().join("sdc1/config.toml");
        let old = fs::read_to_string(&path).unwrap();
        let new = line.map_or_else(|| old.split_once('\n').unwrap().1.to_owned(), |line| format!("{line}\n{old}"));
        fs::write(path, new).unwrap();
        self.kill("sdc1");
        self.revive("sdc1");
        drop(open(self, "demo"));
    }
}

impl Deref for Fixture {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for words in ["status", "pool list -o wide", "pg list --unhealthy -o wide", "event list --limit 20"] {
            println!("$ pflex {words}\n{}", String::from_utf8_lossy(&self.run(words, &["--timeout", "3s"]).stdout));
        }
        let logs = (1..=10).map(|n| [self.dir().join(format!("sds{n}/log")), self.home().join(format!("sds{n}.log"))]);
        for path in logs.flatten() {
            let Ok(log) = fs::read_to_string(&path) else { continue };
            let lines: Vec<_> = log.lines().collect();
            println!("{}:\n{}", path.display(), lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
        }
    }
}

/// Starts a cluster in which nothing delays a returning server, a rebuild or a scrub.
pub(super) fn start_cluster(flags: &str, seal_age: Duration) -> Cluster {
    let environment = [(SEAL_AGE, seal_age.as_millis().to_string())].into();
    let cluster = Cluster::start_in(environment, &format!("--mdm 1 {flags}"), |_, _| {});
    cluster.expect(0, "settings set readmission.most_ms=0 lead.return_ms=1000 scrub.rate_mib_s=0");
    cluster
}

/// Creates a coded pool on a new device of the smallest size on each of these servers.
pub(super) fn add_coded_pool(cluster: &Cluster, name: &str, scheme: &str, servers: impl Iterator<Item = u32>) {
    cluster.expect(0, &format!("pool create {name} --erasure {scheme} --pgs 8"));
    for server in servers.map(|n| format!("sds{n}")) {
        let dir = cluster.dir().join(&server);
        let device = format!("path = {:?}\nsize_bytes = \"256MiB\"\nsparse = true\npool = {name:?}", dir.join(name));
        let config = fs::read_to_string(dir.join("config.toml")).unwrap();
        fs::write(dir.join("config.toml"), format!("{config}\n[[device]]\n{device}\n")).unwrap();
        cluster.signal(&server, rustix::process::Signal::HUP);
    }
    wait_until_whole(cluster, name);
}

/// Repeats a command until its output is as wanted, and returns that.
#[track_caller]
pub(super) fn wait(cluster: &Cluster, what: &str, words: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let started = Instant::now();
    loop {
        let output = cluster.run(words, &["-o", "json"]);
        let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && wanted(&json) {
            println!("{what}: after {:.1?}", started.elapsed());
            return json;
        }
        assert!(started.elapsed() < TIMEOUT, "waited until {what}; `pflex {words}` shows {json} {}", stderr(&output));
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[track_caller]
pub(super) fn wait_for_pool(cluster: &Cluster, pool: &str, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    wait(cluster, what, &format!("pool show {pool}"), wanted)
}

/// Waits until all of a pool's data is in stripes. The amount tells a new report from an old one.
#[track_caller]
pub(super) fn wait_until_sealed(cluster: &Cluster, pool: &str, bytes: impl RangeBounds<u64> + Debug) -> Value {
    wait_for_pool(cluster, pool, &format!("{bytes:?} bytes are coded, and none unsealed"), |row| {
        row["unsealed_bytes"] == 0 && bytes.contains(&number(row, "coded_bytes"))
    })
}

/// Waits until every holder is complete, and every replica in sync.
#[track_caller]
pub(super) fn wait_until_whole(cluster: &Cluster, pool: &str) -> Value {
    wait_for_pool(cluster, pool, "the pool survives m failures", |row| {
        row["pgs_active"] == row["pgs"] && row["failures_survived"] == number(row, "copies") - 1
    })
}

/// Kills servers, and waits until the pool says how many more failures it survives. `None`: data is unavailable.
#[track_caller]
pub(super) fn lose(cluster: &Cluster, pool: &str, servers: &[&str], survived: Option<u64>) {
    servers.iter().for_each(|server| cluster.kill(server));
    let what = format!("the pool survives {survived:?} more failures without {servers:?}");
    wait_for_pool(cluster, pool, &what, |row| row["failures_survived"].as_u64() == survived);
}

/// Waits until no PG of pool `default` has a position on this server.
#[track_caller]
pub(super) fn wait_until_replaced(cluster: &Cluster, server: &str) {
    let prefix = format!("\"{server}/");
    wait(cluster, &format!("{server} holds nothing"), "pg list", |pgs| {
        rows(pgs).iter().all(|pg| pg["state"] == "active" && !pg["holders"].to_string().contains(&prefix))
    });
}

#[track_caller]
pub(super) fn wait_for_finding(cluster: &Cluster, code: &str) -> Value {
    let find = |status: &Value| rows(&status["reasons"]).iter().find(|reason| reason["code"] == code).cloned();
    find(&wait(cluster, &format!("status reports {code}"), "status", |status| find(status).is_some())).unwrap()
}

pub(super) fn rows(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

#[track_caller]
pub(super) fn expect_refusal(cluster: &Cluster, status: i32, words: &str, parts: &[&str]) {
    let output = cluster.run(words, &[]);
    let is_explained = parts.iter().all(|part| stderr(&output).contains(part));
    assert!(output.status.code() == Some(status) && is_explained, "pflex {words} should say {parts:?}: {output:?}");
}

/// Opens a mapped volume of a client that may still be starting.
pub(super) fn open(cluster: &Cluster, volume: &str) -> NbdClient {
    eventually(&format!("{volume} is exported"), || NbdClient::open(cluster.at(8005), volume, TIMEOUT).ok())
}

/// Writes less than a chunk at a time, so that the data is replicated first.
pub(super) fn write_in_parts(cluster: &Cluster, model: &mut Model, offset: u64, data: &[u8]) {
    let mut disk = disk_of(cluster, model.name);
    for (at, part) in (offset..).step_by(MIB as usize / 2).zip(data.chunks(MIB as usize / 2)) {
        disk.write(at, part, false).unwrap_or_else(|error| panic!("write at {at} of {}: {error}", model.name));
    }
    model.content[offset as usize..][..data.len()].copy_from_slice(data);
}

/// Creates a volume full of data: half in whole chunks, and half in smaller writes.
pub(super) fn dense_volume(cluster: &Cluster, name: &'static str, chunks: u64, flags: &str) -> Model {
    volume_with(cluster, name, &sample(name.bytes().map(u64::from).sum(), chunks * MIB), flags)
}

/// Like [`dense_volume`], with this content.
pub(super) fn volume_with(cluster: &Cluster, name: &'static str, data: &[u8], flags: &str) -> Model {
    let mut model = Model::create(cluster, name, data.len() as u64, flags);
    let (whole, parts) = data.split_at(data.len() / MIB as usize / 2 * MIB as usize);
    model.write(cluster, 0, whole);
    write_in_parts(cluster, &mut model, whole.len() as u64, parts);
    model
}

/// Creates the dense volume `db` in the empty pool `default`, and waits until it is sealed.
#[track_caller]
pub(super) fn sealed_volume(cluster: &Cluster, chunks: u64) -> Model {
    let model = dense_volume(cluster, "db", chunks, "");
    wait_until_sealed(cluster, "default", chunks * MIB..=chunks * MIB);
    model
}

/// Overwrites a piece of every chunk.
pub(super) fn touch_every_chunk(cluster: &Cluster, model: &mut Model, seed: u64) {
    for chunk in 0..model.content.len() as u64 / MIB {
        let offset = chunk * MIB + (seed + chunk) % (MIB / PIECE) * PIECE;
        write_in_parts(cluster, model, offset, &sample(seed * 1_000 + chunk, PIECE));
    }
}

/// Runs `what` while a thread overwrites and reads random pieces of the volume. Then compares all of it.
pub(super) fn under_writes<T>(cluster: &Cluster, model: &mut Model, what: impl FnOnce() -> T) -> T {
    let (running, stopped) = mpsc::channel::<()>();
    let mut disk = disk_of(cluster, model.name);
    let content = &mut model.content;
    let result = std::thread::scope(|scope| {
        // Dropped on a panic too, which ends the writer.
        let _running = running;
        scope.spawn(move || {
            let mut random = StdRng::seed_from_u64(content[0].into());
            let mut read = vec![0; PIECE as usize];
            loop {
                let [to, from] = [(); 2].map(|()| random.random_range(0..content.len() as u64 / PIECE) * PIECE);
                let data = sample(random.random(), PIECE);
                disk.write(to, &data, false).unwrap_or_else(|error| panic!("write at {to}: {error}"));
                content[to as usize..][..data.len()].copy_from_slice(&data);
                disk.read(from, &mut read).unwrap_or_else(|error| panic!("read at {from}: {error}"));
                assert!(read == content[from as usize..][..read.len()], "the piece at {from} differs");
                if stopped.recv_timeout(WRITER_PAUSE) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        });
        what()
    });
    verify(cluster, model);
    result
}

/// Compares every byte of a mapped volume with its model.
#[track_caller]
pub(super) fn verify(cluster: &Cluster, model: &Model) {
    let mut disk = open(cluster, model.name);
    let mut actual = vec![0; disk.size() as usize];
    for (at, chunk) in (0..).step_by(MIB as usize).zip(actual.chunks_mut(MIB as usize)) {
        let result = disk.read(at, chunk);
        assert!(result.is_ok(), "read at {at} of {}: {result:?}", model.name);
    }
    assert_eq!(model.difference(&actual), None, "volume {}", model.name);
}
