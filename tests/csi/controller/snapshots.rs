//! Snapshots, clones and group snapshots.

use futures::future::try_join_all;
use pflex_csi::pb::{volume_capability::access_mode::Mode, *};
use pflex_jepsen::nbd::NbdClient;
use tonic::Code;

use super::driver::*;
use crate::kit::{Cluster, io};

pub(super) async fn open(cluster: &Cluster, driver: &Driver, id: &str, name: &str) -> NbdClient {
    driver.publish(id, "sdc1", Mode::SingleNodeWriter).await.unwrap();
    io::eventually(name, || NbdClient::open(cluster.at(8005), name, io::TIMEOUT).ok())
}

pub(super) async fn snapshots_and_clones_keep_the_data_and_outlive_their_source(cluster: &Cluster, driver: &Driver) {
    let id = driver.volume("origin").await;
    let mut disk = open(cluster, driver, &id, "origin").await;
    disk.write(0, &io::block(1), true).unwrap();
    let take = async |parameters: &[(&str, &str)]| {
        let name = "monday".into();
        let source_volume_id = id.clone();
        let parameters = map(parameters);
        call!(driver.create_snapshot(CreateSnapshotRequest { name, source_volume_id, parameters }))
    };
    refused(take(&[("protect", "1d")]).await, Code::InvalidArgument, "unknown parameter");
    let snapshot = take(&[("csi.storage.k8s.io/volumesnapshot/name", "nightly")]).await.unwrap().snapshot.unwrap();
    assert!(snapshot.ready_to_use && snapshot.group_snapshot_id.is_empty());
    assert!(snapshot.creation_time.unwrap().seconds > 0);
    assert_eq!((snapshot.size_bytes, &snapshot.source_volume_id), (8 * MIB, &id));
    assert_eq!(label(cluster, "monday", "snapshot").unwrap(), "nightly");
    disk.write(0, &io::block(2), true).unwrap();

    // The cluster makes one clone of a volume at a time.
    let clones = ["twin1", "twin2", "twin3"].map(|name| driver.create(clone(name, MIB, &id)));
    let twin = try_join_all(clones).await.unwrap().remove(0);
    assert_eq!(twin.capacity_bytes, 8 * MIB);
    io::expect_block(&mut open(cluster, driver, &twin.volume_id, "twin1").await, 0, 2);
    refused(driver.snapshot("monday", &twin.volume_id).await, Code::AlreadyExists, "not a snapshot of");
    refused(driver.snapshot("twin2", &id).await, Code::AlreadyExists, "not a snapshot of");
    refused(driver.create(request("monday", MIB)).await, Code::AlreadyExists, "is a snapshot");
    refused(driver.snapshot("member1.a", &id).await, Code::InvalidArgument, "reserved");

    drop(disk);
    driver.unpublish(&id, "sdc1").await.unwrap();
    driver.delete(&id).await.unwrap();
    assert_ne!(driver.volume("origin").await, id);
    refused(driver.snapshot("tuesday", &id).await, Code::NotFound, "deleted");
    assert_eq!(driver.snapshot("monday", &id).await.unwrap(), snapshot);
    assert_eq!(driver.create(clone("twin1", MIB, &id)).await.unwrap(), twin);
    let listed = call!(driver.list_snapshots(ListSnapshotsRequest { source_volume_id: id })).unwrap().entries;
    assert_eq!(listed, [list_snapshots_response::Entry { snapshot: Some(snapshot.clone()) }]);
    let get = async || call!(driver.get_snapshot(GetSnapshotRequest { snapshot_id: snapshot.snapshot_id.clone() }));
    assert_eq!(get().await.unwrap().snapshot.unwrap(), snapshot);

    let wanted = restore("restored", 32 * MIB, &snapshot.snapshot_id);
    let restored = driver.create(wanted.clone()).await.unwrap();
    assert_eq!((restored.capacity_bytes, &restored.content_source), (32 * MIB, &wanted.volume_content_source));
    driver.delete_snapshot(&snapshot.snapshot_id).await.unwrap();
    refused(get().await, Code::NotFound, "deleted");
    let mut disk = open(cluster, driver, &restored.volume_id, "restored").await;
    io::expect_block(&mut disk, 0, 1);
    io::expect_block(&mut disk, 31 * io::MIB, 0);
}

