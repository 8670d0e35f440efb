//! Test helpers that write to the volume that `pflex up` creates, verify reads, and poll commands.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;
use pflex_testing::blocks;
use serde_json::Value;

use super::{Cluster, stderr};

/// Timeout for an expected state. Generous, so that a slow machine does not fail a test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// No IO token lives this long.
pub(crate) const EXPIRED: Duration = Duration::from_secs(70);
pub(crate) const BLOCK: u64 = 4_096;
pub(crate) const MIB: u64 = 1 << 20;
/// The size of the volume range that the background writer overwrites. Static test data lies beyond it.
pub(crate) const WRITER_RANGE: u64 = 64 * MIB;
/// The first interval at which a command is repeated.
const JSON_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn disk(cluster: &Cluster) -> NbdClient {
    disk_of(cluster, "demo")
}

pub(crate) fn disk_of(cluster: &Cluster, volume: &str) -> NbdClient {
    NbdClient::open(cluster.at(8005), volume, TIMEOUT).expect("the volume is exported")
}

/// Returns a block that differs for each `stamp`, and is zeros for 0.
pub(crate) fn block(stamp: u64) -> Vec<u8> {
    if stamp == 0 { vec![0; BLOCK as usize] } else { blocks::labelled([stamp, 0, 0, 0]).to_vec() }
}

pub(crate) fn expect_block(disk: &mut NbdClient, offset: u64, stamp: u64) {
    let mut read = vec![0; BLOCK as usize];
    disk.read(offset, &mut read).unwrap_or_else(|error| panic!("read at {offset}: {error}"));
    assert!(read == block(stamp), "the block at {offset} is not as it was written");
}

/// Writes data to verify later: one block in each of `chunks` chunks that the background writer never touches.
pub(crate) fn write_static_data(disk: &mut NbdClient, chunks: u64) {
    for n in 0..chunks {
        disk.write(WRITER_RANGE + n * MIB, &block(n + 1), false).expect("the write succeeds");
    }
}

/// Asserts that the blocks written by `write_static_data` are unchanged.
pub(crate) fn expect_static_data(disk: &mut NbdClient, chunks: u64) {
    for n in 0..chunks {
        expect_block(disk, WRITER_RANGE + n * MIB, n + 1);
    }
}

/// Writes and reads back until `stop` is set. Every operation must succeed and every block must match.
fn write_until(stop: &AtomicBool, done: &AtomicU64, cluster: &Cluster) {
    let mut disk = disk(cluster);
    for n in 1_u64.. {
        if n > 1 && stop.load(Ordering::Relaxed) {
            return;
        }
        // Spread the writes over all chunks of the range, so that every PG gets IO.
        let offset = n.wrapping_mul(7_919) % (WRITER_RANGE / BLOCK) * BLOCK;
        disk.write(offset, &block(n), false).unwrap_or_else(|error| panic!("write {n}: {error}"));
        expect_block(&mut disk, offset, n);
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Runs `what` while a thread writes to the test volume; the thread is stopped even if `what` panics.
pub(crate) fn under_io<T: Send>(cluster: &Cluster, what: impl FnOnce() -> T + Send) -> T {
    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    let result = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(&stop, &done, cluster));
        let result = scope.spawn(what).join();
        stop.store(true, Ordering::Relaxed);
        match (result, writer.join()) {
            (Ok(result), Ok(())) => result,
            (Err(panic), _) | (_, Err(panic)) => std::panic::resume_unwind(panic),
        }
    });
    println!("{} writes meanwhile", done.load(Ordering::Relaxed));
    assert!(done.load(Ordering::Relaxed) > 0);
    result
}

/// Polls `found` until it returns a value. Panics with `what` on timeout.
pub(crate) fn eventually<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "{what}");
        // Most polls start a process, so a long wait polls less often.
        std::thread::sleep((started.elapsed() / 8).clamp(Duration::from_millis(50), Duration::from_millis(250)));
    }
}

pub(crate) fn wait_for_json(cluster: &Cluster, words: &str, wanted: impl Fn(&Value) -> bool) {
    poll_json(cluster, words, Duration::from_secs(1), wanted);
}

/// Like [`wait_for_json`], for a state that may pass quickly: the polls are never further apart than at first.
pub(crate) fn watch_json(cluster: &Cluster, words: &str, wanted: impl Fn(&Value) -> bool) {
    poll_json(cluster, words, JSON_POLL_INTERVAL, wanted);
}

fn poll_json(cluster: &Cluster, words: &str, max_interval: Duration, wanted: impl Fn(&Value) -> bool) {
    let started = Instant::now();
    loop {
        let output = cluster.run(words, &["-o", "json"]);
        let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && wanted(&json) {
            return;
        }
        if started.elapsed() >= TIMEOUT {
            let status: Value = serde_json::from_slice(&cluster.run("status -o json", &[]).stdout).unwrap_or_default();
            panic!("pflex {words}: {json} {}; the findings are {}", stderr(&output).trim(), status["reasons"]);
        }
        // Each poll starts a process, so a long wait polls less often.
        std::thread::sleep((started.elapsed() / 16).clamp(JSON_POLL_INTERVAL, max_interval));
    }
}

/// Waits until a new cluster's servers know the terms of the grace. They learn those with a heartbeat, which nothing
/// shows, but an unmap returns after one from each.
pub(crate) fn wait_for_grace(cluster: &Cluster) {
    cluster.expect(0, "volume create probe --size 1MiB");
    for _ in 0..3 {
        std::thread::sleep(Duration::from_secs(1));
        cluster.expect(0, "volume map probe sdc1");
        cluster.expect(0, "volume unmap probe sdc1 --yes --wait");
    }
}

pub(crate) fn number(row: &Value, key: &str) -> u64 {
    row[key].as_u64().unwrap_or_default()
}

/// Whether `pflex status` has a finding with this code.
pub(crate) fn has_finding(status: &Value, code: &str) -> bool {
    status["reasons"].as_array().is_some_and(|reasons| reasons.iter().any(|reason| reason["code"] == code))
}
