//! Tests of when and how stale replicas are deleted.

use pflex_proto::pb;

use super::*;
use crate::{
    device::MemoryDevice,
    store::{BlockRange, Client, Lane, MemoryMeta, OpenReport, OrderedWrite, Origin, PersistedConfig, Run, Store},
    worker::{Command, DeviceHandle, gc::stale_replicas::StaleReplicaGc, testing},
};

const GRACE: Duration = Duration::from_secs(60);

fn map(revision: u64, generation: u64, replicas: &[u32], in_sync: &[u32]) -> ClusterMap {
    let member = |device: &u32| pb::Member { device_id: *device, sds_id: *device, incarnation: 1 };
    let pg = pb::Pg {
        id: Some(test_pg().into()),
        epoch: revision,
        primary_device_id: in_sync.first().copied().unwrap_or(0),
        in_sync: in_sync.iter().map(member).collect(),
        replica_device_ids: replicas.to_vec(),
        ..Default::default()
    };
    ClusterMap::from_full(pb::ClusterMap {
        cluster_id: vec![1; 16],
        cluster_generation: generation,
        revision,
        pgs: vec![pg],
        ..Default::default()
    })
    .unwrap()
}

fn test_pg() -> PgId {
    PgId { pool: pflex_proto::ids::PoolId(1), index: pflex_proto::ids::PgIndex(7) }
}

fn at(seconds: u64) -> MonotonicTime {
    MonotonicTime::from_start(Duration::from_secs(seconds))
}

fn new_gc() -> StaleReplicaGc {
    StaleReplicaGc::new(DeviceId(1), Revision(10), GRACE, crate::worker::RESTORE_GRACE, Vec::new()).0
}

fn held(generation: u64) -> BTreeMap<PgId, ClusterGeneration> {
    BTreeMap::from([(test_pg(), ClusterGeneration(generation))])
}

/// Returns whether the test's stale replica is deleted after this map has been current for `seconds`.
fn is_removed(map: &ClusterMap, generation: u64, seconds: u64, pressure: SpacePressure) -> bool {
    let mut stale_replicas = new_gc();
    stale_replicas.select_due(at(0), map, &held(generation), pressure);
    let due = stale_replicas.select_due(at(seconds), map, &held(generation), pressure);
    assert_eq!(stale_replicas.next_to_purge(map), None, "no data is deleted before the row");
    let removed = due == [test_pg()];
    assert_eq!(stale_replicas.mark_row_deleted(test_pg()), removed);
    assert_eq!(stale_replicas.next_to_purge(map), removed.then(test_pg));
    removed
}

#[test]
fn a_stale_replica_is_removed_after_the_grace_period() {
    assert!(is_removed(&map(10, 1, &[2, 3], &[2, 3]), 1, 60, SpacePressure::None));
    assert!(!is_removed(&map(10, 1, &[2, 3], &[2, 3]), 1, 59, SpacePressure::None), "not yet");
    assert!(!is_removed(&map(9, 1, &[2, 3], &[2, 3]), 1, 60, SpacePressure::None), "older than the registration");
    assert!(!is_removed(&map(10, 1, &[1, 3], &[3]), 1, 60, SpacePressure::Critical), "the replica may rejoin");
    assert!(
        !is_removed(&map(10, 1, &[2, 3], &[1, 2]), 1, 60, SpacePressure::Critical),
        "the replica is in sync and being moved"
    );
    assert!(!is_removed(&map(10, 1, &[2, 3], &[]), 1, 60, SpacePressure::Critical), "the PG has no primary");
    assert!(!is_removed(&map(10, 1, &[2, 3], &[2]), 1, 600, SpacePressure::None), "the PG is degraded");
    assert!(is_removed(&map(10, 1, &[2, 3], &[2]), 1, 60, SpacePressure::Critical), "the space is needed");
    assert!(!is_removed(&ClusterMap::default(), 1, 60, SpacePressure::Critical), "there is no map yet");
    let recovering = ClusterMap { recovering: true, ..map(10, 1, &[2, 3], &[2, 3]) };
    assert!(!is_removed(&recovering, 1, 60, SpacePressure::Critical), "S19");
}

#[test]
fn a_scan_while_the_row_is_being_deleted_does_not_forget_the_data() {
    let map = map(10, 1, &[2, 3], &[2, 3]);
    let mut stale_replicas = new_gc();
    assert_eq!(stale_replicas.select_due(at(0), &map, &held(1), SpacePressure::Low), [test_pg()]);
    assert_eq!(stale_replicas.select_due(at(1), &map, &BTreeMap::new(), SpacePressure::Low), []);
    assert!(stale_replicas.mark_row_deleted(test_pg()));
    assert_eq!(stale_replicas.next_to_purge(&map), Some(test_pg()));
}

