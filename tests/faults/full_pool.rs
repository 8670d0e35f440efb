//! A pool is filled completely. The cluster warns in advance and when it is full, small writes and TRIM still work, and
//! blocked writes resume once space is freed.

use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{MIB, block, disk, expect_block, wait_for_json},
};

/// A write size too large for the spare space that a full pool still grants to small writes.
const LARGE: usize = 512 << 10;
/// The number of chunks to write: nearly the whole volume, which is as large as each of the two devices.
const CHUNKS: u64 = 1_000;
/// The offset of a simulated file system journal, beyond the range that the large writes fill.
const JOURNAL: u64 = 1_010 * MIB;

fn has_pool_reason(status: &Value, health: &str, severity: &str, part: &str) -> bool {
    let reasons = status["reasons"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_match = |reason: &Value| {
        reason["object"] == "pool default"
            && reason["severity"] == severity
            && reason["why"].as_str().is_some_and(|why| why.contains(part))
    };
    status["health"] == health && reasons.iter().any(is_match)
}

#[test]
fn a_full_pool_is_reported_and_recovers_after_trim() {
    let cluster = Cluster::start();
    let created = cluster.run("volume create more --size 3GiB", &[]);
    assert!(
        crate::kit::stderr(&created).contains("is over-committed: 4 GiB provisioned"),
        "{}",
        crate::kit::stderr(&created)
    );
    let written = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut disk = disk(&cluster);
            for n in 0..CHUNKS {
                disk.write(n * MIB, &vec![n as u8 | 1; LARGE], false)
                    .unwrap_or_else(|error| panic!("write {n}: {error}"));
                written.store(n + 1, Ordering::Relaxed);
            }
        });
        wait_for_json(&cluster, "status", |status| has_pool_reason(status, "critical", "critical", "it is full"));
        cluster.expect(8, "status --check");
        wait_for_json(&cluster, "why volume demo", |why| why.to_string().contains("it is full"));
        let chunks_written = written.load(Ordering::Relaxed);
        assert!((500..CHUNKS).contains(&chunks_written), "the writer stalled after {chunks_written} chunks");

        // To delete files, a file system needs a little new space for its journal, and TRIM.
        let mut disk = disk(&cluster);
        for n in 0..8 {
            disk.write(JOURNAL + n * MIB, &block(n + 1), true).expect("a small write may use the spare space");
        }
        assert!(!writer.is_finished(), "a large write may not use the spare space");
        disk.trim(0, 300 << 20).expect("a trim succeeds in a full pool");
        writer.join().expect("the stalled write completes");
        (0..8).for_each(|n| expect_block(&mut disk, JOURNAL + n * MIB, n + 1));
        expect_block(&mut disk, 299 * MIB, 0);
        disk.trim(300 * MIB, 500 << 20).expect("a trim succeeds in a full pool");
    });
    wait_for_json(&cluster, "status", |status| {
        let reasons = status["reasons"].as_array();
        status["health"] == "ok" && reasons.is_some_and(|all| all.iter().all(|reason| reason["code"] == "single-mdm"))
    });
    let reported = |events: &Value| {
        let space_events = events.as_array().into_iter().flatten().filter(|event| event["kind"] == "pool.room");
        space_events.map(|event| event["severity"].as_str().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    wait_for_json(&cluster, "event list --limit 500", |events| {
        let reported = reported(events);
        reported.contains(&"critical".to_owned()) && reported.last().is_some_and(|last| last == "info")
    });
}
