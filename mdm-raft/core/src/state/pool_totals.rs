//! Per-pool totals, such as bytes and missing replicas. They are derived from the tables and never stored.
//!
//! They are updated incrementally, because summing all volumes on each creation would take linear time on every member.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{
    State,
    kept_bytes::KeptBytes,
    model::{Device, Pg, Volume},
    rebuild::missing_replicas::MissingReplicas,
};

/// Totals per pool. A pool whose total is zero has no entry.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct PoolTotals {
    /// Raw bytes of the pool's devices, excluding draining ones.
    pub(super) capacity: BTreeMap<PoolId, u64>,
    /// The total size of the pool's writable volumes.
    pub(super) provisioned: BTreeMap<PoolId, u64>,
    /// The total size of each project's writable volumes.
    pub(super) projects: BTreeMap<String, u64>,
    /// What else counts against the quotas.
    pub(super) kept: KeptBytes,
    /// The number of volume trees with snapshot layers in each pool.
    pub(super) trees: BTreeMap<PoolId, u64>,
    /// Each pool's replicas that are not in sync.
    pub(super) missing: BTreeMap<PoolId, MissingReplicas>,
    /// Each pool's draining devices.
    pub(super) draining: BTreeMap<PoolId, BTreeSet<DeviceId>>,
    /// The number of PGs with a replica move in flight, by source device.
    pub(super) moving: BTreeMap<PoolId, BTreeMap<DeviceId, u32>>,
}

impl PoolTotals {
    /// Computes the per-pool totals from the full tables of the MDM state.
    pub(super) fn compute(state: &State) -> Self {
        let mut sums = Self { kept: KeptBytes::compute(&state.volumes), ..Self::default() };
        for (pool, bytes) in state.devices.values().filter_map(capacity) {
            add(&mut sums.capacity, pool, bytes);
        }
        for device in state.devices.values() {
            sums.update_draining(None, Some(device));
        }
        for volume in state.volumes.values() {
            add(&mut sums.provisioned, volume.pool, volume.provisioned_bytes());
            update_total(&mut sums.projects, None, charge(volume));
        }
        for tree in state.trees.values() {
            add(&mut sums.trees, tree.pool, 1);
        }
        for pg in state.pgs.values() {
            MissingReplicas::update(&mut sums.missing, None, Some(pg));
            sums.update_moving(None, Some(pg));
        }
        sums
    }

    fn update_draining(&mut self, before: Option<&Device>, now: Option<&Device>) {
        let drains = |row: Option<&Device>| row.and_then(|row| row.draining.and(row.pool).map(|pool| (pool, row.id)));
        let before = drains(before);
        let now = drains(now);
        if let Some((pool, device)) = before.filter(|_| before != now)
            && let Some(devices) = self.draining.get_mut(&pool)
        {
            devices.remove(&device);
            if devices.is_empty() {
                self.draining.remove(&pool);
            }
        }
        if let Some((pool, device)) = now {
            self.draining.entry(pool).or_default().insert(device);
        }
    }

    fn update_moving(&mut self, before: Option<&Pg>, now: Option<&Pg>) {
        let moves = |row: Option<&Pg>| row.and_then(|pg| Some((pg.id.pool, pg.leaving?)));
        let before = moves(before);
        let now = moves(now);
        if before == now {
            return;
        }
        if let Some((pool, device)) = now {
            *self.moving.entry(pool).or_default().entry(device).or_default() += 1;
        }
        if let Some((pool, device)) = before
            && let Some(devices) = self.moving.get_mut(&pool)
        {
            if let Some(groups) = devices.get_mut(&device) {
                *groups -= 1;
            }
            devices.retain(|_, groups| *groups > 0);
            if devices.is_empty() {
                self.moving.remove(&pool);
            }
        }
    }
}

/// Returns the device's pool and the capacity that it contributes; `None` if it is draining or unassigned.
fn capacity(device: &Device) -> Option<(PoolId, u64)> {
    device.draining.is_none().then_some((device.pool?, device.capacity.get()))
}

impl State {
    /// Updates the per-pool totals and the index of transfers from the rows that the current command changed.
    pub(super) fn refresh_totals(&mut self) {
        self.refresh_transfers();
        for (_, before, now) in self.devices.changes() {
            update_total(&mut self.totals.capacity, before.and_then(capacity), now.and_then(capacity));
            self.totals.update_draining(before, now);
        }
        for (_, before, now) in self.volumes.changes() {
            let bytes = |row: Option<&Volume>| row.map(|row| (row.pool, row.provisioned_bytes()));
            update_total(&mut self.totals.provisioned, bytes(before), bytes(now));
            update_total(&mut self.totals.projects, before.and_then(charge), now.and_then(charge));
        }
        let changed = self.volumes.changes().flat_map(|(_, before, now)| [before, now]).flatten();
        self.totals.kept.update(&self.volumes, changed);
        for (_, before, now) in self.trees.changes() {
            let one = |row: Option<&super::model::VolumeTree>| row.map(|row| (row.pool, 1));
            update_total(&mut self.totals.trees, one(before), one(now));
        }
        for (_, before, now) in self.pgs.changes() {
            MissingReplicas::update(&mut self.totals.missing, before, now);
            self.totals.update_moving(before, now);
        }
    }
}

fn charge(volume: &Volume) -> Option<(String, u64)> {
    (!volume.project.is_empty()).then(|| (volume.project.clone(), volume.quota_bytes()))
}

fn update_total<K: Ord>(sums: &mut BTreeMap<K, u64>, before: Option<(K, u64)>, now: Option<(K, u64)>) {
    if let Some((pool, bytes)) = now {
        add(sums, pool, bytes);
    }
    if let Some((pool, bytes)) = before
        && let Some(sum) = sums.get_mut(&pool)
    {
        *sum -= bytes;
        if *sum == 0 {
            sums.remove(&pool);
        }
    }
}

/// Adds to a pool's total. Zero creates no entry, so that equal totals give equal maps.
fn add<K: Ord>(sums: &mut BTreeMap<K, u64>, pool: K, bytes: u64) {
    if bytes > 0 {
        *sums.entry(pool).or_default() += bytes;
    }
}
