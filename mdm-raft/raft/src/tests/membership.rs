//! Raft membership: online changes, and recreated or foreign MDM stores that must be refused.

use std::{collections::BTreeSet, time::Duration};

use pflex_common::net::TlsContext;
use pflex_mdm_core::command::{Body, Command, proto};
use pflex_proto::ids::{MdmId, StoreUuid};
use uuid::Uuid;

use super::harness::{Cluster, Member, domain, has_domain, no_failure, until};
use crate::{
    GroupConfig, OpenError, RaftGroup, Role, StoreError, StoreIdentity,
    pb::{self, raft_peer_client::RaftPeerClient},
    store_identity,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_joins_and_another_leaves() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    cluster.propose(domain("before")).await;
    let newcomer = Member::with_long_election_timeout(4, 10_000).await;
    let leader = cluster.leader().await;
    let leaving = (leader + 1) % 3;
    let group = cluster.0[leader].group().clone();
    group.add_learner(MdmId(4), newcomer.node(), Some(Duration::from_secs(20))).await.unwrap();
    cluster.0.push(newcomer);

    let leaving_id = cluster.0[leaving].identity.node;
    let voters: BTreeSet<_> = (1..=4).map(MdmId).filter(|id| *id != leaving_id).collect();
    group.change_voters(voters.clone()).await.unwrap();
    cluster.0[leaving].kill().await;
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    assert_eq!(group.status().voters, [voters]);
    assert!(has_domain(cluster.0[3].group(), "before"));
    cluster.stop().await;
}

/// The leader dies between the two entries of a voter change, leaving the Raft group in joint consensus. No client
/// retries the command, so the next leader must finish the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_its_leader_left_half_done_is_finished_by_the_next() {
    let (mut cluster, leader, leaving, goal, change) = loop {
        let mut cluster = Cluster::start(3, 10_000).await;
        cluster.0.push(Member::new(4, 10_000).await);
        let leader = cluster.leader().await;
        let leaving = cluster.0[(leader + 1) % 3].identity.node;
        let goal: BTreeSet<_> = (1..=4).map(MdmId).filter(|id| *id != leaving).collect();
        let group = cluster.0[leader].group().clone();
        let fault_injector = cluster.0[leader].fault_injector.clone();
        if group.add_learner(MdmId(4), cluster.0[3].node(), Some(Duration::from_secs(20))).await.is_ok() {
            fault_injector.partition_in_joint_consensus();
            let voters = goal.clone();
            let change = tokio::spawn(async move { group.change_voters(voters).await });
            until("the first step", || (fault_injector.is_partitioned() || change.is_finished()).then_some(())).await;
            if fault_injector.is_partitioned() {
                break (cluster, leader, leaving, goal, change);
            }
        }
        println!("an election came before the first step; starting over");
        cluster.stop().await;
    };
    let old: BTreeSet<_> = (1..=3).map(MdmId).collect();
    let both = [old, goal.clone()];
    let half = || (0..4).any(|other| other != leader && cluster.0[other].group().status().voters == both);
    until("another member to know the first step", || half().then_some(())).await;
    cluster.0[leader].kill().await;
    assert!(change.await.unwrap().is_err(), "it was never told that the change was made");

    let finished = |cluster: &Cluster| {
        let running = cluster.running().filter(|group| group.identity().node != leaving);
        running.filter(|group| group.status().voters == [goal.clone()]).count()
    };
    until("the second step", || (finished(&cluster) == 2).then_some(())).await;
    cluster.propose(domain("after")).await;

    // Only the old leader's log has its own second entry. It must adopt the new leader's instead.
    cluster.0[leader].fault_injector.disarm();
    cluster.0[leader].fault_injector.heal();
    cluster.0[leader].start().await;
    until("the old leader to know it too", || (finished(&cluster) == 3).then_some(())).await;
    until("the old leader to have the rest", || has_domain(cluster.0[leader].group(), "after").then_some(())).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recreated_store_under_an_old_id_gets_no_vote() {
    let mut cluster = Cluster::start(3, 10_000).await;
    cluster.propose(domain("before")).await;
    cluster.wait_for_domain("before").await;
    let leader = cluster.leader().await;
    let lost = (leader + 1) % 3;
    let dead = (leader + 2) % 3;
    cluster.0[lost].kill().await;
    cluster.0[dead].kill().await;

    // Simulate an MDM data directory that is lost and recreated under the same member id.
    let member = &mut cluster.0[lost];
    member.dir = tempfile::tempdir().unwrap();
    member.identity.store = StoreUuid(Uuid::from_u128(777));
    RaftGroup::create_store(member.dir.path(), member.identity).unwrap();
    member.start().await;

    // An MDM whose store was lost and recreated must not count toward the old leader's quorum.
    let group = cluster.0[leader].group();
    assert!(group.propose(domain("never")).await.is_err());
    let recreated = cluster.0[lost].group().status();
    assert_eq!((recreated.last_log, recreated.role), (None, Role::Learner));

    // The third member returns, and the Raft group continues without the recreated store.
    cluster.0[dead].start().await;
    cluster.propose(domain("after")).await;
    let others = || has_domain(cluster.0[dead].group(), "after").then_some(());
    until("the third to have it", others).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_directory_is_opened_by_its_owner_only() {
    let mut member = Member::new(1, 10_000).await;
    member.kill().await;
    let mut config = GroupConfig::new(super::harness::CLUSTER, MdmId(2), member.address, &TlsContext::plaintext());
    config.fatal = no_failure();
    let error = RaftGroup::open(member.dir.path(), config.clone()).await.err().unwrap();
    assert!(matches!(error, OpenError::Store(StoreError::OtherNode { .. })), "{error}");
    let empty = tempfile::tempdir().unwrap();
    let error = RaftGroup::open(empty.path(), config).await.err().unwrap();
    assert!(matches!(error, OpenError::Store(StoreError::Missing { .. })), "{error}");
    let error = RaftGroup::create_store(member.dir.path(), member.identity).err().unwrap();
    assert!(matches!(error, StoreError::Exists { .. }), "{error}");
}

#[tokio::test]
async fn an_interrupted_store_creation_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let first = super::harness::identity(1);
    RaftGroup::create_store(dir.path(), first).unwrap();
    // Simulate a crash before the last step of creating an MDM's store.
    store_identity::write(dir.path(), first, store_identity::Phase::Creating).unwrap();
    let config = || {
        let mut config =
            GroupConfig::new(super::harness::CLUSTER, MdmId(1), ([127, 0, 0, 1], 0).into(), &TlsContext::plaintext());
        config.fatal = no_failure();
        config
    };
    let error = RaftGroup::open(dir.path(), config()).await.err().unwrap();
    assert!(matches!(error, OpenError::Store(StoreError::Missing { .. })), "{error}");
    let second = StoreIdentity { store: StoreUuid(Uuid::from_u128(5)), ..first };
    RaftGroup::create_store(dir.path(), second).unwrap();
    let group = RaftGroup::open(dir.path(), config()).await.unwrap();
    assert_eq!(group.identity(), second);
    group.stop().await;
}

