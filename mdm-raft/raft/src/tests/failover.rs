//! A Raft group of three members on loopback: leaders die, members lag, links break.

use std::time::{Duration, Instant};

use super::harness::{Cluster, domain, has_domain, states_differing, until};
use crate::{Committed, ProposeError, ReadError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_survives_a_leader_crash_and_the_old_leader_rejoins() {
    let mut cluster = Cluster::start(3, 10_000).await;
    cluster.propose_domains(0..10).await;
    let leader = cluster.leader().await;
    let times: Vec<_> = cluster.running().map(|group| group.log_time()).collect();

    let died = Instant::now();
    cluster.0[leader].fault_injector.partition();
    cluster.propose(domain("after")).await;
    println!("writes again {} ms after the leader died", died.elapsed().as_millis());
    let stopping = Instant::now();
    cluster.0[leader].kill().await;
    println!("stopped in {} ms", stopping.elapsed().as_millis());
    cluster.0[leader].fault_injector.heal();

    cluster.0[leader].start().await;
    cluster.wait_for_domain("after").await;
    cluster.wait_for_domain("d9").await;
    let (successor, (revision, seen)) = cluster.read(|state| state.domain_by_name("d3").is_some()).await;
    assert!(seen && revision.get() > 0);
    // Log time (the cluster clock) does not go back when the Raft leader changes.
    assert!(cluster.0[successor].group().log_time() >= *times.iter().min().unwrap());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_behind_the_purged_log_gets_a_snapshot() {
    let mut cluster = Cluster::with_stable_leader(40).await;
    cluster.propose_domains(0..5).await;
    let lagging = (cluster.leader().await + 1) % 3;
    cluster.wait_for_domain("d4").await;
    cluster.0[lagging].kill().await;
    cluster.propose_domains(5..150).await;
    let leader = cluster.leader().await;
    let purged = || cluster.0[leader].group().status().purged.filter(|id| id.index > 20);
    until("the log to be purged", purged).await;

    // Partition the member until the test has subscribed, or the snapshot could arrive unobserved.
    cluster.0[lagging].fault_injector.partition();
    cluster.0[lagging].start().await;
    let mut events = cluster.0[lagging].group().subscribe();
    cluster.0[lagging].fault_injector.heal();
    cluster.wait_for_domain("d149").await;
    let replaced = async {
        while let Ok(committed) = events.recv().await {
            if matches!(committed, Committed::Replaced { .. }) {
                return true;
            }
        }
        false
    };
    assert!(tokio::time::timeout(Duration::from_secs(5), replaced).await.unwrap(), "caught up without a snapshot");
    assert_eq!(states_differing(&cluster).await, 0);

    // The Raft snapshot that the lagging member installed survives its restart.
    cluster.0[lagging].kill().await;
    cluster.0[lagging].start().await;
    cluster.propose(domain("last")).await;
    cluster.wait_for_domain("last").await;
    assert!(has_domain(cluster.0[lagging].group(), "d0"));
    let leftovers = std::fs::read_dir(cluster.0[lagging].dir.path()).unwrap().filter_map(Result::ok);
    let states = leftovers.filter(|file| file.file_name().to_string_lossy().starts_with("state-")).count();
    assert_eq!(states, 1);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_serves_no_reads_and_acknowledges_no_writes() {
    let mut cluster = Cluster::start(3, 10_000).await;
    cluster.propose(domain("before")).await;
    let (old, _) = cluster.read(|_| ()).await;
    cluster.0[old].fault_injector.partition();

    let read = cluster.0[old].group().read(|_| ()).await.unwrap_err();
    assert!(matches!(read, ReadError::Unconfirmed { .. } | ReadError::NotLeader { .. }), "{read}");
    assert!(has_domain(cluster.0[old].group(), "before"), "a stale read needs no quorum");
    let proposed = cluster.0[old].group().propose(domain("lost")).await.unwrap_err();
    assert!(matches!(proposed, ProposeError::Unknown { .. } | ProposeError::NotLeader { .. }), "{proposed}");

    // The majority continues without the partitioned leader, whose uncommitted entries are discarded.
    cluster.propose(domain("meanwhile")).await;
    cluster.0[old].fault_injector.heal();
    cluster.wait_for_domain("meanwhile").await;
    cluster.propose(domain("later")).await;
    cluster.wait_for_domain("later").await;
    assert_eq!(states_differing(&cluster).await, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_redirects_to_the_leader() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    let leader = cluster.leader().await;
    let follower = cluster.0[(leader + 1) % 3].group();
    let knows = || follower.leader().get().leader;
    let named = until("the follower to learn the leader", knows).await;
    assert_eq!(named.id, cluster.0[leader].identity.node);
    match follower.propose(domain("x")).await.unwrap_err() {
        ProposeError::NotLeader { leader: Some(info), term } => {
            assert_eq!(info, named);
            assert_eq!(info.api_address, format!("api-of-{}", named.id));
            assert!(term > 0);
        }
        other => panic!("{other}"),
    }
    assert!(matches!(follower.read(|_| ()).await, Err(ReadError::NotLeader { .. })));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_shutdown_transfers_leadership_first() {
    // These members' election timers never fire, so only a transfer can end the term while its leader runs.
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    cluster.propose(domain("before")).await;
    cluster.wait_for_domain("before").await;
    let leader = cluster.leader().await;
    let began = Instant::now();
    let group = cluster.0[leader].group.take().unwrap();
    let view = group.leader();
    let term = view.get().term;
    let (_, ()) = tokio::join!(group.shutdown(), async {
        cluster.propose(domain("after")).await;
        println!("writes again {} ms after the leader was told to stop", began.elapsed().as_millis());
    });
    assert!(view.get().term > term, "the member stopped before a successor's term had begun");
    cluster.wait_for_domain("after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_share_syncs() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    let group = cluster.0[cluster.leader().await].group().clone();
    let before = group.sync_count();
    let began = Instant::now();
    let proposals = (0..500).map(|number| cluster.propose(domain(&format!("d{}", number % 50))));
    futures::future::join_all(proposals).await;
    let count = group.sync_count();
    let took = began.elapsed();
    let writes = count.writes - before.writes;
    let syncs = count.syncs - before.syncs;
    println!("500 commands: {writes} writes in {syncs} syncs, {} ms", took.as_millis());
    assert!(syncs < 250, "{syncs} syncs for 500 commands");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_partitioned_member_loses_quorum_contact() {
    let mut cluster = Cluster::start(3, 10_000).await;
    let leader = cluster.leader().await;
    let long = Duration::from_secs(2);
    // A partitioned member keeps its last role in openraft. Test both a follower and the leader.
    for partitioned in [(leader + 1) % 3, leader] {
        cluster.0[partitioned].fault_injector.partition();
        until("the loss of quorum contact", || {
            (cluster.0[partitioned].group().since_quorum_contact() > long).then_some(())
        })
        .await;
        let others = cluster.0.iter().enumerate().filter(|(member, _)| *member != partitioned);
        for (_, member) in others {
            // The Raft members that are not partitioned may have to elect a leader first.
            cluster.leader().await;
            let contact = until("quorum contact", || (member.group().since_quorum_contact() < long).then_some(()));
            tokio::time::timeout(2 * long, contact).await.expect("the others keep their quorum");
        }
        cluster.0[partitioned].fault_injector.heal();
        until("quorum contact", || (cluster.0[partitioned].group().since_quorum_contact() < long).then_some(())).await;
    }
    cluster.stop().await;
}

/// Has the disk of the leader, or of the one follower that it needs, hang for a while.
async fn hang_a_needed_disk(members: u64, is_leaders: bool) {
    let mut cluster = Cluster::start(members, 10_000).await;
    let leader = cluster.leader().await;
    let follower = |nth| (leader + nth) % members as usize;
    if members > 1 {
        cluster.0[follower(1)].kill().await;
    }
    cluster.propose(domain("before")).await;
    let disk = &cluster.0[if is_leaders { leader } else { follower(2) }].fault_injector;
    disk.delay_syncs(Duration::from_secs(120));
    let group = cluster.0[leader].group();
    let loses_its_quorum = until("the leader to notice that it cannot commit", || {
        let has_leader = cluster.running().any(|group| group.leader_term().is_some() || group.leader().get().is_leader);
        (!has_leader).then_some(())
    });
    let proposes = async {
        drop(group.propose(domain("during")).await);
        std::future::pending().await
    };
    tokio::select! {
        () = loses_its_quorum => {}
        () = proposes => {}
    }
    disk.delay_syncs(Duration::ZERO);
    cluster.propose(domain("after")).await;
    cluster.stop().await;
}

/// Such a leader's timestamps would keep the grace from beginning.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_commit_has_no_quorum_until_the_disk_answers() {
    tokio::join!(hang_a_needed_disk(1, true), hang_a_needed_disk(3, true), hang_a_needed_disk(3, false));
}
