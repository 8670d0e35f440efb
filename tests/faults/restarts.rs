//! A server returns to blocks that were overwritten with others of the same CRC32C (safety rule S42). `make
//! test-restarts` does the same under ext4, and with the previous release.

use pflex_testing::blocks::{self_checksummed, with_checksum_of_zeros};

use crate::kit::{
    Cluster,
    io::{disk_of, wait_for_json},
};

const VOLUMES: [&str; 2] = ["plain", "layered"];

fn wait_for_replicas(cluster: &Cluster, count: usize) {
    let has_count = |pg: &serde_json::Value| pg["in_sync"].as_array().is_some_and(|in_sync| in_sync.len() == count);
    wait_for_json(cluster, "pg list", |pgs| pgs.as_array().is_some_and(|pgs| pgs.iter().all(has_count)));
}

#[test]
fn a_returned_server_alone_has_what_was_written_without_it() {
    let cluster = Cluster::start();
    let old = [self_checksummed(1), self_checksummed(2), with_checksum_of_zeros(3), vec![0; 4096]].concat();
    let new = [self_checksummed(2), self_checksummed(4), vec![0; 4096], with_checksum_of_zeros(5)].concat();
    for volume in VOLUMES {
        cluster.expect(0, &format!("volume create {volume} --size 1MiB"));
        cluster.expect(0, &format!("volume map {volume} sdc1 --wait"));
    }
    cluster.expect(0, "snapshot create layered@first");
    let mut disks = VOLUMES.map(|volume| disk_of(&cluster, volume));
    wait_for_replicas(&cluster, 2);
    disks.iter_mut().for_each(|disk| disk.write(0, &old, true).unwrap());
    cluster.kill("sds1");
    wait_for_replicas(&cluster, 1);
    disks.iter_mut().for_each(|disk| disk.write(0, &new, true).unwrap());
    let _returned = cluster.start_daemon("sds1");
    wait_for_replicas(&cluster, 2);
    cluster.kill("sds2");
    wait_for_replicas(&cluster, 1);
    for (disk, volume) in disks.iter_mut().zip(VOLUMES) {
        let mut read = vec![0; new.len()];
        disk.read(0, &mut read).unwrap();
        assert!(read == new, "{volume} has stale blocks");
    }
}
