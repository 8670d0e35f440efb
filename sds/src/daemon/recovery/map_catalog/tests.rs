use std::{
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Instant,
};

use pflex_proto::{
    ids::{DeviceId, Incarnation, Member, PoolId, VtreeId},
    layer_tree::Tree,
};

use super::*;
use crate::store::MetaError;

fn volume(id: u64, size_bytes: u64) -> pb::Volume {
    let mapping = pb::Mapping { sdc_id: 1, access: pb::Access::ReadWrite.into(), iops_limit: 5, ..Default::default() };
    pb::Volume {
        id,
        name: format!("v{id}"),
        pool_id: 1,
        size_bytes,
        vtree_id: id,
        token_mode: pb::TokenMode::PerIo.into(),
        mappings: vec![mapping],
        created_at_ms: 77,
        wrapped_key: vec![9; 92],
        ..Default::default()
    }
}

fn device(alive: bool) -> pb::Device {
    pb::Device { id: 1, sds_id: 1, uuid: vec![1; 16], pool_id: 1, alive, ..Default::default() }
}

fn first_map() -> Arc<ClusterMap> {
    let full = pb::ClusterMap {
        cluster_id: vec![1; 16],
        cluster_generation: 1,
        revision: 10,
        domains: vec![pb::Domain { id: 1, name: "rack".into() }],
        pools: vec![pb::Pool { id: 1, name: "fast".into(), copies: 1, pg_count: 1, ..Default::default() }],
        sds: vec![pb::Sds { id: 1, name: "s".into(), ..Default::default() }],
        devices: vec![device(true)],
        sdcs: vec![pb::Sdc { id: 1, name: "c".into(), approved: true, ..Default::default() }],
        volumes: vec![volume(1, 4096), volume(2, 4096)],
        last_volume_id: Some(2),
        ..Default::default()
    };
    Arc::new(ClusterMap::from_full(full).unwrap())
}

fn after(map: &ClusterMap, update: pb::MapUpdate) -> Arc<ClusterMap> {
    let mut next = map.clone();
    next.apply(pb::MapUpdate { revision: map.revision.0 + 1, ..update }).unwrap();
    Arc::new(next)
}

fn with_volumes(map: &ClusterMap, volumes: Vec<pb::Volume>) -> Arc<ClusterMap> {
    after(map, pb::MapUpdate { volumes, ..Default::default() })
}

fn recorder(dir: &Path) -> CatalogWriter {
    CatalogWriter::new(dir, SdsId(1), (ClusterGeneration(1), Revision(10)))
}

fn stored(dir: &Path) -> pb::ClusterMap {
    read(&path(dir)).unwrap().unwrap().to_full()
}

#[tokio::test]
async fn each_change_is_in_the_file_before_a_device_sees_it() {
    let dir = tempfile::tempdir().unwrap();
    let (sender, maps) = watch::channel(None);
    let mut recorded = recorder(dir.path()).spawn(maps);
    let snapshot = pb::Volume { vtree_id: 1, frozen: true, snapshot_of: 1, ..volume(3, 8192) };
    let changes = pb::MapUpdate {
        volumes: vec![volume(1, 8192), snapshot.clone()],
        trees: vec![Tree::new().to_message(VtreeId(1), PoolId(1), Revision(11))],
        removed: vec![pb::Removed { kind: pb::ObjectKind::Volume.into(), id: 2 }],
        ..Default::default()
    };
    for map in [first_map(), after(&first_map(), changes)] {
        sender.send_replace(Some(Arc::clone(&map)));
        recorded.changed().await.unwrap();
        assert_eq!(stored(dir.path()), map.to_full());
    }
    let catalog = stored(dir.path());
    assert_eq!((catalog.volumes, catalog.last_volume_id), (vec![volume(1, 8192), snapshot], Some(3)));
    assert!(catalog.domains[0].name == "rack" && catalog.sdcs[0].approved && catalog.trees.len() == 1);
}

#[test]
fn a_torn_write_leaves_the_previous_map() {
    let dir = tempfile::tempdir().unwrap();
    let mut recorder = recorder(dir.path());
    let file = path(dir.path());
    recorder.record(first_map()).unwrap();
    let first = std::fs::read(&file).unwrap().len();
    recorder.record(with_volumes(&first_map(), vec![volume(3, 4096)])).unwrap();
    let whole = std::fs::read(&file).unwrap();
    assert!(whole.len() > first, "the update is appended");
    for length in first..whole.len() {
        for tail in [&[][..], &[0; 4096]] {
            std::fs::write(&file, [&whole[..length], tail].concat()).unwrap();
            assert_eq!(stored(dir.path()), first_map().to_full(), "after {length} bytes");
        }
    }
    std::fs::write(&file, &whole[..first - 1]).unwrap();
    assert!(read(&file).is_err());
}