pub(super) async fn a_group_is_taken_and_deleted_as_a_whole(cluster: &Cluster, driver: &Driver) {
    let announced = call!(driver.groups.group_controller_get_capabilities(GroupControllerGetCapabilitiesRequest {}));
    assert_eq!(announced.unwrap().capabilities.len(), 1);
    let data = driver.volume("data").await;
    let log = driver.volume("log").await;
    let other = driver.volume("third").await;
    let create = async |sources: &[&str]| {
        let reply = call!(driver.groups.create_volume_group_snapshot(CreateVolumeGroupSnapshotRequest {
            name: "both".into(),
            source_volume_ids: sources.iter().map(|id| (*id).to_owned()).collect(),
            parameters: map(&[("csi.storage.k8s.io/volumegroupsnapshot/name", "db")]),
        }));
        reply.map(|reply| reply.group_snapshot.unwrap())
    };
    let get = async |id: &str, snapshots: &[String]| {
        let group_snapshot_id = id.into();
        let snapshot_ids = snapshots.into();
        call!(
            driver.groups.get_volume_group_snapshot(GetVolumeGroupSnapshotRequest { group_snapshot_id, snapshot_ids })
        )
    };
    let delete = async |id: &str, snapshots: &[String]| {
        call!(driver.groups.delete_volume_group_snapshot(DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: id.into(),
            snapshot_ids: snapshots.into(),
        }))
    };
    refused(create(&[]).await, Code::InvalidArgument, "1 to 1024 volumes");
    refused(create(&[&data, &data]).await, Code::InvalidArgument, "twice");
    refused(create(&[&data, "nonsense"]).await, Code::NotFound, "does not exist");
    let group = create(&[&data, &log]).await.unwrap();
    assert_eq!(create(&[&log, &data]).await.unwrap(), group);
    refused(create(&[&data]).await, Code::AlreadyExists, "other volumes");
    refused(create(&[&data, &other]).await, Code::AlreadyExists, "other volumes");
    assert_eq!(label(cluster, "member2.both", "group-snapshot").unwrap(), "db");

    let id = &group.group_snapshot_id;
    let members: Vec<String> = group.snapshots.iter().map(|member| member.snapshot_id.clone()).collect();
    assert_eq!(get(id, &members).await.unwrap().group_snapshot.unwrap(), group);
    let listed = call!(driver.list_snapshots(ListSnapshotsRequest { snapshot_id: members[1].clone() })).unwrap();
    let listed = listed.entries[0].snapshot.as_ref().unwrap();
    assert_eq!((&listed.group_snapshot_id, &listed.source_volume_id), (id, &log));
    driver.create(restore("from-group", MIB, &members[0])).await.unwrap();

    let single = driver.snapshot("single", &other).await.unwrap().snapshot_id;
    let too_many = [members.clone(), vec![single]].concat();
    refused(driver.delete_snapshot(&members[0]).await, Code::InvalidArgument, "part of a group");
    refused(delete(id, &members[..1]).await, Code::InvalidArgument, "omits");
    refused(get(id, &too_many).await, Code::InvalidArgument, "not a member");
    refused(delete(&foreign(id), &members).await, Code::FailedPrecondition, "another pflex cluster");
    let group_zero = format!("{}:0", id.rsplit_once(':').unwrap().0);
    for id in [&group_zero, "nonsense", id, id] {
        delete(id, &members).await.unwrap();
        refused(get(id, &members).await, Code::NotFound, "does not exist");
    }
    assert!(!exists(cluster, "member1.both") && !exists(cluster, "member2.both") && exists(cluster, "single"));
}
