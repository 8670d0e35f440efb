//! Missing replicas: assigned replicas that are not in sync. Derived from the placement groups (PGs), never stored.
//!
//! A PG is fully redundant when all its replicas are in sync, alive or not: a sole replica that is down has no source
//! to resync from. The counts depend only on PG rows, so an apply costs time in proportion to its changes.
//!
//! In a coded PG, each device that is not whole counts as a missing replica.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, PoolId};

use crate::state::model::Pg;

/// The missing replicas of one pool.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct MissingReplicas {
    /// Number of the pool's PGs that lack at least one replica.
    pub pgs: u32,
    /// The pool's missing (not in-sync) replicas, by the device that they are assigned to.
    pub by_device: BTreeMap<DeviceId, MissingOnDevice>,
}

/// Counts of missing replicas on one device.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct MissingOnDevice {
    /// Number of missing (not in-sync) replicas assigned to the device.
    pub all: u32,
    /// Missing replicas whose PG has a primary that could resync them.
    pub served: u32,
}

impl MissingOnDevice {
    /// Returns the number of missing replicas whose PG has no primary.
    pub(in crate::state) fn unserved(self) -> u64 {
        u64::from(self.all - self.served)
    }
}

impl Pg {
    /// Returns the replicas that are not in sync. During a replica move only the target counts, and only once the
    /// source is out of sync.
    pub(in crate::state) fn missing_replicas(&self) -> impl Iterator<Item = DeviceId> {
        let has = |device: DeviceId| self.is_whole_on(device);
        let stands_in = self.move_target().filter(|_| self.leaving.is_some_and(has));
        let counts = move |device: &DeviceId| Some(*device) != self.leaving && Some(*device) != stands_in;
        self.replicas.iter().copied().filter(counts).filter(move |device| !has(*device))
    }

    /// Returns whether no replica of the pool is missing.
    pub fn is_fully_redundant(&self) -> bool {
        self.missing_replicas().next().is_none()
    }
}

impl MissingReplicas {
    /// Returns the number of the pool's missing (not in-sync) replicas.
    pub fn total(&self) -> u64 {
        self.by_device.values().map(|copies| u64::from(copies.all)).sum()
    }

    /// Updates the pools' counts of missing replicas for a PG that changed from `before` to `now`.
    pub(in crate::state) fn update(pools: &mut BTreeMap<PoolId, Self>, before: Option<&Pg>, now: Option<&Pg>) {
        for pg in now.into_iter().filter(|pg| !pg.is_fully_redundant()) {
            let pool = pools.entry(pg.id.pool).or_default();
            pool.pgs += 1;
            for device in pg.missing_replicas() {
                let copies = pool.by_device.entry(device).or_default();
                copies.all += 1;
                copies.served += u32::from(pg.config.primary.is_some());
            }
        }
        for pg in before.into_iter().filter(|pg| !pg.is_fully_redundant()) {
            let Some(pool) = pools.get_mut(&pg.id.pool) else { continue };
            pool.pgs -= 1;
            for device in pg.missing_replicas() {
                let Some(copies) = pool.by_device.get_mut(&device) else { continue };
                copies.all -= 1;
                copies.served -= u32::from(pg.config.primary.is_some());
                if copies.all == 0 {
                    pool.by_device.remove(&device);
                }
            }
            // Remove a pool without missing replicas, so that equal counts compare as equal maps.
            if pool.pgs == 0 {
                pools.remove(&pg.id.pool);
            }
        }
    }
}
