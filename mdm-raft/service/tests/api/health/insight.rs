//! Events, `pflex why`, limits and settings, and how the mass-failure guard appears in them.

use pflex_mdm::daemon::Limits;
use pflex_proto::grpc_error_status::Reason;
use pflex_proto::pb::{
    ChangeSettingsRequest, Event, LimitsRequest, ListEventsRequest, SettingChange, SettingsReply, WhyReply, WhyRequest,
    insight_client::InsightClient,
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

async fn events(cluster: &Cluster, object: &str, least_severity: &str) -> Vec<Event> {
    let message = ListEventsRequest {
        object: object.to_owned(),
        least_severity: least_severity.to_owned(),
        ..ListEventsRequest::default()
    };
    let query = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { InsightClient::new(connection).events(message).await }
    });
    query.await.unwrap().events
}

async fn why(cluster: &Cluster, object: &str) -> Result<WhyReply, pflex_common::mdm::MdmError> {
    let message = WhyRequest { object: object.to_owned(), ..WhyRequest::default() };
    let query = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { InsightClient::new(connection).why(message).await }
    });
    query.await
}

async fn set(cluster: &Cluster, key: &str, value: u64) -> Result<SettingsReply, pflex_common::mdm::MdmError> {
    let change = SettingChange { key: key.to_owned(), value, to_default: false };
    let changed = cluster.client.write(TIMEOUT, |connection, request| {
        let message = ChangeSettingsRequest { request: Some(request), changes: vec![change.clone()] };
        async move { InsightClient::new(connection).change_settings(message).await }
    });
    changed.await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_explanations_limits_and_settings_can_be_queried() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _one = FakeSds::create(&cluster, 1).await;
    let _two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();

    let [created] = events(&cluster, "volume v", "").await.try_into().unwrap();
    assert_eq!((created.kind.as_str(), created.who.as_str()), ("volume.create", "test"));
    assert!(created.revision > 0 && created.at_ms > 0);
    assert_eq!(events(&cluster, "v", "").await, std::slice::from_ref(&created));
    assert!(events(&cluster, "volume v", "critical").await.is_empty());

    let [explained] = why(&cluster, "volume v").await.unwrap().explanations.try_into().unwrap();
    assert_eq!(explained.state, "ok");
    assert!(explained.causes.iter().any(|cause| cause.revision == created.revision && cause.who == "test"));
    assert_eq!(why(&cluster, "volume nobody").await.unwrap_err().reason(), Some(Reason::NotFound));
    assert_eq!(why(&cluster, &"x".repeat(10_000)).await.unwrap_err().reason(), Some(Reason::Invalid));

    let limits = cluster.client.read(TIMEOUT, |connection| async move {
        InsightClient::new(connection).limits(LimitsRequest { stale: false }).await
    });
    let limits = limits.await.unwrap().limits;
    let of = |name: &str| limits.iter().find(|limit| limit.name == name).unwrap();
    assert_eq!((of("volumes").used, of("sds").used), (1, 2));
    assert!(limits.iter().all(|limit| limit.used <= limit.limit));
    assert_eq!(of("bytes of a pool's volumes").object, "pool p");

    let settings = set(&cluster, "liveness.silence_ms", 4_000).await.unwrap().settings;
    assert!(settings.iter().any(|row| row.key == "liveness.silence_ms" && row.value == 4_000));
    assert_eq!(set(&cluster, "liveness.silence_ms", 0).await.unwrap_err().reason(), Some(Reason::Invalid));
    assert_eq!(events(&cluster, "settings", "").await.len(), 1, "the refused one did not happen");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_never_registered_is_listed_and_explained_as_down() {
    let cluster = Cluster::start_first(2, 3, Limits::default()).await;
    let rows = cluster.status().await.components;
    assert!(rows.iter().any(|row| row.name == "mdm3" && row.status == "DOWN"), "{rows:#?}");
    for object in ["mdm3", "mdm mdm3", "mdm 3"] {
        let [explained] = why(&cluster, object).await.unwrap().explanations.try_into().unwrap();
        assert_eq!((explained.object.as_str(), explained.state.as_str()), ("mdm mdm3", "DOWN"));
    }
    assert_eq!(why(&cluster, "mdm4").await.unwrap_err().reason(), Some(Reason::NotFound));
    cluster.stop().await;
}

/// The mass-failure guard (safety rule S23): a leader that gets heartbeats from only one of three servers may itself be
/// partitioned. Another leader confirms the failure and then acts.
#[tokio::test(flavor = "multi_thread")]
async fn a_mass_failure_is_acted_on_only_after_another_leader_confirms_it() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let sds =
        [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await, FakeSds::create(&cluster, 3).await];
    let [one, two, three] = &sds;
    three.wait_for_map(|map| map.sds.len() == 3 && map.sds.values().all(|sds| sds.alive)).await;
    let before = cluster.status().await;
    for sds in [one, two] {
        sds.behavior.send_modify(|behavior| behavior.silent = true);
    }
    three.wait_for_map(|map| map.sds.values().filter(|sds| !sds.alive).count() == 2).await;
    let after = cluster.status().await;
    assert!(after.term > before.term && after.leader != before.leader, "MDM {} is still the leader", before.leader);
    let warnings = events(&cluster, "", "warning").await;
    let first = warnings.first().map(|event| (event.kind.as_str(), event.object.clone()));
    assert_eq!(first, Some(("eviction.hold", format!("mdm {}", before.leader))), "{warnings:#?}");

    for sds in [one, two] {
        sds.behavior.send_modify(|behavior| behavior.silent = false);
    }
    three.wait_for_map(|map| map.sds.values().all(|sds| sds.alive)).await;

    // A second mass failure right after the first also trips the mass-failure guard, which delays declaring the servers
    // down.
    let before = cluster.status().await;
    for sds in [one, two] {
        sds.behavior.send_modify(|behavior| behavior.silent = true);
    }
    three.wait_for_map(|map| map.sds.values().filter(|sds| !sds.alive).count() == 2).await;
    let after = cluster.status().await;
    assert!(after.term > before.term && after.leader != before.leader, "MDM {} is still the leader", before.leader);
    cluster.stop().await;
}

/// With no MDM to transfer leadership to, the leader declares the timed-out servers down itself after a delay.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_mdm_acts_on_a_mass_failure_after_a_delay() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let sds = [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await];
    sds[1].wait_for_map(|map| map.sds.len() == 2 && map.sds.values().all(|sds| sds.alive)).await;
    sds.iter().for_each(|sds| sds.behavior.send_modify(|behavior| behavior.silent = true));
    sds[1].wait_for_map(|map| map.sds.values().all(|sds| !sds.alive)).await;
    assert!(events(&cluster, "", "warning").await.iter().any(|event| event.kind == "eviction.hold"));
    cluster.stop().await;
}
