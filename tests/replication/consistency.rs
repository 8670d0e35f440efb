//! The standby of a group is always a prefix of the application's writes, whichever processes are killed.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, block, disk_of, eventually, number},
    },
    replication::sites::*,
};

const VOLUMES: [&str; 2] = ["db", "wal"];
const SIZE_MIB: u64 = 16;
const BLOCKS: u64 = SIZE_MIB * MIB / BLOCK;

/// Returns the volume and the offset of write `n`. Consecutive writes alternate between the volumes.
fn place(n: u64) -> (usize, u64) {
    ((n % 2) as usize, n / 2 * 1_031 % BLOCKS * BLOCK)
}

/// Returns `n` if the volumes contain exactly the first `n` writes.
fn prefix_length(volumes: &[Vec<u8>; 2]) -> Option<u64> {
    let stamp = |block: &[u8]| pflex_testing::blocks::label_of(block.try_into().unwrap())[0];
    let newest = volumes.iter().flat_map(|volume| volume.chunks(BLOCK as usize).map(stamp)).max()?;
    let mut expected = [0, 1].map(|_| vec![0; (SIZE_MIB * MIB) as usize]);
    for n in newest.saturating_sub(2 * BLOCKS).max(1)..=newest {
        let (volume, offset) = place(n);
        expected[volume][offset as usize..][..BLOCK as usize].copy_from_slice(&block(n));
    }
    (expected == *volumes).then_some(newest)
}

fn clone_standby(standby: &Cluster) -> [Vec<u8>; 2] {
    standby.expect(0, "replication test shop");
    let content = VOLUMES.map(|volume| map_and_read(standby, &format!("{volume}-test")));
    standby.expect(0, "volume delete db-test wal-test --yes");
    content
}

fn leader(cluster: &Cluster) -> String {
    format!("mdm{}", number(&cluster.json("status -o json"), "leader"))
}

fn worker(cluster: &Cluster) -> String {
    eventually("the replication has a worker", || show(cluster)["worker"].as_str().map(ToOwned::to_owned))
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn the_standby_is_a_prefix_of_dependent_writes_while_workers_and_leaders_are_killed() {
    let (a, b) = start("--mdm 3 --sds 2 --sdc 3", "--worker sdc2,sdc3");
    VOLUMES.iter().for_each(|volume| create_mapped(&a, volume, SIZE_MIB));
    a.expect(0, "replication create shop db wal --rpo 15s --wait");
    let stop = AtomicBool::new(false);
    let write_in_order = || {
        let mut disks = VOLUMES.map(|volume| disk_of(&a, volume));
        for n in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let (volume, offset) = place(n);
            disks[volume].write(offset, &block(n), false).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
    };
    let kill_and_check = || {
        let mut previous = (0, clone_standby(&b));
        for (cluster, victim) in [(&a, worker as fn(&Cluster) -> String), (&b, worker), (&a, leader), (&b, leader)] {
            // Aims at the transfer, which starts at a lag of 5 s and may be too short to show its progress.
            wait_for(&a, |row| number(row, "lag_ms") >= 4_700);
            let victim = victim(cluster);
            println!("killing {victim}");
            cluster.kill(&victim);
            let during = prefix_length(&clone_standby(&b)).expect("the standby is consistent during a transfer");
            // The other worker, or the next leader, must continue without the victim.
            sync(&a);
            let volumes = clone_standby(&b);
            let after = prefix_length(&volumes).expect("the standby is consistent");
            assert!(previous.0 <= during && during <= after && previous.0 < after, "{} {during} {after}", previous.0);
            let mixed = [volumes[0].clone(), previous.1[1].clone()];
            assert_eq!(prefix_length(&mixed), None, "the checker notices volumes of different points");
            previous = (after, volumes);
            cluster.up(0);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(write_in_order);
        let checked = scope.spawn(kill_and_check).join();
        stop.store(true, Ordering::Relaxed);
        checked.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    expect_replicated(&a, &b, &VOLUMES);
}