#[test]
fn space_pressure_skips_the_grace_period_of_a_redundant_replica() {
    assert_eq!(new_gc().select_due(at(0), &map(10, 1, &[2, 3], &[2, 3]), &held(1), SpacePressure::Low), [test_pg()]);
    assert!(!is_removed(&map(10, 1, &[2, 3], &[2]), 1, 600, SpacePressure::Low), "a degraded PG may need the replica");
    assert!(
        !is_removed(&map(1 << 41, 2, &[2, 3], &[2, 3]), 1, 3_600, SpacePressure::Low),
        "the replica predates a restore"
    );
    let pressure = [500, 351, 349, 100, 63, 61].map(|free| SpacePressure::from_units(1_000, free, 100));
    assert_eq!(
        pressure,
        [
            SpacePressure::None,
            SpacePressure::None,
            SpacePressure::Low,
            SpacePressure::Low,
            SpacePressure::Low,
            SpacePressure::Critical
        ]
    );
    // Clients run out of space, and the pool raises a capacity warning, only with less free space than this.
    assert_eq!(SpacePressure::from_units(1_000, 100 + 900 / 5, 100), SpacePressure::Low);
}

#[test]
fn a_replica_that_predates_a_restore_stays_for_a_day() {
    let restored = map(1 << 41, 2, &[2, 3], &[2, 3]);
    assert!(!is_removed(&restored, 1, 3_600, SpacePressure::None));
    assert!(is_removed(&restored, 1, 24 * 3_600, SpacePressure::None));
    assert!(is_removed(&restored, 2, 60, SpacePressure::None), "the replica became stale after the restore");
}

#[test]
fn a_returning_pg_reuses_a_complete_replica_but_never_a_partial_one() {
    let moved = map(10, 1, &[2, 3], &[2, 3]);
    let back = map(11, 1, &[1, 3], &[3]);
    let mut stale_replicas = new_gc();
    stale_replicas.select_due(at(0), &moved, &held(1), SpacePressure::None);
    stale_replicas.select_due(at(59), &back, &held(1), SpacePressure::None);
    assert!(
        stale_replicas.select_due(at(60), &moved, &held(1), SpacePressure::None).is_empty(),
        "the grace period restarts"
    );
    assert_eq!(stale_replicas.select_due(at(120), &moved, &held(1), SpacePressure::None), [test_pg()]);
    stale_replicas.cancel_removal(test_pg());
    assert!(
        !stale_replicas.mark_row_deleted(test_pg()) && stale_replicas.next_to_purge(&back).is_none(),
        "a complete replica is kept"
    );
    stale_replicas.select_due(at(200), &moved, &held(1), SpacePressure::None);
    assert_eq!(stale_replicas.select_due(at(260), &moved, &held(1), SpacePressure::None), [test_pg()]);
    assert!(
        !stale_replicas.is_partially_deleted(test_pg())
            && stale_replicas.mark_row_deleted(test_pg())
            && stale_replicas.is_partially_deleted(test_pg())
    );
    stale_replicas.cancel_removal(test_pg());
    stale_replicas.select_due(at(261), &back, &held(1), SpacePressure::None);
    assert!(stale_replicas.is_partially_deleted(test_pg()), "a partial replica is never reused");
    assert_eq!(stale_replicas.next_to_purge(&back), Some(test_pg()));
    stale_replicas.mark_purged(test_pg());
    assert!(!stale_replicas.is_partially_deleted(test_pg()));
}

#[test]
fn a_partial_deletion_resumes_after_a_restart_once_the_map_allows() {
    let mut stale_replicas = StaleReplicaGc::new(
        DeviceId(1),
        Revision(10),
        GRACE,
        crate::worker::RESTORE_GRACE,
        partially_deleted_pgs([test_pg()].into_iter(), [].into_iter()),
    )
    .0;
    assert!(stale_replicas.is_partially_deleted(test_pg()));
    let recovering = ClusterMap { recovering: true, ..map(10, 1, &[2, 3], &[2, 3]) };
    for not_yet in [map(9, 1, &[2, 3], &[2, 3]), recovering, ClusterMap::default(), map(10, 1, &[1, 2], &[1, 2])] {
        stale_replicas.select_due(at(600), &not_yet, &BTreeMap::new(), SpacePressure::Critical);
        assert_eq!(stale_replicas.next_to_purge(&not_yet), None);
    }
    assert_eq!(stale_replicas.next_to_purge(&map(10, 1, &[1, 2], &[2])), Some(test_pg()), "a joiner begins empty");
    assert!(stale_replicas.is_partially_deleted(test_pg()));
    assert!(partially_deleted_pgs([test_pg()].into_iter(), [test_pg()].into_iter()).is_empty());
}

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use pflex_proto::ids::{ChunkId, ChunkIndex, Epoch, OperationId, Sequence, Version, VolatilityId, VtreeId};

