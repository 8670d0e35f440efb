//! Rebuild jobs as the API shows them, started automatically when servers go down.

use pflex_common::mdm::MdmError;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{ListRebuildsRequest, ListSnapshotsRequest, RebuildRow, work_client::WorkClient},
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

async fn rebuilds(cluster: &Cluster, pool: &str) -> Result<Vec<RebuildRow>, MdmError> {
    let message = ListRebuildsRequest { pool: pool.to_owned(), ..Default::default() };
    let query = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { WorkClient::new(connection).list_rebuilds(message).await }
    });
    query.await.map(|reply| reply.rebuilds)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_starts_when_a_server_goes_down_and_reports_what_it_waits_for() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    assert!(rebuilds(&cluster, "").await.unwrap().is_empty());
    assert_eq!(rebuilds(&cluster, "q").await.unwrap_err().reason(), Some(Reason::NotFound));

    two.kill();
    one.wait_for_map(|map| !map.pgs.is_empty() && map.pgs.values().all(|pg| pg.in_sync.len() == 1)).await;
    let [lost] = rebuilds(&cluster, "p").await.unwrap().try_into().unwrap();
    assert_eq!((lost.state.as_str(), lost.groups_left, lost.copies_left), ("waiting", 8, 8));
    assert_eq!(lost.waits_for, ["server s2 is down; no other fault domain has a device in service for 8 replicas"]);
    assert!(lost.why.starts_with("sds s2: ") && lost.opened_revision > 0 && lost.finished_revision == 0, "{lost:?}");
    assert_eq!((lost.bytes_left, lost.eta_ms), (None, None));
    let status = cluster.status().await;
    assert_eq!((status.rebuilds_waiting, status.rebuilds_running, status.rebuild_groups_left), (1, 0, 8));

    // The server returns without the writes that it missed, and the primary reports the resync progress.
    let two = FakeSds::start(&cluster, 2, 2).await;
    two.wait_for_map(|map| map.devices.values().all(|device| device.alive)).await;
    one.behavior.send_modify(|behavior| behavior.resync = (64 << 20, 1 << 20));
    let mut row = rebuilds(&cluster, "p").await.unwrap().remove(0);
    while row.bytes_left != Some(64 << 20) {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        row = rebuilds(&cluster, "p").await.unwrap().remove(0);
    }
    assert_eq!((row.id, row.state.as_str(), row.waits_for.len()), (lost.id, "running", 0));

    // A new leader knows the rebuild at once, and its rate after one heartbeat.
    cluster.stop_leader().await;
    let after = rebuilds(&cluster, "p").await.unwrap().remove(0);
    assert_eq!((after.id, after.groups_left, after.opened_at_ms), (lost.id, 8, lost.opened_at_ms));

    let snapshots = cluster.client.read(TIMEOUT, |connection| async move {
        WorkClient::new(connection).list_snapshots(ListSnapshotsRequest { volume: "v".into(), stale: false }).await
    });
    assert!(snapshots.await.unwrap().snapshots.is_empty(), "the volume has no snapshots");
    cluster.stop().await;
}
