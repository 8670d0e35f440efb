//! A server returns to blocks that were overwritten with others of the same CRC32C (safety rule S42). `make
//! test-witnesses` does the same under mounted file systems and databases, and with the previous release.

use std::{fs, path::Path, process::Command};

use pflex_jepsen::nbd::NbdClient;
use pflex_testing::blocks::{BLOCK, noise, self_checksummed, with_checksum_of_zeros};

use crate::kit::{
    Cluster,
    io::{disk_of, wait_for_json},
    stderr,
};

const VOLUMES: [&str; 2] = ["plain", "layered"];
const EXT4_BYTES: usize = 8 << 20;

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

/// e2fsprogs change an image file, so this needs no root. The superblock and a file's extent block end in their CRC32C.
#[test]
fn a_returned_server_alone_has_the_ext4_that_was_written_without_it() {
    if pflex_testing::skip_if(e2fsprogs("debugfs").arg("-V").output().is_err(), "e2fsprogs is not installed") {
        return;
    }
    let cluster = Cluster::start();
    let home = cluster.home();
    cluster.expect(0, &format!("volume create ext4 --size {}MiB", EXT4_BYTES >> 20));
    cluster.expect(0, "volume map ext4 sdc1 --wait");
    let mut disk = disk_of(&cluster, "ext4");
    let mut on_volume = vec![0; EXT4_BYTES];
    let mut fragmented = noise(1, 40 * BLOCK);
    let added = noise(2, 8 * BLOCK);
    fs::write(home.join("image"), &on_volume).unwrap();
    fs::write(home.join("fragmented"), &fragmented).unwrap();
    fs::write(home.join("added"), &added).unwrap();
    let debugfs = |request: &str| run_in(home, "debugfs", &["-w", "-R", request, "image"]);
    let mut punch = |block: usize| {
        debugfs(&format!("punch fragmented {block} {block}"));
        fragmented[block * BLOCK..][..BLOCK].fill(0);
    };
    run_in(home, "mkfs.ext4", &["-q", "-F", "-b", "4096", "-O", "metadata_csum", "image"]);
    debugfs("write fragmented fragmented");
    // An inode holds only four extents.
    (1..12).step_by(2).for_each(&mut punch);
    wait_for_replicas(&cluster, 2);
    write_changes(&home.join("image"), &mut on_volume, &mut disk);

    cluster.kill("sds1");
    wait_for_replicas(&cluster, 1);
    (21..32).step_by(2).for_each(&mut punch);
    debugfs("write added added");
    write_changes(&home.join("image"), &mut on_volume, &mut disk);
    let _returned = cluster.start_daemon("sds1");
    wait_for_replicas(&cluster, 2);
    cluster.kill("sds2");
    wait_for_replicas(&cluster, 1);

    let mut replica = vec![0; EXT4_BYTES];
    disk.read(0, &mut replica).unwrap();
    fs::write(home.join("replica"), &replica).unwrap();
    run_in(home, "e2fsck", &["-f", "-n", "replica"]);
    for (name, content) in [("fragmented", fragmented), ("added", added)] {
        let read = run_in(home, "debugfs", &["-R", &format!("cat {name}"), "replica"]);
        assert!(read == content, "the file {name} is not as it was written");
    }
    assert!(replica == on_volume, "the replica has stale blocks");
}

/// Writes only the blocks of the image that have changed, as a mounted file system would.
fn write_changes(image: &Path, on_volume: &mut Vec<u8>, disk: &mut NbdClient) {
    let changed = fs::read(image).expect("the image exists");
    for (index, (new, old)) in changed.chunks(BLOCK).zip(on_volume.chunks(BLOCK)).enumerate() {
        if new != old {
            disk.write((index * BLOCK) as u64, new, false).expect("the write succeeds");
        }
    }
    disk.flush().expect("the flush succeeds");
    *on_volume = changed;
}

/// Returns the stdout of a program of e2fsprogs that must succeed.
fn run_in(directory: &Path, program: &str, arguments: &[&str]) -> Vec<u8> {
    let output = e2fsprogs(program).args(arguments).current_dir(directory).output().expect("the program runs");
    assert!(output.status.success(), "{program}: {}{}", String::from_utf8_lossy(&output.stdout), stderr(&output));
    output.stdout
}

fn e2fsprogs(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin");
    command
}