#[tokio::test]
async fn a_port_in_use_is_reported() {
    let member = Member::new(1, 10_000).await;
    let other = tempfile::tempdir().unwrap();
    RaftGroup::create_store(other.path(), super::harness::identity(2)).unwrap();
    let config = GroupConfig::new(super::harness::CLUSTER, MdmId(2), member.address, &TlsContext::plaintext());
    let error = RaftGroup::open(other.path(), config).await.err().unwrap();
    assert!(matches!(error, OpenError::Listen { address, .. } if address == member.address), "{error}");
    member.group().stop().await;
}

/// The removed member still has its certificate and store, and claims leadership in a higher term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_cannot_take_over_a_group_with_a_leader() {
    let mut cluster = Cluster::with_stable_leader(10_000).await;
    let leader = cluster.leader().await;
    let removed_index = (leader + 1) % 3;
    let follower = (leader + 2) % 3;
    cluster.0[removed_index].kill().await;
    let removed = cluster.0[removed_index].identity;
    let left: BTreeSet<_> = (1..=3).map(MdmId).filter(|id| *id != removed.node).collect();
    cluster.0[leader].group().change_voters(left).await.unwrap();
    let authority =
        proto::MakeAuthority { certificate: "PEM".into(), key: vec![6; 32], generation: 1, between: String::new() };
    cluster.propose(Command::internal(0, Body::MakeAuthority(authority))).await;
    let record = proto::RecordMdms { removed: vec![removed.node.get()], what: "removed".into(), ..Default::default() };
    cluster.propose(Command::internal(0, Body::RecordMdms(record))).await;
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    for member in [&cluster.0[leader], &cluster.0[follower]] {
        let ends = pb::Ends {
            cluster: removed.cluster.as_bytes().to_vec(),
            from: removed.node.get(),
            from_store: removed.store.as_bytes().to_vec(),
            to: member.identity.node.get(),
            to_store: member.identity.store.as_bytes().to_vec(),
        };
        let vote = pb::VoteValue { term: 1_000, node: removed.node.get(), committed: true };
        let append = pb::AppendRequest { ends: Some(ends), vote: Some(vote), ..Default::default() };
        let address = tonic::transport::Endpoint::from_shared(format!("http://{}", member.address)).unwrap();
        let refused = RaftPeerClient::new(address.connect_lazy()).append(append).await.unwrap_err();
        assert!(refused.message().contains("was removed"), "{refused}");
        assert!(member.group().status().term < 1_000);
    }
    cluster.stop().await;
}
