//! Two paired clusters, and comparisons of their volumes. Every test calls its replication `shop`.

use std::time::Instant;

use pflex_testing::blocks;
use serde_json::Value;

use super::{
    Cluster,
    io::{MIB, disk_of, eventually, number, watch_json},
    stderr,
};

/// Starts two clusters with these flags of `pflex up`, and pairs them with these flags of `pflex peer`.
pub(crate) fn start(counts: &str, workers: &str) -> (Cluster, Cluster) {
    let a = Cluster::start_with(counts);
    let b = Cluster::start_with(counts);
    pair(&a, &b, workers);
    (a, b)
}

pub(crate) fn start_small() -> (Cluster, Cluster) {
    start("--mdm 1 --sds 2 --sdc 1", "")
}

/// Pairs two clusters, which know each other as `a` and `b`.
pub(crate) fn pair(a: &Cluster, b: &Cluster, workers: &str) {
    let token = b.expect(0, &format!("peer invite a {workers} -o name"));
    a.expect(0, &format!("peer add b {workers} --wait --token-file {}", secret_file(a, "token", &token)));
}

/// Writes a file that only its owner can read, and returns its path.
pub(crate) fn secret_file(cluster: &Cluster, name: &str, text: &str) -> String {
    use std::os::unix::fs::PermissionsExt as _;
    let path = cluster.dir().join(name);
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    path.display().to_string()
}

pub(crate) fn create_mapped(cluster: &Cluster, volume: &str, mib: u64) {
    cluster.expect(0, &format!("volume create {volume} --size {mib}MiB"));
    map(cluster, volume);
}

pub(crate) fn map(cluster: &Cluster, volume: &str) {
    cluster.expect(0, &format!("volume map {volume} sdc1 --wait"));
}

pub(crate) fn unmap(cluster: &Cluster, volume: &str) {
    cluster.expect(0, &format!("volume unmap {volume} sdc1 --yes"));
}

/// Writes data to a mapped volume.
pub(crate) fn write(cluster: &Cluster, volume: &str, offset: u64, length: u64, seed: u64) {
    let mut disk = disk_of(cluster, volume);
    for at in (0..length).step_by(MIB as usize) {
        let data = blocks::data(seed << 32 | (at / MIB), MIB.min(length - at) as usize);
        disk.write(offset + at, &data, false).unwrap();
    }
}

/// Reads all of a mapped volume.
pub(crate) fn read(cluster: &Cluster, volume: &str) -> Vec<u8> {
    let size = number(&cluster.json(&format!("volume show {volume} -o json")), "size_bytes");
    let mut disk = disk_of(cluster, volume);
    let mut content = vec![0; size as usize];
    for (n, part) in (0..).zip(content.chunks_mut(MIB as usize)) {
        disk.read(n * MIB, part).unwrap();
    }
    content
}

/// Reads all of a volume that is not mapped.
pub(crate) fn map_and_read(cluster: &Cluster, volume: &str) -> Vec<u8> {
    map(cluster, volume);
    let content = read(cluster, volume);
    unmap(cluster, volume);
    content
}

pub(crate) fn show(cluster: &Cluster) -> Value {
    cluster.json("replication show shop -o json")
}

pub(crate) fn wait_for(cluster: &Cluster, wanted: impl Fn(&Value) -> bool) {
    watch_json(cluster, "replication show shop", wanted);
}

pub(crate) fn has_problem(row: &Value, part: &str) -> bool {
    row["problem"].as_str().is_some_and(|problem| problem.contains(part))
}

/// Waits until the standby has a point that was taken after this call.
pub(crate) fn sync(primary: &Cluster) {
    let called = Instant::now();
    let mut last = Value::Null;
    eventually("the standby gets a new recovery point", || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        let elapsed = called.elapsed().as_millis();
        let row = show(primary);
        if row["problem"] != last["problem"] {
            println!("problem: {}", row["problem"]);
        }
        last = row;
        last["lag_ms"].as_u64().filter(|lag| u128::from(*lag) < elapsed)
    });
}

/// Asserts that the standby gets the present content of these volumes, which are mapped on the primary.
#[track_caller]
pub(crate) fn expect_replicated(primary: &Cluster, standby: &Cluster, volumes: &[&str]) {
    sync(primary);
    for volume in volumes {
        assert!(read(primary, volume) == map_and_read(standby, volume), "the standby's {volume} differs");
    }
}

/// Asserts that a command fails with a message that contains `part`.
#[track_caller]
pub(crate) fn expect_refusal(cluster: &Cluster, words: &str, part: &str) {
    let output = cluster.run(words, &[]);
    assert!(!output.status.success() && stderr(&output).contains(part), "pflex {words}: {}", stderr(&output));
}
