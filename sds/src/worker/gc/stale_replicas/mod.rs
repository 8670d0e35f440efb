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
//! The PGs of a deleted pool go in the same steps, once the purge of its volumes has emptied them.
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

use pflex_common::{clock::MonotonicTime, map::ClusterMap};
use pflex_proto::{
    ids::{ClusterGeneration, DeviceId, PgId, Revision},
    pg_config::PgConfig,
};
use tokio::sync::mpsc;

use super::deleted_volumes::PURGE_BATCH;
use crate::{
    replication::{Event, RoleName},
    store::{DropProgress, MetaError, shard_pg, views::Purges},
    worker::{
        context::env::Env,
        pacing::resync_throttle::ResyncThrottle,
        pg::{coding::complete_positions, split::missed_split, table::PgTable},
        recovery::configs::PersistedConfigs,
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

/// The result of deleting the persisted PG configurations of stale replicas.
pub(crate) type RowDeleted = (Vec<PgId>, Result<(), MetaError>);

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
            // `held` lacks a row from when its deletion begins.
            let is_held = held.contains_key(pg) || *stage == RemovalStage::DeletingRow;
            *stage == RemovalStage::DeletingData || !given && trusted && is_held
        });
        if !trusted {
            return Vec::new();
        }
        let mut due = Vec::new();
        for (pg, generation) in held {
            let Some(config) = map.pgs.get(pg).filter(|config| !is_placed_here(own, config)) else { continue };
            let stage = self.stages.entry(*pg).or_insert(RemovalStage::GracePeriod { since: now });
            let RemovalStage::GracePeriod { since } = *stage else { continue };
            let is_whole = redundancy(map, config).is_whole;
            let grace = match pressure {
                _ if *generation < map.generation => self.grace.max(self.restore_grace),
                SpacePressure::Low | SpacePressure::Critical if is_whole => Duration::ZERO,
                SpacePressure::None | SpacePressure::Low | SpacePressure::Critical => self.grace,
            };
            if is_dispensable(map, config, pressure) && now.since(since) >= grace {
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

struct Redundancy {
    /// The PG has all its replicas and shards.
    is_whole: bool,
    /// The PG's stripes may need the shards of a former holder (E12).
    lacks_shards: bool,
}

fn redundancy(map: &ClusterMap, config: &PgConfig) -> Redundancy {
    let Some(coding) = &config.coding else {
        return Redundancy { is_whole: config.in_sync.len() >= config.replicas.len(), lacks_shards: false };
    };
    let k = coding.scheme.data_shards as usize;
    let m = coding.scheme.parity_shards as usize;
    let complete = complete_positions(map, config);
    Redundancy { is_whole: config.in_sync.len() > m && complete >= k + m, lacks_shards: complete < k }
}

fn is_dispensable(map: &ClusterMap, config: &PgConfig, pressure: SpacePressure) -> bool {
    let Redundancy { is_whole, lacks_shards } = redundancy(map, config);
    config.primary.is_some() && (is_whole || (pressure == SpacePressure::Critical && !lacks_shards))
}

/// Returns whether the map has neither the PG nor its pool.
pub(crate) fn is_pool_deleted(map: &ClusterMap, pg: PgId) -> bool {
    !map.pools.contains_key(&pg.pool) && !map.pgs.contains_key(&pg)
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
        store: &mut Purges,
        pgs: &PgTable,
        configs: &mut PersistedConfigs,
        resync: &ResyncThrottle,
        now: MonotonicTime,
    ) {
        let rows: HashMap<PgId, ClusterGeneration> = configs.rows().collect();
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
        // A stale PG's configuration row is deleted even if it has no data; data without a row is already being
        // deleted.
        let child_may_go = |pg| map.pgs.get(&pg).is_some_and(|config| is_dispensable(map, config, pressure));
        let may_go = |pg| missed_split(env, store, pg).is_none_or(|mut children| children.all(child_may_go));
        let held = rows.into_iter().filter(|(pg, _)| may_go(*pg)).collect::<BTreeMap<_, _>>();
        // A pool from before a restore may be newer than the backup, and not deleted.
        let is_left_over = |(pg, generation): &(&PgId, &ClusterGeneration)| {
            let is_empty = || store.chunk_count(**pg) + store.chunk_count(shard_pg(**pg)) == 0;
            is_pool_deleted(map, **pg) && self.is_map_trusted(map) && **generation == map.generation && is_empty()
        };
        let mut due: Vec<PgId> = held.iter().filter(is_left_over).map(|(pg, _)| *pg).collect();
        let left_over = due.clone();
        for pg in self.select_due(now, map, &held, pressure) {
            let epoch = map.pgs.get(&pg).map(|config| config.epoch);
            // The new configuration may not be durable yet (safety rule S19), in which case the core still has its old
            // role.
            let left = pgs.get(&pg).is_none_or(|replica| {
                let status = replica.core.status();
                let is_current = Some(status.epoch) == epoch || missed_split(env, store, pg).is_some();
                is_current && matches!(status.role, RoleName::Joiner | RoleName::Outside)
            });
            if !left {
                self.postpone(pg, now);
                continue;
            }
            tracing::info!(
                %pg, device = %env.own.device,
                "deleting a stale replica: the PG has moved to other devices"
            );
            due.push(pg);
        }
        self.stages.extend(left_over.into_iter().map(|pg| (pg, RemovalStage::DeletingRow)));
        due.iter().for_each(|pg| configs.remove_row(*pg));
        // One commit for all: the configurations of a failover would wait behind a sync for each of thousands.
        if !due.is_empty() {
            let forgotten = self.row_deleted.clone();
            let pgs = due.clone();
            // Sending the deletion's result fails only if the device's event loop has ended.
            store.delete_configs(&due, Box::new(move |result| drop(forgotten.send((pgs, result)))));
        }
    }

    /// Handles the result of deleting the rows of stale replicas. An error means that the database has failed.
    pub(crate) fn on_row_deleted(&mut self, store: &mut Purges, pgs: &mut PgTable, (deleted, result): RowDeleted) {
        match result {
            Ok(()) => {
                // The replica is being deleted, so a state machine created later for this PG must start empty.
                deleted.into_iter().filter(|pg| self.mark_row_deleted(*pg)).for_each(|pg| pgs.discard_recovered(pg));
            }
            Err(error) => store.on_persist_failed(error),
        }
    }

    /// Deletes one batch of a stale replica's chunks. The caller has checked that no change is waiting for journal
    /// space. Returns the PG if its replica is now completely deleted.
    pub(crate) fn purge_batch(&mut self, env: &Env, store: &mut Purges, pgs: &mut PgTable) -> Option<PgId> {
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
mod tests;
