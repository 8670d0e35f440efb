//! Garbage collection of stale replicas: data on this device of a PG that is now placed on other devices.
//!
//! The decisions depend only on the map, the time and the PGs stored here. A replica is removed in these steps,
//! so that after a crash it is either complete with its configuration row, or has no row:
//! 1. A map at least as new as this device's registration shows that the PG is neither placed nor in sync here, has a
//!    primary, and has all its replicas in sync (otherwise the stale replica is an operator's last resort, and stays
//!    unless the device is nearly full). This must hold for [`GRACE`], which is skipped if the device is filling up.
//! 2. The PG's configuration row is durably deleted. From here on a restore from backup ignores this replica (safety
//!    rule S19).
//! 3. The chunks are deleted in batches ([`PURGE_BATCH`]), then the rest of the PG's state.
//!
//! Data without a row is therefore a partially deleted replica, even after a restart, and is never used. The PG's
//! configurations are withheld until the deletion is complete; then the device may rejoin as an empty replica. The PG's
//! replication core stays, because it knows which leases were granted. Nothing is deleted during a restore (S19), and a
//! replica that predates a restore stays for a day, because an operator may notice late that the wrong backup was
//! restored.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use pflex_common::{map::ClusterMap, monotonic_and_log_time::MonotonicTime};
use pflex_proto::{
    ids::{ClusterGeneration, DeviceId, PgId, Revision},
    pg_config::PgConfig,
};
use tokio::sync::mpsc;

use super::select_deleted_volumes::PURGE_BATCH;
use crate::{
    replication::{Event, RoleName},
    store::{DropProgress, MetaError, Store},
    worker::{
        data_thread_context::Env, erasure::config::complete_positions,
        mdm_recovery_records::persist_pg_configs::PersistedConfigs, pg::table::PgTable,
        resync_throttle::ResyncThrottle,
    },
};

/// How long a stale replica is kept. If the PG returns to this device meanwhile, the resync reuses the data.
pub(crate) const GRACE: Duration = Duration::from_secs(60);
/// With less than 1/16 of the device's units free, stale replicas are deleted even if their PG is degraded.
const CRITICAL_FREE_DIVISOR: u32 = 16;
/// With less than 1/4 of the units free beyond the spare space, redundant stale replicas are deleted at once. This is
/// far from full, so that such replicas never cause a capacity warning or block writes.
const LOW_FREE_DIVISOR: u32 = 4;

/// How urgently the space of stale replicas is needed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SpacePressure {
    /// The device has enough free space, so stale replicas need not be deleted early.
    None,
    /// Space is low, so stale replicas of fully redundant PGs are deleted without a grace period.
    Low,
    /// Space is critical, so even stale replicas of degraded PGs, which an operator might want, are deleted.
    Critical,
}

impl SpacePressure {
    /// Computes how urgently stale replicas must be deleted, from a device's total, free and spare space.
    const fn from_units(total: u32, free: u32, spare: u32) -> Self {
        if free < total / CRITICAL_FREE_DIVISOR {
            Self::Critical
        } else if free < spare.saturating_add(total / LOW_FREE_DIVISOR) {
            Self::Low
        } else {
            Self::None
        }
    }
}

/// How far the removal of a stale replica has progressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RemovalStage {
    /// The PG is placed on other devices; the stale replica here is kept until its grace period ends.
    GracePeriod { since: MonotonicTime },
    /// The PG's persisted configuration is being deleted; the replica's data is still complete.
    DeletingRow,
    /// The PG's persisted configuration is gone, and the replica's data is being deleted.
    DeletingData,
}

/// The result of deleting a stale replica's persisted PG configuration.
pub(crate) type RowDeleted = (PgId, Result<(), MetaError>);

