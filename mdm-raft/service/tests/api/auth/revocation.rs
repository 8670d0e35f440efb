//! Unmapping a volume, or making its mapping read-only, returns once every active server has confirmed (safety rule
//! S20).

use pflex_proto::{
    grpc_error_status::{Reason, reason},
    pb::{
        Access, ComponentKind, CreateSdsRequest, MapVolumeRequest, MappingReply, RegisterRequest, UnmapVolumeRequest,
        admin_client::AdminClient, discovery_client::DiscoveryClient,
    },
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

async fn unmap(cluster: &Cluster) -> MappingReply {
    let unmapped = cluster.client.write(TIMEOUT, |connection, request| async move {
        let message = UnmapVolumeRequest { request: Some(request), volume: "v".into(), sdc: "c".into() };
        AdminClient::new(connection).unmap_volume(message).await
    });
    unmapped.await.unwrap()
}

async fn map(cluster: &Cluster, access: Access) -> MappingReply {
    let mapped = cluster.client.write(TIMEOUT, |connection, request| async move {
        let access = access.into();
        let volume = "v".into();
        let sdc = "c".into();
        let message = MapVolumeRequest { request: Some(request), volume, sdc, access, ..Default::default() };
        AdminClient::new(connection).map_volume(message).await
    });
    mapped.await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn unmapping_waits_for_live_sdss_and_names_those_that_do_not_confirm() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    cluster.create_sdc("c").await;
    let mapped = cluster.map_volume("v", "c").await;
    one.wait_for_map(|map| map.volume_named("v").is_some()).await;
    two.wait_for_map(|map| map.volume_named("v").is_some()).await;

    let reply = unmap(&cluster).await;
    assert_eq!((reply.pending_until_log_ms, reply.waiting_for.len()), (0, 0), "all confirmed");
    assert!(reply.volume.unwrap().epoch > mapped.epoch);

    let writer = map(&cluster, Access::ReadWrite).await;
    two.behavior.send_modify(|behavior| behavior.stuck = true);
    let reply = unmap(&cluster).await;
    assert_eq!(reply.waiting_for, ["s2"]);
    assert!(reply.pending_until_log_ms > reply.log_time_ms, "its tokens end by then at the latest");

    assert_eq!(writer.waiting_for.len(), 0, "nothing is revoked by a new mapping");
    map(&cluster, Access::ReadWrite).await;
    let reader = map(&cluster, Access::ReadOnly).await;
    assert_eq!(reader.waiting_for, ["s2"], "it may still admit writes");
    assert!(reader.pending_until_log_ms > reader.log_time_ms);
    two.behavior.send_modify(|behavior| behavior.stuck = false);
    map(&cluster, Access::ReadWrite).await;
    let reader = map(&cluster, Access::ReadOnly).await;
    assert_eq!((reader.pending_until_log_ms, reader.waiting_for.len()), (0, 0), "all confirmed");
    assert_eq!(map(&cluster, Access::ReadWrite).await.pending_until_log_ms, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unmapping_does_not_wait_for_a_server_without_devices() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _servers = (FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await);
    let created = cluster.client.write(TIMEOUT, |connection, request| async move {
        let message = CreateSdsRequest { request: Some(request), name: "diskless".into(), ..Default::default() };
        AdminClient::new(connection).create_sds(message).await
    });
    created.await.unwrap();
    let registered = cluster.client.read(TIMEOUT, |connection| async move {
        let kind = ComponentKind::Sds.into();
        let name = "diskless".into();
        let addresses = Some(Default::default());
        let message = RegisterRequest { kind, name, process_id: vec![9; 16], addresses, ..Default::default() };
        DiscoveryClient::new(connection).register(message).await
    });
    registered.await.unwrap();
    cluster.create_volume("v", GIB).await.unwrap();
    cluster.create_sdc("c").await;
    cluster.map_volume("v", "c").await;
    assert!(!unmap(&cluster).await.waiting_for.contains(&"diskless".to_owned()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_other_client_is_mapped_while_a_server_may_accept_the_old_writer() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    cluster.create_sdc("c").await;
    cluster.create_sdc("other").await;
    cluster.map_volume("v", "c").await;
    two.behavior.send_modify(|behavior| behavior.stuck = true);
    assert_eq!(unmap(&cluster).await.volume.unwrap().revocations.len(), 1);

    // The client would retry the refusal, so return it as the reply.
    let refused = cluster.client.write(TIMEOUT, |connection, request| async move {
        let volume = "v".into();
        let sdc = "other".into();
        let access = Access::ReadWrite.into();
        let message = MapVolumeRequest { request: Some(request), volume, sdc, access, ..Default::default() };
        let status = AdminClient::new(connection).map_volume(message).await.unwrap_err();
        if reason(&status) == Some(Reason::Overloaded) { Ok(tonic::Response::new(status)) } else { Err(status) }
    });
    assert!(refused.await.unwrap().message().contains("s2"));

    two.behavior.send_modify(|behavior| behavior.stuck = false);
    assert_eq!(cluster.map_volume("v", "other").await.revocations, []);
    cluster.stop().await;
}
