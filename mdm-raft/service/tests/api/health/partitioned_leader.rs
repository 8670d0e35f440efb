//! A leader that is partitioned from the other MDMs, while servers and clients can still reach it.

use std::time::{Duration, Instant};

use pflex_common::{
    mdm::Connection,
    net::{Endpoint, TlsContext},
};
use pflex_mdm_raft::FaultInjector;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        Beat, ComponentKind, CreateDomainRequest, HealthReport, ListRequest, RequestId, admin_client::AdminClient,
        liveness_client::LivenessClient,
    },
};
use tonic::Status;

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB},
};

/// Well past a new leader's grace period, so that a wrong failure verdict would have been made by then.
const PAST_GRACE_PERIOD: Duration = Duration::from_secs(4);

async fn three_servers() -> (Cluster, [FakeSds; 3]) {
    let cluster = Cluster::start(3).await;
    cluster.postpone_balancing().await;
    cluster.create_pool("p", 8).await;
    let sds =
        [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await, FakeSds::create(&cluster, 3).await];
    cluster.create_volume("v", GIB).await.unwrap();
    (cluster, sds)
}

fn member(cluster: &Cluster, at: usize) -> (Endpoint, FaultInjector) {
    let members = cluster.members.lock().unwrap();
    (members[at].api(), members[at].fault_injector.clone())
}

/// Asserts that the server keeps receiving the cluster clock in the leader's heartbeat replies for `time`.
async fn expect_stamps_for(sds: &FakeSds, time: Duration) {
    let deadline = Instant::now() + time;
    let mut stamp = sds.stamp.clone();
    while Instant::now() < deadline {
        tokio::time::timeout(Duration::from_secs(20), stamp.changed()).await.expect("heartbeats are answered").unwrap();
    }
}

async fn send_heartbeat(connection: Connection) -> Result<(), Status> {
    let heartbeats = tokio_stream::once(Beat::default());
    let mut replies = LivenessClient::new(connection).beats(heartbeats).await?.into_inner();
    replies.message().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_leave_a_deposed_leader_before_the_new_one_declares_them_down() {
    let (cluster, servers) = three_servers().await;
    let old = usize::try_from(cluster.status().await.leader).unwrap() - 1;
    let (api, fault_injector) = member(&cluster, old);
    let mut stamp = servers[0].stamp.clone();
    let term = stamp.wait_for(|stamp| stamp.1 > 0).await.unwrap().1;
    let epochs = |map: &pflex_common::map::ClusterMap| map.pgs.values().map(|pg| pg.epoch).max();
    let before = epochs(&*servers[0].wait_for_map(|map| map.volumes.len() == 1).await);

    fault_injector.partition();
    for sds in &servers {
        let mut stamp = sds.stamp.clone();
        let moved = tokio::time::timeout(Duration::from_secs(20), stamp.wait_for(|stamp| stamp.1 > term)).await;
        moved.expect("another leader stamps").unwrap();
    }
    expect_stamps_for(&servers[0], PAST_GRACE_PERIOD).await;
    cluster.create_domain("later").await.unwrap();
    for sds in &servers {
        let map = sds.wait_for_map(|map| map.revision.get() > 0 && map.sds.len() == 3).await;
        assert!(map.sds.values().all(|sds| sds.alive));
        assert_eq!(epochs(&map), before, "no PG was reconfigured");
    }

    // The old leader has not seen a newer term, but must refuse all leader-only requests at once.
    let client = pflex_common::mdm::MdmClient::new("test", vec![api], &TlsContext::plaintext());
    client.set_cluster(cluster.id);
    let connection = || client.leader_guess().1;
    let reason =
        |answer: Result<(), Status>| grpc_error_status::reason(&answer.expect_err("it is no longer the leader"));
    let report = HealthReport { kind: ComponentKind::Sds.into(), id: servers[0].id, ..Default::default() };
    let create = CreateDomainRequest {
        request: Some(RequestId { client_id: 1, sequence: 1, low_water: 1 }),
        name: "lost".into(),
        ..Default::default()
    };
    let asked_at = Instant::now();
    assert_eq!(reason(send_heartbeat(connection()).await), Some(Reason::NotLeader));
    let reported = LivenessClient::new(connection()).report(report).await;
    assert_eq!(reason(reported.map(drop)), Some(Reason::NotLeader));
    let created = AdminClient::new(connection()).create_domain(create).await;
    assert_eq!(reason(created.map(drop)), Some(Reason::NotLeader));
    let listed = AdminClient::new(connection()).list_domains(ListRequest::default()).await;
    assert_eq!(reason(listed.map(drop)), Some(Reason::NotLeader));
    assert!(asked_at.elapsed() < Duration::from_secs(2), "it waited for a quorum: {:?}", asked_at.elapsed());
    fault_injector.heal();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_regains_its_quorum_declares_no_server_down() {
    let (cluster, servers) = three_servers().await;
    let leader = usize::try_from(cluster.status().await.leader).unwrap() - 1;
    let others = [1, 2].map(|n| member(&cluster, (leader + n) % 3).1);
    let mut stamp = servers[0].stamp.clone();
    stamp.wait_for(|stamp| stamp.0 > 0).await.unwrap();
    // With both followers partitioned, the leader has no quorum and no other can be elected.
    others.iter().for_each(FaultInjector::partition);
    let longer_than_a_heartbeat = Duration::from_millis(1_500);
    while tokio::time::timeout(longer_than_a_heartbeat, stamp.changed()).await.is_ok() {}
    tokio::time::sleep(PAST_GRACE_PERIOD).await;
    others.iter().for_each(FaultInjector::heal);
    expect_stamps_for(&servers[0], Duration::from_secs(1)).await;
    cluster.create_domain("later").await.unwrap();
    let map = servers[0].wait_for_map(|map| map.sds.len() == 3).await;
    assert!(map.sds.values().all(|sds| sds.alive), "servers were refused, not silent");
    cluster.stop().await;
}
