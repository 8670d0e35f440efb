//! From the latencies in heartbeats to the primaries in the cluster map.

use std::time::Duration;

use pflex_common::map::ClusterMap;

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB},
};

/// A verdict takes four windows of ten seconds.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(180);

async fn wait_for_primaries(sds: &FakeSds, wanted: bool) {
    let has_primaries =
        |map: &ClusterMap| map.pgs.values().filter_map(|pg| pg.primary_member()).any(|it| it.sds.get() == sds.id);
    let mut map = sds.map.clone();
    let seen = map.wait_for(|map| map.as_deref().map(has_primaries) == Some(wanted));
    tokio::time::timeout(VERDICT_TIMEOUT, seen).await.expect("the primaries move").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_loses_its_primaries_and_gets_them_back_from_the_next_leader() {
    let cluster = Cluster::start(3).await;
    cluster.set("liveness.silence_ms", 60_000).await;
    cluster.set("slow_disk.recovery_ms", 30_000).await;
    cluster.create_pool("p", 16).await;
    let mut servers = Vec::new();
    for n in 1..=3 {
        let sds = FakeSds::create(&cluster, n).await;
        sds.behavior.send_modify(|it| it.disk_latency_us = Some(500));
        servers.push(sds);
    }
    cluster.create_volume("v", GIB).await.unwrap();
    let slow = &servers[2];
    wait_for_primaries(slow, true).await;

    slow.behavior.send_modify(|it| it.disk_latency_us = Some(50_000));
    wait_for_primaries(slow, false).await;
    cluster.stop_leader().await;
    let reasons = cluster.status().await.reasons;
    assert!(reasons.iter().any(|it| it.why.contains("is slow") && it.why.contains("no primaries")), "{reasons:?}");

    slow.behavior.send_modify(|it| it.disk_latency_us = Some(500));
    wait_for_primaries(slow, true).await;
    cluster.stop().await;
}
