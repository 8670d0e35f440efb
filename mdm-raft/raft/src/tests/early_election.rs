//! Elections on evidence of the leader's death. The members' election timers run for minutes, longer than a test waits,
//! so a new leader proves that the evidence elected it.

use std::time::{Duration, Instant};

use pflex_proto::ids::MdmId;

use super::harness::{Cluster, Member, domain, has_domain, states_differing, until};
use crate::{ProposeError, RaftGroup};

fn term(group: &RaftGroup) -> u64 {
    group.leader().get().term
}

/// Waits until every running member follows the leader and may stand for election.
async fn settle(cluster: &Cluster, name: &str) {
    cluster.propose(domain(name)).await;
    cluster.wait_for_domain(name).await;
    until("the rollback checks", || cluster.running().all(|group| !group.is_checking_rollback()).then_some(())).await;
}

/// Makes `follower` reject the traffic of the first member, the leader, and waits until it believes the leader dead.
async fn reject_leader(cluster: &Cluster, follower: usize) {
    // The injected fault ends the replication stream at its next append. After a pause of the host, the leader appends
    // nothing until a quorum has answered again.
    let leader = cluster.0[0].group().clone();
    until("the leader's quorum", || leader.leader_term()).await;
    cluster.0[follower].fault_injector.reject(MdmId(1));
    let name = format!("rejected-by-{follower}");
    tokio::spawn(async move {
        while let Err(ProposeError::NotLeader { .. }) = leader.propose(domain(&name)).await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    let has_evidence = || cluster.0[follower].group().leader().get().leader.is_none_or(|leader| leader.id != MdmId(1));
    until("evidence of the leader's death", || has_evidence().then_some(())).await;
}

async fn each_killed_leader_is_replaced_in_one_term(members: u64) {
    let mut cluster = Cluster::with_stable_leader_of(members, 10_000).await;
    for round in 0..4 {
        settle(&cluster, &format!("before-{round}")).await;
        let leader = cluster.leader().await;
        let before = term(cluster.0[leader].group());
        cluster.0[leader].kill().await;
        let died = Instant::now();
        cluster.propose(domain(&format!("after-{round}"))).await;
        println!("writes again {} ms after the leader stopped", died.elapsed().as_millis());
        assert_eq!(term(cluster.0[cluster.leader().await].group()), before + 1, "the vote was split");
        cluster.0[leader].start().await;
    }
    settle(&cluster, "last").await;
    assert_eq!(states_differing(&cluster).await, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_replace_a_killed_leader_without_timers() {
    each_killed_leader_is_replaced_in_one_term(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_members_replace_a_killed_leader_without_timers() {
    each_killed_leader_is_replaced_in_one_term(5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_follower_and_a_learner_do_not_prevent_the_election() {
    let mut cluster = Cluster::with_stable_leader_of(5, 10_000).await;
    let learner = Member::with_long_election_timeout(6, 10_000).await;
    cluster.0[0].group().add_learner(MdmId(6), learner.node(), None).await.unwrap();
    cluster.0.push(learner);
    cluster.0[1].kill().await;
    settle(&cluster, "before").await;
    cluster.0[0].kill().await;
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_follower_with_the_longer_log_is_elected() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    settle(&cluster, "before").await;
    reject_leader(&cluster, 1).await;
    cluster.propose(domain("missed")).await;
    assert!(!has_domain(cluster.0[1].group(), "missed"));
    cluster.0[0].kill().await;
    assert_eq!(cluster.leader().await, 2, "with equal logs the lower id would stand");
    cluster.wait_for_domain("missed").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_restarts_before_it_is_probed_is_replaced() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    settle(&cluster, "before").await;
    // The partition hides the closed port from the followers.
    cluster.0[1..].iter().for_each(|follower| follower.fault_injector.partition());
    cluster.0[0].kill().await;
    cluster.0[0].start().await;
    cluster.0[1..].iter().for_each(|follower| follower.fault_injector.heal());
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_rejecting_link_at_a_time_causes_no_election() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    settle(&cluster, "before").await;
    let before = term(cluster.0[0].group());
    for (round, follower) in [1, 2, 1].into_iter().enumerate() {
        reject_leader(&cluster, follower).await;
        cluster.propose_domains(0..20).await;
        cluster.0[follower].fault_injector.heal();
        settle(&cluster, &format!("healed-{round}")).await;
        until("the follower to name the leader again", || cluster.0[follower].group().leader().get().leader).await;
    }
    assert!(cluster.running().all(|group| term(group) == before));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_leader_that_all_followers_believe_dead_confirms_nothing() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    settle(&cluster, "before").await;
    reject_leader(&cluster, 1).await;
    reject_leader(&cluster, 2).await;
    let successor = until("a successor", || cluster.running().skip(1).find(|group| group.leader().get().is_leader));
    successor.await.propose(domain("after")).await.unwrap();
    let committed_at = Instant::now();

    // openraft's lease of the old leader lasts another minute.
    let old = cluster.0[0].group();
    assert!(!has_domain(old, "after"));
    assert!(!old.is_confirmed_since(committed_at));
    let (read, write) = tokio::join!(old.read(|_| ()), old.propose(domain("lost")));
    assert!(read.is_err() && write.is_err(), "{read:?}, {write:?}");

    cluster.0.iter().for_each(|member| member.fault_injector.heal());
    cluster.wait_for_domain("after").await;
    assert_eq!(states_differing(&cluster).await, 0);
    assert!(!has_domain(cluster.0[0].group(), "lost"));
    cluster.stop().await;
}