/// Tracks the removal of this device's stale replicas.
#[derive(Debug)]
pub(crate) struct StaleReplicaGc {
    own: DeviceId,
    /// The first cluster map revision that includes this process's registration; older maps justify no deletion.
    registered: Revision,
    grace: Duration,
    /// The grace period of a stale replica that predates a restore of the MDM from backup.
    restore_grace: Duration,
    stages: BTreeMap<PgId, RemovalStage>,
    /// Results of deleting PG configuration rows. Unbounded, but has one message per deletion in progress.
    row_deleted: mpsc::UnboundedSender<RowDeleted>,
}

impl StaleReplicaGc {
    /// `partially_deleted` are the PGs for which the store found data but no configuration row when it was opened.
    pub(crate) fn new(
        own: DeviceId,
        registered: Revision,
        grace: Duration,
        restore_grace: Duration,
        partially_deleted: Vec<PgId>,
    ) -> (Self, mpsc::UnboundedReceiver<RowDeleted>) {
        let stages = partially_deleted.into_iter().map(|pg| (pg, RemovalStage::DeletingData)).collect();
        let (row_deleted, receiver) = mpsc::unbounded_channel();
        (Self { own, registered, grace, restore_grace, stages, row_deleted }, receiver)
    }

    /// Returns whether the PG's configurations must be withheld because its replica here is partially deleted.
    pub(crate) fn is_partially_deleted(&self, pg: PgId) -> bool {
        self.stages.get(&pg) == Some(&RemovalStage::DeletingData)
    }

