//! Neither the calls about one object nor the leader's periodic jobs scan the rows of the other objects.

use pflex_common::scan_probe;
use pflex_proto::pb::{
    self, EntityKind, ListRequest, admin_client::AdminClient, insight_client::InsightClient,
    properties_client::PropertiesClient, snapshots_client::SnapshotsClient,
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

const VOLUMES: usize = 70;
/// A scan of all volumes, mappings, labels or events reaches this, although the probe counts in steps.
const SCAN: usize = 32;

/// The runtime has one thread, so the probe sees the MDM's handlers and jobs. Commands are applied on Raft's threads.
#[tokio::test]
async fn calls_about_one_object_do_not_scan_the_others() {
    let cluster = Cluster::start(1).await;
    macro_rules! read {
        ($client:ident . $method:ident ($request:expr)) => {{
            let call = |connection| async move { $client::new(connection).$method($request).await };
            let reply = cluster.client.read(TIMEOUT, call).await.unwrap();
            assert!(scan_probe::take_longest() < SCAN, "{}, or a periodic job before it, scans", stringify!($method));
            reply
        }};
    }
    macro_rules! write {
        ($client:ident . $method:ident ($message:expr)) => {{
            let call = |connection, request| {
                let mut message = $message;
                message.request = Some(request);
                async move { $client::new(connection).$method(message).await }
            };
            cluster.client.write(TIMEOUT, call).await.unwrap();
        }};
    }
    cluster.create_pool("p", 8).await;
    let servers = [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await];
    servers[0].wait_for_map(|map| map.pgs.len() == 8).await;
    cluster.create_sdc("busy").await;
    cluster.create_sdc("c").await;
    for name in (0..VOLUMES).map(|n| format!("v{n}")) {
        cluster.create_volume(&name, 1 << 20).await.unwrap();
        cluster.map_volume(&name, "busy").await;
        let kind = EntityKind::Volume.into();
        let labels = [("team".to_owned(), name.clone())].into();
        let label = pb::SetLabelsRequest { request: None, kind, name, labels };
        write!(PropertiesClient.set_labels(label.clone()));
    }
    cluster.map_volume("v1", "c").await;
    for (schedule, volume) in [("s", "v1"), ("s", "v2"), ("other", "v3")] {
        let set = pb::SetScheduleRequest { every_minutes: 10_000, keep: vec![1], ..Default::default() };
        write!(SnapshotsClient.set_schedule(pb::SetScheduleRequest { schedule: schedule.into(), ..set.clone() }));
        let assign = pb::AssignScheduleRequest { request: None, volume: volume.into(), schedule: schedule.into() };
        write!(SnapshotsClient.assign_schedule(assign.clone()));
    }

    let named = |name: &str| ListRequest { stale: false, name: name.into(), brief: false };
    assert_eq!(read!(AdminClient.list_volumes(named("v1"))).volumes.len(), 1);
    assert_eq!(read!(AdminClient.list_sdcs(named("busy"))).sdcs[0].volumes as usize, VOLUMES);
    assert_eq!(read!(SnapshotsClient.list_schedules(named("s"))).schedules[0].volumes.len(), 2);
    let schedules = read!(SnapshotsClient.list_schedules_of_tree(named("v1"))).schedules;
    assert_eq!(Vec::from_iter(schedules.iter().map(|it| (it.name.as_str(), it.volumes.len()))), [("s", 1)]);
    read!(SnapshotsClient.list(pb::SnapshotsRequest { volume: "v1".into(), ..Default::default() }));
    // This assesses the cluster's health too.
    read!(InsightClient.why(pb::WhyRequest { stale: false, object: "volume v0".into() }));
    let events =
        read!(InsightClient.events(pb::ListEventsRequest { object: "volume v0".into(), ..Default::default() }));
    assert_eq!(events.events[0].kind, "volume.create");

    let select = |kind: EntityKind, name: &str, limit| pb::SelectVolumesRequest {
        stale: false,
        kind: kind.into(),
        name: name.into(),
        limit,
    };
    let summary = |reply: pb::SelectVolumesReply| {
        assert!(reply.volumes.iter().map(|it| &it.name).eq(reply.properties.iter().map(|it| &it.labels["team"])));
        (Vec::from_iter(reply.volumes.into_iter().map(|it| it.name)).join(" "), reply.omitted as usize)
    };
    assert_eq!(summary(read!(PropertiesClient.select_volumes(select(EntityKind::Sdc, "c", 0)))), ("v1".into(), 0));
    let of_pool = summary(read!(PropertiesClient.select_volumes(select(EntityKind::Pool, "p", 2))));
    assert_eq!(of_pool, ("v0 v1".into(), VOLUMES - 2));

    let all = |connection| async move { AdminClient::new(connection).list_volumes(named("")).await };
    cluster.client.read(TIMEOUT, all).await.unwrap();
    assert!(scan_probe::take_longest() >= SCAN, "the probe must see a call that does scan");
    cluster.stop().await;
}
