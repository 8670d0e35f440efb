//! The MDMs' metrics: only the leader exports those of the cluster.

use std::time::Duration;

use pflex_common::telemetry::metrics::{Data, REGISTRY};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB},
};

/// Sums a metric over all MDMs in the test process, as a dashboard would.
fn value(name: &str, labels: &[&str]) -> Option<f64> {
    REGISTRY.snapshot().value(name, labels).map(Data::total)
}

async fn until(name: &str, labels: &[&str], wanted: f64) {
    let waited = async {
        while value(name, labels) != Some(wanted) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let seen = tokio::time::timeout(Duration::from_secs(20), waited).await;
    assert!(seen.is_ok(), "{name} {labels:?} is {:?} and not {wanted}", value(name, labels));
}

/// Other tests' clusters may share this process, so exact values are asserted only for this test's own pool.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_exports_cluster_metrics() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("measured", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let _two = FakeSds::create(&cluster, 2).await;
    one.wait_for_map(|map| map.pgs.len() == 8).await;
    cluster.create_volume("v", GIB).await.unwrap();

    until("pflex.pool.group.count", &["measured", "active"], 8.0).await;
    until("pflex.pool.provisioned", &["measured"], GIB as f64).await;
    assert_eq!(value("pflex.pool.group.count", &["measured", "unassigned"]), Some(0.0));
    assert!(value("pflex.pool.limit", &["measured"]) > Some(0.0));
    let at_least = |name: &str, labels: &[&str], least: f64| {
        let seen = value(name, labels);
        assert!(seen >= Some(least), "{name} {labels:?} is {seen:?}");
    };
    at_least("pflex.mdm.raft.leading", &[], 1.0);
    at_least("pflex.mdm.raft.term", &[], 1.0);
    at_least("pflex.mdm.raft.log.applied", &[], 1.0);
    at_least("pflex.mdm.raft.log.synced", &[], 1.0);
    at_least("pflex.cluster.component.count", &["sds", "active"], 2.0);
    at_least("pflex.cluster.device.count", &["in_service"], 2.0);
    at_least("pflex.cluster.volume.count", &[], 1.0);
    at_least("pflex.cluster.job.count", &["running"], 0.0);

    cluster.stop_leader().await;
    until("pflex.pool.provisioned", &["measured"], GIB as f64).await;
    // The new leader reports the old one as unreachable, so the cluster is degraded.
    until("pflex.cluster.health", &[], 1.0).await;
    // Leader changes summed over MDMs: the new leader has seen two, and the other MDM at least the first.
    at_least("pflex.mdm.raft.leader.changes", &[], 3.0);
    cluster.stop().await;
    assert_eq!(value("pflex.pool.provisioned", &["measured"]), None, "a stopped MDM exports nothing");
}