    /// Scans the PGs stored here (`held`, each with the cluster generation of its newest configuration). Returns those
    /// whose configuration rows should be deleted now.
    pub(crate) fn select_due(
        &mut self,
        now: MonotonicTime,
        map: &ClusterMap,
        held: &BTreeMap<PgId, ClusterGeneration>,
        pressure: SpacePressure,
    ) -> Vec<PgId> {
        let own = self.own;
        let trusted = self.is_map_trusted(map);
        // A replica whose PG is placed here again is kept, unless it is already partially deleted.
        self.stages.retain(|pg, stage| {
            let given = map.pgs.get(pg).is_none_or(|config| is_placed_here(own, config));
            *stage == RemovalStage::DeletingData || !given && trusted && held.contains_key(pg)
        });
        if !trusted {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (pg, generation) in held {
            let Some(config) = map.pgs.get(pg).filter(|config| !is_placed_here(own, config)) else { continue };
            let stage = self.stages.entry(*pg).or_insert(RemovalStage::GracePeriod { since: now });
            let RemovalStage::GracePeriod { since } = *stage else { continue };
            let (whole, may_be_needed) = redundancy(map, config);
            let grace = match pressure {
                _ if *generation < map.generation => self.grace.max(self.restore_grace),
                SpacePressure::Low | SpacePressure::Critical if whole => Duration::ZERO,
                SpacePressure::None | SpacePressure::Low | SpacePressure::Critical => self.grace,
            };
            let is_dispensable = whole || (pressure == SpacePressure::Critical && !may_be_needed);
            if config.primary.is_some() && is_dispensable && now.since(since) >= grace {
                *stage = RemovalStage::DeletingRow;
                due.push(*pg);
            }
        }
        due
    }

    /// Cancels the removal of a replica whose PG is placed here again, unless the deletion of its data has begun.
    pub(crate) fn cancel_removal(&mut self, pg: PgId) {
        if !self.is_partially_deleted(pg) {
            self.stages.remove(&pg);
        }
    }

    /// Schedules the deletion of data without a configuration row that was found during a PG split.
    pub(crate) fn mark_partially_deleted(&mut self, pg: PgId) {
        self.stages.insert(pg, RemovalStage::DeletingData);
    }

    /// Returns the PGs that have a stale replica here.
    pub(crate) fn pgs(&self) -> impl Iterator<Item = PgId> {
        self.stages.keys().copied()
    }

    /// Delays a stale replica's deletion by another grace period, because it still acts in an earlier PG configuration.
    fn postpone(&mut self, pg: PgId, now: MonotonicTime) {
        self.stages.insert(pg, RemovalStage::GracePeriod { since: now });
    }

    /// Records that a stale replica's configuration row is durably deleted. Returns `true` if the data goes next,
    /// `false` if the PG returned to this device meanwhile.
    fn mark_row_deleted(&mut self, pg: PgId) -> bool {
        match self.stages.get_mut(&pg) {
            Some(stage @ RemovalStage::DeletingRow) => {
                *stage = RemovalStage::DeletingData;
                true
            }
            Some(RemovalStage::GracePeriod { .. } | RemovalStage::DeletingData) | None => false,
        }
    }

    /// Returns a PG whose stale replica on this device may have its data deleted now.
    pub(crate) fn next_to_purge(&self, map: &ClusterMap) -> Option<PgId> {
        // Never destroy a replica that the map lists as in sync, even without a row. It does not serve, and will be
        // removed from the set.
        let in_sync = |pg: &PgId| map.pgs.get(pg).is_some_and(|config| config.member(self.own).is_some());
        let mut dropping =
            self.stages.iter().filter(|(_, stage)| **stage == RemovalStage::DeletingData).map(|(pg, _)| *pg);
        if self.is_map_trusted(map) { dropping.find(|pg| !in_sync(pg)) } else { None }
    }

    /// Records that this device's stale replica of `pg` is completely deleted.
    fn mark_purged(&mut self, pg: PgId) {
        self.stages.remove(&pg);
    }

    fn is_map_trusted(&self, map: &ClusterMap) -> bool {
        map.revision != Revision(0) && map.revision >= self.registered && !map.recovering
    }
}

/// Returns whether a PG has all its replicas and shards, and whether its stripes may need a former holder's (E12).
fn redundancy(map: &ClusterMap, config: &PgConfig) -> (bool, bool) {
    let Some(coding) = &config.coding else { return (config.in_sync.len() >= config.replicas.len(), false) };
    let (k, m) = (coding.scheme.data_shards as usize, coding.scheme.parity_shards as usize);
    let complete = complete_positions(map, config);
    (config.in_sync.len() > m && complete >= k + m, complete < k)
}

fn is_placed_here(own: DeviceId, config: &PgConfig) -> bool {
    config.replicas.contains(&own) || config.member(own).is_some()
}

/// Returns the PGs that have data on disk but no configuration row, that is, partially deleted replicas.
pub(crate) fn partially_deleted_pgs(data: impl Iterator<Item = PgId>, rows: impl Iterator<Item = PgId>) -> Vec<PgId> {
    let rows: BTreeSet<PgId> = rows.collect();
    data.filter(|pg| !rows.contains(pg)).collect()
}

impl StaleReplicaGc {
    /// Scans for stale replicas and starts deleting the configuration rows of those whose grace period is over.
    pub(crate) fn scan(
        &mut self,
        env: &Env,
        store: &mut Store,
        pgs: &PgTable,
        configs: &mut PersistedConfigs,
        resync: &ResyncThrottle,
        now: MonotonicTime,
    ) {
        let rows: HashMap<PgId, ClusterGeneration> = configs.rows().collect();
        // A stale PG's configuration row is deleted even if it has no data; data without a row is already being
        // deleted.
        let held = rows.into_iter().collect::<BTreeMap<_, _>>();
        let stats = store.stats();
        let free_units = (stats.free_bytes(0) / u64::from(pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE)) as u32;
        let spare = resync.device_spare_units(store) as u32;
        let pressure = match resync.seal_reserve_units(store) as u32 {
            0 => SpacePressure::from_units(stats.units_total, free_units, spare),
            // A coded pool may be nearly full in its steady state, but is in trouble once its writers stop.
            reserve if free_units <= spare + reserve => SpacePressure::Critical,
            _ => SpacePressure::from_units(stats.units_total, free_units, spare).min(SpacePressure::Low),
        };
        let map = &env.map;
        for pg in self.select_due(now, map, &held, pressure) {
            let epoch = map.pgs.get(&pg).map(|config| config.epoch);
            // The new configuration may not be durable yet (safety rule S19), in which case the core still has its old
            // role.
            let left = pgs.get(&pg).is_none_or(|replica| {
                let status = replica.core.status();
                Some(status.epoch) == epoch && matches!(status.role, RoleName::Joiner | RoleName::Outside)
            });
            if !left {
                self.postpone(pg, now);
                continue;
            }
            tracing::info!(
                %pg, device = %env.own.device,
                "deleting a stale replica: the PG has moved to other devices"
            );
            configs.remove_row(pg);
            let forgotten = self.row_deleted.clone();
            // Sending the deletion's result fails only if the device's event loop has ended.
            store.delete_config(pg, Box::new(move |result| drop(forgotten.send((pg, result)))));
        }
    }