/// Returns a disk with three chunks of the PG and, if `row` is set, its configuration row.
async fn disk_with_a_replica(row: bool) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    let (device, meta) = testing::disk();
    let (mut store, _) =
        Store::open(Arc::clone(&device) as Arc<_>, Arc::clone(&meta) as Arc<_>, testing::store_config(1)).unwrap();
    for number in 1..=3 {
        let data = Bytes::from(vec![7; BlockRange::WHOLE.bytes()]);
        let write = OrderedWrite {
            pg: test_pg(),
            chunk: ChunkId { vtree: VtreeId(5), index: ChunkIndex(number), ..ChunkId::default() },
            version: Version { epoch: Epoch(1), sequence: Sequence(number) },
            run: Run::data(BlockRange::WHOLE, data),
            origin: Origin { client: Client::default(), operation: OperationId(number), low_water: OperationId(0) },
            watermark: Sequence(0),
            volatility: VolatilityId(1),
            lane: Lane::Client,
        };
        store.apply(write).unwrap();
    }
    let known = PersistedConfig {
        generation: ClusterGeneration(1),
        epoch: Epoch(1),
        primary: Some(DeviceId(1)),
        in_sync: Vec::new(),
        replicas: vec![DeviceId(1), DeviceId(3)],
        volatility: VolatilityId(1),
        served: true,
        coding: None,
    };
    if row {
        store.persist_configs(&[(test_pg(), known)], Box::new(|result| result.unwrap()));
    }
    store.close().await.unwrap();
    (device, meta)
}

/// Waits until the device uses exactly `chunks` chunks.
async fn until_used(device: &DeviceHandle, chunks: u64) {
    let used = || device.counters.used_bytes.load(Ordering::Relaxed) >> 20;
    let reached = async {
        while device.counters.capacity_bytes.load(Ordering::Relaxed) == 0 || used() != chunks {
            tokio::task::yield_now().await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(30), reached).await;
    assert!(waited.is_ok(), "{} chunks are used, not {chunks}", used());
}

async fn stop_and_reopen(device: DeviceHandle, disk: (Arc<MemoryDevice>, Arc<MemoryMeta>)) -> OpenReport {
    device.stop().await;
    device.join().await;
    Store::open(disk.0, disk.1, testing::store_config(1)).unwrap().1
}

#[tokio::test]
async fn a_stale_replica_is_freed_and_rejoins_empty() {
    let disk = disk_with_a_replica(true).await;
    let (device, _reports) = testing::open(Arc::clone(&disk.0), &disk.1);
    until_used(&device, 3).await;
    device.send(Command::Map(Arc::new(map(10, 1, &[2, 3], &[2, 3])))).await;
    until_used(&device, 0).await;
    assert_eq!(device.counters.pgs_joining.load(Ordering::Relaxed), 0, "the replica joins no PG");
    let removed = stop_and_reopen(device, disk.clone()).await;
    assert_eq!((removed.pgs.len(), removed.configs.len()), (0, 0), "the next incarnation has no trace of the replica");

    let (device, _reports) = testing::open(Arc::clone(&disk.0), &disk.1);
    device.send(Command::Map(Arc::new(map(12, 1, &[1, 3], &[3])))).await;
    let joins = async {
        while device.counters.pgs_joining.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), joins).await.unwrap();
    let joiner = stop_and_reopen(device, disk).await;
    let rows: Vec<_> = joiner.configs.iter().map(|(pg, known)| (*pg, known.epoch)).collect();
    assert_eq!(rows, [(test_pg(), Epoch(12))], "a reassigned replica has a row again");
}

#[tokio::test]
async fn a_partial_replica_is_deleted_before_its_device_rejoins() {
    let disk = disk_with_a_replica(false).await;
    let (device, _reports) = testing::open(Arc::clone(&disk.0), &disk.1);
    device.send(Command::Map(Arc::new(map(10, 1, &[1, 3], &[3])))).await;
    until_used(&device, 0).await;
    let joins = async {
        while device.counters.pgs_joining.load(Ordering::Relaxed) == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), joins).await.unwrap();
    let joiner = stop_and_reopen(device, disk).await;
    assert_eq!(joiner.configs.len(), 1);
    assert!(joiner.pgs.iter().all(|group| group.chunks == 0 && group.operations.entries.is_empty()));
}

#[tokio::test]
async fn a_replica_that_may_rejoin_is_kept() {
    let disk = disk_with_a_replica(true).await;
    let (device, _reports) = testing::open(Arc::clone(&disk.0), &disk.1);
    device.send(Command::Map(Arc::new(map(10, 1, &[1, 3], &[3])))).await;
    let iterations = device.counters.loop_iterations.load(Ordering::Relaxed);
    while device.counters.loop_iterations.load(Ordering::Relaxed) < iterations + 50 {
        tokio::task::yield_now().await;
    }
    let kept = stop_and_reopen(device, disk).await;
    assert_eq!((kept.pgs[0].chunks, kept.configs.len()), (3, 1));
}
