//! The calls of a replication's worker.

use pflex_proto::{
    pb::{
        AddPeerRequest, ConfirmPeerRequest, CreateReplicationRequest, InvitePeerRequest, PeerReplication, PeerSettings,
        PeerWorker, TakePointRequest, VolumeToReplicate, WorkerAssignments, WorkerPoll,
        replications_client::ReplicationsClient,
    },
    rpc,
};

use super::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

/// Names the client `c` as a peer's worker. Nothing connects to its address.
fn peer_settings() -> PeerSettings {
    PeerSettings { workers: vec![PeerWorker { client: "c".into(), address: "127.0.0.1:1".into() }], pool: "p".into() }
}

async fn poll_until(cluster: &Cluster, sdc_id: u32, wanted: impl Fn(&WorkerAssignments) -> bool) -> WorkerAssignments {
    let mut poll = WorkerPoll { sdc_id, ..Default::default() };
    loop {
        let assignments = cluster.client.call(TIMEOUT, rpc::TransferWorkers::poll, &poll).await.unwrap();
        if wanted(&assignments) {
            return assignments;
        }
        poll.digest = assignments.digest;
    }
}

/// Pairs `cluster` with another, which is then stopped. Returns the id of the worker.
async fn pair(cluster: &Cluster) -> u32 {
    let other = Cluster::start(1).await;
    other.create_pool("p", 8).await;
    other.create_sdc("c").await;
    let invited = other.client.write(TIMEOUT, |connection, request| {
        let request = Some(request);
        let settings = Some(peer_settings());
        let message = InvitePeerRequest { request, peer: "a".into(), settings, valid_ms: 0 };
        async move { ReplicationsClient::new(connection).invite_peer(message).await }
    });
    let token = invited.await.unwrap().token;
    let cluster_id = other.id.as_bytes().to_vec();
    other.stop().await;

    let sdc_id = cluster.create_sdc("c").await;
    let added = cluster.client.write(TIMEOUT, |connection, request| {
        let request = Some(request);
        let settings = Some(peer_settings());
        let message = AddPeerRequest { request, peer: "b".into(), settings, token: token.clone() };
        async move { ReplicationsClient::new(connection).add_peer(message).await }
    });
    added.await.unwrap();
    let peer = poll_until(cluster, sdc_id, |it| !it.peers.is_empty()).await.peers.remove(0);
    let confirm = ConfirmPeerRequest {
        sdc_id,
        peer_id: peer.id,
        fingerprint: peer.peer_fingerprint,
        secret: Vec::new(),
        cluster_id,
        addresses: peer.peer_addresses,
    };
    cluster.client.call(TIMEOUT, rpc::ReplicationWorkers::confirm_peer, &confirm).await.unwrap();
    sdc_id
}

#[tokio::test(flavor = "multi_thread")]
async fn a_point_whose_barrier_is_slow_is_not_an_error() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    // These servers never answer a barrier's orders.
    let _servers = (FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await);
    cluster.create_volume("v", GIB).await.unwrap();
    let sdc_id = pair(&cluster).await;
    let created = cluster.client.write(TIMEOUT, |connection, request| {
        let message = CreateReplicationRequest {
            request: Some(request),
            name: "r".into(),
            volumes: vec![VolumeToReplicate { volume: "v".into(), ..Default::default() }],
            rpo_ms: 15_000,
            ..Default::default()
        };
        async move { ReplicationsClient::new(connection).create(message).await }
    });
    created.await.unwrap();
    let side = poll_until(&cluster, sdc_id, |it| !it.replications.is_empty()).await.replications.remove(0);

    let replication = Some(PeerReplication { sdc_id, peer_id: side.peer_id, uuid: side.uuid });
    let take = TakePointRequest { replication, point_id: 7, peer_point_ids: Vec::new() };
    for call in ["opens the barrier", "finds it open"] {
        let side = cluster.client.call(TIMEOUT, rpc::ReplicationWorkers::take_point, &take).await.expect(call);
        assert_eq!(side.points, []);
    }
    cluster.stop().await;
}
