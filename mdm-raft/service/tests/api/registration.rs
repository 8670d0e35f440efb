//! Component registration, and introductions, which only look up a component's id.

use pflex_common::{
    mdm::MdmError,
    net::{Dial as _, TlsContext},
};
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{
        ClusterMap, ComponentKind, MapUpdate, RegisterReply, RegisterRequest, WatchRequest,
        discovery_client::DiscoveryClient, map_client::MapClient, watch_reply::Event,
    },
};
use uuid::Uuid;

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

async fn register(
    cluster: &Cluster,
    kind: ComponentKind,
    name: &str,
    introduce: bool,
) -> Result<RegisterReply, MdmError> {
    let message = RegisterRequest {
        kind: kind.into(),
        name: name.to_owned(),
        process_id: Uuid::new_v4().as_bytes().to_vec(),
        cluster_id: cluster.id.as_bytes().to_vec(),
        introduce,
        ..Default::default()
    };
    let registered = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { DiscoveryClient::new(connection).register(message).await }
    });
    registered.await
}

/// Returns the single member's map up to revision `at_least`: the full map and later updates, without their revisions.
async fn map_of(cluster: &Cluster, at_least: u64) -> Vec<String> {
    let api = cluster.members.lock().unwrap()[0].api();
    let mut stream = MapClient::new(api.channel(&TlsContext::plaintext()))
        .watch(WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut received = Vec::new();
    let mut revision = 0;
    loop {
        let reply = stream.message().await.unwrap().unwrap();
        for update in reply.updates {
            revision = update.revision;
            received.push(format!("{:?}", MapUpdate { revision: 0, ..update }));
        }
        match reply.event {
            Some(Event::Full(map)) => {
                revision = map.revision;
                received.push(format!("{:?}", ClusterMap { revision: 0, ..map }));
            }
            Some(Event::Progress(_)) if revision >= at_least => return received,
            Some(Event::Progress(_)) | None => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_introduction_changes_nothing_and_a_registration_without_devices_does() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    let is_placed =
        |map: &pflex_common::map::ClusterMap| map.pgs.len() == 8 && map.pgs.values().all(|pg| pg.in_sync.len() == 2);
    one.wait_for_map(is_placed).await;
    one.stamp.clone().wait_for(|stamp| stamp.0 > 0).await.unwrap();
    // While a server is active its name cannot be reused: a clone of its machine would replace it with older data.
    for introduce in [true, false] {
        let refused = register(&cluster, ComponentKind::Sds, "s1", introduce).await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::Precondition));
        let message = refused.to_string();
        assert!(
            message.contains("is already active at 127.0.0.1:") && message.contains("a clone or has a duplicate name"),
            "{message}"
        );
    }
    let id = one.id;
    let placed = two.wait_for_map(is_placed).await;
    assert_eq!(placed.sds.values().filter(|sds| sds.alive).count(), 2);
    one.kill();
    let seen = two.wait_for_map(|map| map.sds.values().any(|sds| !sds.alive)).await.revision.get();
    let before = map_of(&cluster, seen).await;

    let me = register(&cluster, ComponentKind::Sds, "s1", true).await.unwrap();
    assert_eq!((me.id, me.cluster_id.as_slice()), (id, cluster.id.as_bytes().as_slice()));
    assert_eq!(me.registrations, 1, "the one that was there before");
    let [device] = me.devices.as_slice() else { panic!("{:?}", me.devices) };
    assert_eq!(
        (device.uuid.as_slice(), device.incarnation),
        ([1; 16].as_slice(), 1),
        "these reveal outdated device files"
    );
    assert_eq!(map_of(&cluster, seen).await, before);

    let unknown = register(&cluster, ComponentKind::Sds, "nobody", true).await.unwrap_err();
    assert_eq!(unknown.reason(), Some(Reason::NotFound));

    // Unlike an introduction, which only looks up a component's id, a real registration changes the map.
    let registered = register(&cluster, ComponentKind::Sds, "s1", false).await.unwrap();
    assert_eq!(registered.registrations, 2);
    assert_ne!(map_of(&cluster, registered.revision).await, before, "it is there, without its devices");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_process_of_an_sdc_gets_a_higher_count() {
    let cluster = Cluster::start(1).await;
    cluster.create_sdc("c").await;
    for count in 1..=3 {
        assert_eq!(register(&cluster, ComponentKind::Sdc, "c", false).await.unwrap().registrations, count);
    }
    cluster.stop().await;
}
