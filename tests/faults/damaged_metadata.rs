//! Damage in the metadata area of a real device costs only some chunks, and those return from the other replica.

use std::os::unix::fs::FileExt as _;

use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{BLOCK, MIB, block, disk_of, eventually, has_finding, wait_for_json},
};

/// High indexes, so that the search for a row's key finds nothing else.
const CHUNKS: std::ops::Range<u64> = 100..116;
/// The end of the device file that includes the metadata area.
const TAIL_BYTES: u64 = 16 * MIB;

/// Returns a chunk's content. The head of the volume `layered` has another second block than its snapshot.
fn content(volume: &str, chunk: u64) -> Vec<u8> {
    let mut data = block(chunk + if volume == "demo" { 0 } else { 1_000 }).repeat((MIB / BLOCK) as usize);
    if volume == "layered" {
        data[BLOCK as usize..][..BLOCK as usize].copy_from_slice(&block(chunk + 2_000));
    }
    data
}

/// Returns the chunks that cannot be read. All others must have their content.
fn unreadable(cluster: &Cluster, volume: &str) -> Vec<u64> {
    let mut disk = disk_of(cluster, volume);
    let mut data = vec![0; MIB as usize];
    let fails = |chunk: &u64| {
        let read = disk.read(chunk * MIB, &mut data);
        assert!(read.is_err() || data == content(volume, *chunk), "chunk {chunk} of {volume} has wrong data");
        read.is_err()
    };
    CHUNKS.filter(fails).collect()
}

fn expect_all_data(cluster: &Cluster) {
    for volume in ["demo", "layered", "layered@before"] {
        assert_eq!(unreadable(cluster, volume), [0; 0], "{volume}");
    }
}

/// Overwrites `length` aligned bytes at each row of a chunk, in every volume, on a stopped server.
fn damage(cluster: &Cluster, server: &str, chunk: u64, length: usize) {
    let path = cluster.dir().join(server).join("device0");
    let file = std::fs::OpenOptions::new().read(true).write(true).open(path).expect("a device is a file");
    let start = file.metadata().expect("the file exists").len() - TAIL_BYTES;
    let mut tail = vec![0; TAIL_BYTES as usize];
    file.read_exact_at(&mut tail, start).expect("the file is readable");
    // The end of a record's key: the key's length, part 0, and the chunk's index.
    let key = [&[20, 0, 0][..], &chunk.to_le_bytes()].concat();
    let rows: Vec<_> = memchr::memmem::find_iter(&tail, &key).collect();
    assert!(rows.len() >= 2, "both volumes have a row for chunk {chunk}");
    for at in rows {
        file.write_all_at(&vec![0xa5; length], start + (at - at % length) as u64).expect("the file is writable");
    }
}

fn wait_for_replicas(cluster: &Cluster, count: usize) {
    let has_them = |pg: &Value| pg["in_sync"].as_array().is_some_and(|in_sync| in_sync.len() == count);
    wait_for_json(cluster, "pg list", |pgs| pgs.as_array().is_some_and(|pgs| pgs.iter().all(has_them)));
}

/// Stops a server gracefully, so that its rows are written.
fn stop(cluster: &Cluster, server: &str) {
    cluster.signal(server, rustix::process::Signal::TERM);
    cluster.wait_until_dead(server);
}

#[test]
fn chunks_with_damaged_metadata_return_from_the_other_replica() {
    let cluster = Cluster::start();
    cluster.expect(0, "settings set scrub.rate_mib_s=0");
    cluster.expect(0, "volume create layered --size 128MiB");
    cluster.expect(0, "volume map layered sdc1 --wait");
    let mut plain = disk_of(&cluster, "demo");
    let mut layered = disk_of(&cluster, "layered");
    for chunk in CHUNKS {
        plain.write(chunk * MIB, &content("demo", chunk), false).expect("the write succeeds");
        layered.write(chunk * MIB, &content("layered@before", chunk), false).expect("the write succeeds");
    }
    cluster.expect(0, "snapshot create layered@before");
    cluster.expect(0, "volume map layered@before sdc1 --access ro --wait");
    for chunk in CHUNKS {
        layered.write(chunk * MIB + BLOCK, &block(chunk + 2_000), false).expect("the write succeeds");
    }

    stop(&cluster, "sds1");
    wait_for_replicas(&cluster, 1);
    damage(&cluster, "sds1", 105, BLOCK as usize);
    cluster.up(0);
    wait_for_replicas(&cluster, 2);
    expect_all_data(&cluster);
    // A scrub skips a replica while that is away for another chunk, so a second one follows.
    for _ in 0..2 {
        cluster.expect(0, "pool scrub default --wait");
        wait_for_replicas(&cluster, 2);
    }
    let has_repair = |events: &Value| events.to_string().contains("repaired from another replica");
    wait_for_json(&cluster, "event list --limit 4096", has_repair);
    stop(&cluster, "sds2");
    expect_all_data(&cluster);
    wait_for_replicas(&cluster, 1);

    // The last replica serves all other chunks, and the damaged ones return with the second replica.
    stop(&cluster, "sds1");
    damage(&cluster, "sds1", 112, 4);
    let _sds1 = cluster.start_daemon("sds1");
    for volume in ["demo", "layered", "layered@before"] {
        assert_eq!(unreadable(&cluster, volume), [112], "{volume}");
    }
    let status = || serde_json::from_slice::<Value>(&cluster.run("status -o json", &[]).stdout).unwrap_or_default();
    eventually("no finding", || has_finding(&status(), "data-unreadable").then_some(()));
    let _sds2 = cluster.start_daemon("sds2");
    eventually("the finding stays", || (!has_finding(&status(), "data-unreadable")).then_some(()));
    wait_for_replicas(&cluster, 2);
    expect_all_data(&cluster);
}

#[test]
fn a_chunk_that_both_replicas_lose_is_named_until_it_is_overwritten_or_deleted() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, "volume create other --size 128MiB");
    cluster.expect(0, "volume map other sdc1 --wait");
    let write = |volume| disk_of(&cluster, volume).write(112 * MIB, &content(volume, 112), false).expect("it succeeds");
    ["demo", "other"].into_iter().for_each(write);
    for server in ["sds1", "sds2"] {
        stop(&cluster, server);
        damage(&cluster, server, 112, 4);
    }
    let _servers = ["sds1", "sds2"].map(|server| cluster.start_daemon(server));
    let output = |words: &str| String::from_utf8_lossy(&cluster.run(words, &[]).stdout).into_owned();
    for volume in ["demo", "other"] {
        let mut disk = disk_of(&cluster, volume);
        assert!(disk.read(112 * MIB, &mut [0; BLOCK as usize]).is_err());
        for words in ["status".to_owned(), format!("why volume {volume}")] {
            let is_told =
                |text: &String| text.contains(&format!("volume {volume} at 112 MiB")) && text.contains("backup");
            eventually("the volume is not named", || Some(output(&words)).filter(is_told));
        }
    }

    write("demo");
    cluster.expect(0, "volume unmap other sdc1 --yes --wait");
    cluster.expect(0, "volume delete other --yes");
    eventually("the finding stays", || cluster.run("status --check", &[]).status.success().then_some(()));
    wait_for_replicas(&cluster, 2);
}