    /// Handles the result of deleting a stale replica's configuration row. An error means that the database has failed.
    pub(crate) fn on_row_deleted(&mut self, store: &mut Store, pgs: &mut PgTable, (pg, result): RowDeleted) {
        match result {
            Ok(()) => {
                if self.mark_row_deleted(pg) {
                    // The replica is being deleted, so a state machine created later for this PG must start empty.
                    pgs.discard_recovered(pg);
                }
            }
            Err(error) => store.on_persist_failed(error),
        }
    }

    /// Deletes one batch of a stale replica's chunks. The caller has checked that no change is waiting for journal
    /// space. Returns the PG if its replica is now completely deleted.
    pub(crate) fn purge_batch(&mut self, env: &Env, store: &mut Store, pgs: &mut PgTable) -> Option<PgId> {
        let pg = self.next_to_purge(&env.map)?;
        match store.drop_some(pg, PURGE_BATCH) {
            Ok(DropProgress::Some | DropProgress::Last) => {}
            Ok(DropProgress::All) => {
                tracing::info!(%pg, device = %env.own.device, "stale replica deleted");
                pgs.discard_recovered(pg);
                self.mark_purged(pg);
                pgs.push(pg, Event::ReplicaDeleted);
                return Some(pg);
            }
            Err(error) => tracing::warn!(%pg, %error, "cannot delete a stale replica yet; will retry"),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb;

    use super::*;
    use crate::{
        device::MemoryDevice,
        store::{
            BlockRange, Client, Lane, MemoryMeta, OpenReport, OrderedWrite, Origin, PersistedConfig, Run, Store,
            StoreConfig,
        },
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
    fn space_pressure_skips_the_grace_period_of_a_redundant_replica() {
        assert_eq!(
            new_gc().select_due(at(0), &map(10, 1, &[2, 3], &[2, 3]), &held(1), SpacePressure::Low),
            [test_pg()]
        );
        assert!(
            !is_removed(&map(10, 1, &[2, 3], &[2]), 1, 600, SpacePressure::Low),
            "a degraded PG may need the replica"
        );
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
        let (moved, back) = (map(10, 1, &[2, 3], &[2, 3]), map(11, 1, &[1, 3], &[3]));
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

    const CONFIG: StoreConfig = StoreConfig::new(testing::CLUSTER, pflex_proto::ids::SdsId(1));

    /// Returns a disk with three chunks of the PG and, if `row` is set, its configuration row.
    async fn disk_with_a_replica(row: bool) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
        let (device, meta) = testing::disk();
        let (mut store, _) = Store::open(Arc::clone(&device) as Arc<_>, Arc::clone(&meta) as Arc<_>, CONFIG).unwrap();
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
        Store::open(disk.0, disk.1, CONFIG).unwrap().1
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
        assert_eq!(
            (removed.pgs.len(), removed.configs.len()),
            (0, 0),
            "the next incarnation has no trace of the replica"
        );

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
}
