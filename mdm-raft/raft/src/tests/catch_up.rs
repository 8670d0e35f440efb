//! Catch-up after a long absence: the member gets a snapshot while the leader keeps serving, an installation
//! interrupted at any step is repeated, and the disk space of purged log entries is reclaimed.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
    time::Instant,
};

use pflex_common::net::TlsContext;

use super::harness::{Cluster, domain, states_differing, until};
use crate::{FatalHook, GroupConfig, RaftGroup, network::fault_injection::INSTALL_STEPS};

fn disk_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).map(|entries| entries.filter_map(Result::ok).collect::<Vec<_>>());
    let sizes = entries.unwrap_or_default().into_iter().map(|entry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => disk_bytes(&entry.path()),
        Ok(meta) => meta.len(),
        // A file that was deleted after it was listed uses no disk space.
        Err(_) => 0,
    });
    sizes.sum()
}

/// The number of Raft commands that the test keeps in flight, to simulate many clients.
const WINDOW: u64 = 256;

/// Proposes `count` commands that leave the metadata small and the Raft log long.
async fn propose_many(cluster: &Cluster, count: u64) {
    for first in (0..count).step_by(WINDOW as usize) {
        let window =
            (first..count.min(first + WINDOW)).map(|number| cluster.propose(domain(&format!("d{}", number % 100))));
        futures::future::join_all(window).await;
    }
}

/// Runs `missed` commands while one member is down, with a snapshot every `snapshot_after`, and checks that the member
/// catches up.
async fn catch_up_after(missed: u64, snapshot_after: u64) {
    let mut cluster = Cluster::with_stable_leader(snapshot_after).await;
    let leader = cluster.leader().await;
    let lagging = (leader + 1) % 3;
    cluster.propose(domain("before")).await;
    cluster.wait_for_domain("before").await;
    cluster.0[lagging].kill().await;

    let group = cluster.0[leader].group().clone();
    let dir = cluster.0[leader].dir.path().to_path_buf();
    let began = Instant::now();
    propose_many(&cluster, missed).await;
    let took = began.elapsed();
    let peak_bytes = disk_bytes(&dir.join("raft.db"));
    println!("{missed} commands in {} ms; raft.db has {peak_bytes} bytes", took.as_millis());
    let kept = || {
        let status = group.status();
        Some(status.last_log? - status.purged?.index).filter(|kept| *kept <= 2 * snapshot_after)
    };
    let kept = until("the log to be purged", kept).await;

    let began = Instant::now();
    cluster.0[lagging].start().await;
    let mut served = 0;
    // The leader serves all the while. A follower learns of a commit with the next entry, so it stays one behind.
    let mut goal = group.status().applied;
    while cluster.0[lagging].group().status().applied < goal {
        goal = group.status().applied;
        group.propose(domain("meanwhile")).await.unwrap();
        served += 1;
        assert!(began.elapsed().as_secs() < 60, "it does not catch up");
    }
    println!("caught up in {} ms, {served} commands served meanwhile", began.elapsed().as_millis());
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    assert_eq!(states_differing(&cluster).await, 0);
    let left = disk_bytes(&dir.join("raft.db"));
    println!("{kept} entries kept; raft.db {left} bytes, the whole store {}", disk_bytes(&dir));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_member_catches_up_while_the_leader_serves() {
    catch_up_after(3_000, 500).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; run it manually"]
async fn a_member_100_000_commands_behind_catches_up() {
    catch_up_after(100_000, 10_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_install_interrupted_at_any_step_is_repeated() {
    for step in 1..=INSTALL_STEPS {
        let mut cluster = Cluster::with_stable_leader(40).await;
        let leader = cluster.leader().await;
        let lagging = (leader + 1) % 3;
        cluster.propose(domain("before")).await;
        cluster.wait_for_domain("before").await;
        cluster.0[lagging].kill().await;
        propose_many(&cluster, 200).await;
        let group = cluster.0[leader].group().clone();
        until("the log to be purged", || group.status().purged.filter(|id| id.index > 20)).await;

        // Start the member with a fault that stops it at this step and leaves its files as they are then.
        let failed = Arc::new(Mutex::new(None));
        let member = &mut cluster.0[lagging];
        let mut config =
            GroupConfig::new(super::harness::CLUSTER, member.identity.node, member.address, &TlsContext::plaintext());
        config.snapshot_after = 40;
        config.fault_injector = member.fault_injector.clone();
        config.fault_injector.fail_install_at(step);
        config.fatal = FatalHook::new({
            let failed = failed.clone();
            move |reason| {
                failed.lock().unwrap().get_or_insert_with(|| reason.to_owned());
            }
        });
        let failing = RaftGroup::open(member.dir.path(), config).await.unwrap();
        let reason = until("the install to fail", || failed.lock().unwrap().clone()).await;
        assert!(reason.contains("install"), "step {step}: {reason}");
        failing.stop().await;
        drop(failing);

        member.fault_injector.fail_install_at(0);
        member.start().await;
        cluster.propose(domain("after")).await;
        cluster.wait_for_domain("after").await;
        assert_eq!(states_differing(&cluster).await, 0, "step {step}");
        let names = || fs::read_dir(cluster.0[lagging].dir.path()).unwrap().filter_map(Result::ok);
        let states = || names().filter(|file| file.file_name().to_string_lossy().starts_with("state-")).count();
        until(&format!("what step {step} staged to be removed"), || (states() == 1).then_some(())).await;
        cluster.stop().await;
    }
}

/// Uses large commands that the state machine refuses, so that only the log grows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_of_a_purged_log_is_reclaimed() {
    const BYTES: usize = 64 << 10;
    const COMMANDS: usize = 2_000;
    let mut cluster = Cluster::start(1, 100).await;
    let group = cluster.0[0].group().clone();
    let log = cluster.0[0].dir.path().join("raft.db");
    let mut peak_bytes = 0;
    // Fill the Raft commands with random text, so that the log does not compress well on disk.
    let letters: String = (0..2 * BYTES).map(|_| rand::random_range('a'..='z')).collect();
    for _ in 0..COMMANDS / 16 {
        let long = || letters[rand::random_range(0..BYTES)..][..BYTES].to_owned();
        let window = (0..16).map(|_| group.propose(domain(&long())));
        futures::future::join_all(window).await.into_iter().for_each(|outcome| {
            assert!(outcome.unwrap().error().is_some(), "such a name is refused");
        });
        peak_bytes = peak_bytes.max(disk_bytes(&log));
    }
    let written = (COMMANDS * BYTES) as u64;
    let kept = || {
        let status = group.status();
        Some(status.last_log? - status.purged?.index).filter(|kept| *kept <= 200)
    };
    let kept = until("the log to be purged", kept).await;
    // Reclaiming the Raft log's space and RocksDB's file deletion run in the background, which takes longer on a busy
    // disk. What remains is the kept entries (13 MB) and the appends since the last round began (16 MiB), each at most
    // once in a WAL and once in a table.
    let left = until("its space", || Some(disk_bytes(&log)).filter(|left| *left < written / 2)).await;
    println!("{written} bytes written; raft.db had {peak_bytes} at most and has {left} with {kept} entries");
    cluster.stop().await;
}
