//! Offline change of all MDMs' addresses, in each MDM's files and without a Raft leader.

use std::collections::BTreeMap;

use pflex_proto::ids::MdmId;

use super::harness::{CLUSTER, Cluster, domain, until};
use crate::{MemberRecord, OfflineStore, StoreError};

/// Gives each Raft member of the test cluster a port on another loopback address.
fn renumber(cluster: &mut Cluster) -> BTreeMap<MdmId, MemberRecord> {
    for member in &mut cluster.0 {
        member.address.set_ip([127, 0, 0, 5].into());
    }
    cluster.0.iter().map(|member| (member.identity.node, member.node())).collect()
}

async fn stopped(cluster: &Cluster, index: usize) -> OfflineStore {
    let member = &cluster.0[index];
    // A Raft member killed within the test process may still be closing its databases.
    until("the store to be closed", || match OfflineStore::open(member.dir.path(), CLUSTER, member.identity.node) {
        Err(StoreError::InUse { .. } | StoreError::Mark(_)) => None,
        opened => Some(opened.unwrap()),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_whose_members_all_moved_has_a_leader_again() {
    // Snapshot so often that the membership entry is purged from the log.
    let mut cluster = Cluster::start(3, 20).await;
    cluster.propose_domains(0..60).await;
    cluster.wait_for_domain("d59").await;
    let running = &cluster.0[0];
    assert!(OfflineStore::open(running.dir.path(), CLUSTER, running.identity.node).is_err(), "it runs");

    cluster.stop().await;
    let moved = renumber(&mut cluster);
    for index in 0..3 {
        let mut store = stopped(&cluster, index).await;
        let before = store.members().unwrap();
        assert_ne!(before, moved);
        // The address change ignores a known MDM id with another store uuid, and an unknown id.
        let other_store = MemberRecord { store: Default::default(), ..moved[&MdmId(1)].clone() };
        store.readdress(&BTreeMap::from([(MdmId(1), other_store.clone()), (MdmId(9), other_store)])).unwrap();
        assert_eq!(store.members().unwrap(), before);
        store.readdress(&moved).unwrap();
        drop(store);
        assert_eq!(stopped(&cluster, index).await.members().unwrap(), moved);
    }
    for member in &mut cluster.0 {
        member.start().await;
    }
    cluster.propose(domain("after")).await;
    cluster.wait_for_domain("after").await;
    for group in cluster.running() {
        let status = group.status();
        assert_eq!((status.members, status.voters.len(), status.voters[0].len()), (moved.clone(), 1, 3));
    }
    cluster.stop().await;
}

/// A crash between updating the state and the log leaves a store that opens, and repeating the change completes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_readdress_interrupted_by_a_crash_is_finished_by_the_next() {
    let mut cluster = Cluster::start(1, 10_000).await;
    cluster.propose_domains(0..5).await;
    cluster.stop().await;
    let before = stopped(&cluster, 0).await.members().unwrap();
    let moved = renumber(&mut cluster);
    let mut store = stopped(&cluster, 0).await;
    store.readdress_state_only(&moved).unwrap();
    drop(store);
    let mut store = stopped(&cluster, 0).await;
    assert_eq!(store.members().unwrap(), before, "not done yet");
    store.readdress(&moved).unwrap();
    drop(store);
    cluster.0[0].start().await;
    cluster.propose(domain("after")).await;
    assert_eq!(cluster.0[0].group().status().members, moved);
    cluster.stop().await;
}
