//! The controller plugin. Cases that do not disturb each other share a cluster.

pub(crate) mod driver;
mod fencing;
mod full_pool;
mod interruptions;
mod lists;
mod publishing;
mod restores;
mod snapshots;
mod volumes;

use pflex_csi::pb::*;
use tonic::Code;

use self::driver::{Driver, GIB, call, refused, request};
use crate::kit::Cluster;

#[tokio::test]
async fn every_call_does_what_the_specification_says() {
    let cluster = Cluster::start();
    cluster.expect(0, "sdc add sdc2");
    cluster.expect(0, "pool create other --domain default --pgs 4");
    let driver = credentials_are_awaited_and_replaced_without_a_restart(&cluster).await;

    volumes::creation_is_idempotent_and_refuses_conflicts(&cluster, &driver).await;
    volumes::bad_requests_are_refused_and_create_nothing(&cluster, &driver).await;
    volumes::encryption_needs_the_right_key(&cluster, &driver).await;
    volumes::a_volume_grows_and_never_shrinks(&cluster, &driver).await;
    volumes::capabilities_are_confirmed_only_if_they_fit(&driver).await;
    volumes::only_volumes_of_this_cluster_are_deleted(&cluster, &driver).await;
    publishing::a_single_node_volume_is_published_to_one_node(&cluster, &driver).await;
    publishing::limits_apply_to_present_and_future_mappings(&cluster, &driver).await;
    snapshots::snapshots_and_clones_keep_the_data_and_outlive_their_source(&cluster, &driver).await;
    snapshots::a_group_is_taken_and_deleted_as_a_whole(&cluster, &driver).await;
    lists::pages_survive_deletions(&driver).await;
    lists::capacity_follows_the_pool(&driver).await;
    interruptions::unfinished_volumes_are_completed(&cluster, &driver).await;
}

/// Returns a driver whose API key has the role `operator`, as in the chart.
async fn credentials_are_awaited_and_replaced_without_a_restart(cluster: &Cluster) -> Driver {
    let secret = tempfile::tempdir().unwrap();
    let without_ca = Driver::start_with(cluster, 1, None, Some(secret.path().to_owned()));
    refused(without_ca.create(request("first", GIB)).await, Code::Unavailable, "ca-cert.pem");

    let key_file = cluster.dir().join("api-key");
    let driver = Driver::start_with(cluster, 1, Some(key_file.clone()), None);
    let announced = call!(driver.controller_get_capabilities(ControllerGetCapabilitiesRequest {})).unwrap();
    assert_eq!(announced.capabilities.len(), 15);
    refused(driver.create(request("first", GIB)).await, Code::Unavailable, "no usable credentials");
    let issue = |role: &str| {
        std::fs::write(&key_file, cluster.expect(0, &format!("key create {role} --role {role} -o name"))).unwrap();
    };
    issue("monitor");
    refused(driver.create(request("first", GIB)).await, Code::PermissionDenied, "operator role");
    cluster.expect(0, "key delete monitor --yes");
    refused(driver.create(request("first", GIB)).await, Code::Unavailable, "API key");
    issue("operator");
    driver.create(request("first", GIB)).await.unwrap();
    driver
}