#[test]
fn the_file_does_not_grow_without_bound() {
    let dir = tempfile::tempdir().unwrap();
    let mut recorder = recorder(dir.path());
    let mut map = first_map();
    for round in 1..=30 {
        map = with_volumes(&map, (1..=1000).map(|id| volume(id, round * 4096)).collect());
        recorder.record(Arc::clone(&map)).unwrap();
    }
    assert!(std::fs::read(path(dir.path())).unwrap().len() < 2 * MIN_UPDATE_BYTES);
    assert_eq!(stored(dir.path()), map.to_full());
}

#[test]
fn failovers_recoveries_and_older_maps_are_not_recorded() {
    let dir = tempfile::tempdir().unwrap();
    let mut recorder = recorder(dir.path());
    let map = first_map();
    let devices = |device| pb::MapUpdate { devices: vec![device], ..Default::default() };
    assert!(!recorder.needs_write(&ClusterMap { recovering: true, ..(*map).clone() }));
    assert!(!recorder.needs_write(&ClusterMap { revision: Revision(9), ..(*map).clone() }));
    assert!(!recorder.needs_write(&ClusterMap { generation: ClusterGeneration(2), ..(*map).clone() }));
    assert!(!recorder.needs_write(&after(&map, devices(device(false)))));
    assert!(recorder.needs_write(&map));
    recorder.record(Arc::clone(&map)).unwrap();
    assert!(!recorder.needs_write(&after(&map, devices(pb::Device { incarnation: 2, ..device(true) }))));
    assert!(recorder.needs_write(&after(&map, devices(pb::Device { pool_id: 2, ..device(true) }))));
}

/// A device whose writes wait while a test holds its lock.
#[derive(Clone, Default)]
struct Disk(Arc<tokio::sync::Mutex<()>>, Arc<Mutex<Vec<u8>>>);

impl device_copy::Medium for Disk {
    fn write(&self, content: Vec<u8>, replaces: bool) -> Result<(), MetaError> {
        let _turn = self.0.blocking_lock();
        let mut stored = self.1.lock().unwrap();
        *stored = if replaces { content } else { [stored.as_slice(), &content].concat() };
        Ok(())
    }
}

#[tokio::test]
async fn a_hung_device_gets_its_maps_and_catches_up_when_it_responds() {
    let disk = Disk::default();
    let first = first_map();
    let now = Instant::now();
    let mut copy = DeviceCopy::new(Member { device: DeviceId(1), sds: SdsId(1), incarnation: Incarnation(0) });
    let stored = || decode(&disk.1.lock().unwrap()).unwrap().to_full();
    assert!(!copy.record(&disk, &Arc::new(ClusterMap { recovering: true, ..(*first).clone() }), now).await);
    let reopened = pb::MapUpdate { devices: vec![pb::Device { incarnation: 2, ..device(true) }], ..Default::default() };
    assert!(!copy.record(&disk, &after(&first, reopened), now).await, "the map is not of this incarnation");
    while !copy.record(&disk, &first, now).await {
        tokio::task::yield_now().await;
    }
    assert_eq!(stored(), first.to_full());

    let second = with_volumes(&first, vec![volume(3, 4096)]);
    let third = with_volumes(&second, vec![volume(4, 4096)]);
    let hung = disk.0.lock().await;
    assert!(!copy.record(&disk, &second, now).await && !copy.record(&disk, &third, now).await);
    assert_eq!(stored(), first.to_full());
    drop(hung);
    while !copy.record(&disk, &third, now).await {
        tokio::task::yield_now().await;
    }
    assert_eq!(stored(), third.to_full());
}

/// A device that counts its writes, and fails the first eight.
#[derive(Clone, Default)]
struct FullDisk(Arc<AtomicU32>);

impl device_copy::Medium for FullDisk {
    fn write(&self, _: Vec<u8>, _: bool) -> Result<(), MetaError> {
        if self.0.fetch_add(1, Ordering::Relaxed) < 8 { Err(MetaError { message: "no room".into() }) } else { Ok(()) }
    }
}

#[tokio::test]
async fn failing_writes_are_retried_less_and_less_often_and_reported_while_they_last() {
    let disk = FullDisk::default();
    let map = first_map();
    let start = Instant::now();
    let mut copy = DeviceCopy::new(Member { device: DeviceId(1), sds: SdsId(1), incarnation: Incarnation(0) });
    let mut seconds = 0;
    let mut reported = Vec::new();
    while !copy.record(&disk, &map, start + Duration::from_secs(seconds)).await {
        reported.push(copy.lasting_failure().map(ToOwned::to_owned));
        seconds += 1;
    }
    assert!(seconds > 60 && disk.0.load(Ordering::Relaxed) == 9, "stored after {seconds} s");
    assert_eq!((reported[0].as_deref(), reported[reported.len() - 1].as_deref()), (None, Some("no room")));
    assert_eq!(copy.lasting_failure(), None);
}
