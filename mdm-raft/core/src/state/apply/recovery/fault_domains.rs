//! Chooses among the replicas of a reported configuration, which has too many if a replica was moving.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, PoolId};

use super::in_sync_devices_first;
use crate::state::{
    feature,
    model::{KnownConfig, Pg},
    recovery::in_sync::devices_of,
};

impl feature::Recovery {
    /// Returns the devices of a replicated PG whose newest known configuration is `newest`.
    pub(super) fn replicas_as_reported(&self, pg: &Pg, newest: &KnownConfig) -> Vec<DeviceId> {
        // A PG with a move in progress has one extra replica. Keep the in-sync replicas first.
        let copies = pg.replica_count();
        if self.is_usable_replica_set(pg.id.pool, newest, copies) {
            newest.replicas.clone()
        } else {
            let known = Some(newest).filter(|known| known.replicas.len() != copies);
            // The replica count was lowered after the backup: fill up with the backup's replicas.
            let more = pg.replicas.iter().copied().filter(|_| newest.replicas.len() < copies);
            known
                .map(|known| {
                    let devices = in_sync_devices_first(&known.in_sync, &known.replicas).chain(more);
                    self.replicas_to_keep(pg.id.pool, &known.replicas, copies, devices)
                })
                .map(|apart| apart.into_iter().take(copies).collect::<Vec<_>>())
                .filter(|apart| apart.len() == copies)
                .unwrap_or_else(|| match pg.leaving {
                    None => pg.replicas.clone(),
                    Some(_) => self
                        .replicas_to_keep(
                            pg.id.pool,
                            &pg.replicas,
                            copies,
                            in_sync_devices_first(&pg.config.in_sync, &pg.replicas),
                        )
                        .into_iter()
                        .take(copies)
                        .collect(),
                })
        }
    }

    /// Returns whether a reported replica set is usable: `copies` devices of the pool. After a disk was moved they may
    /// share a fault domain.
    fn is_usable_replica_set(&self, pool: PoolId, known: &KnownConfig, copies: usize) -> bool {
        known.replicas.len() == copies
            && devices_of(known).len() == copies
            && self.devices_of_pool(pool, known.replicas.iter().copied()).len() == copies
    }

    /// Filters `devices`, the candidates for a PG that had `replicas`. Replicas that a moved disk has put in one fault
    /// domain all stay, because either may have the only data (safety rule S37).
    pub(super) fn replicas_to_keep(
        &self,
        pool: PoolId,
        replicas: &[DeviceId],
        copies: usize,
        devices: impl Iterator<Item = DeviceId>,
    ) -> Vec<DeviceId> {
        match self.rebuild().colocated_among(replicas.iter().copied().take(copies)) {
            Some(_) => self.devices_of_pool(pool, devices),
            None => self.in_distinct_fault_domains(pool, devices),
        }
    }

    /// Filters `devices` to those in the pool, keeping only the first of each fault domain (I5).
    pub(super) fn in_distinct_fault_domains(
        &self,
        pool: PoolId,
        devices: impl Iterator<Item = DeviceId>,
    ) -> Vec<DeviceId> {
        let mut domains = BTreeSet::new();
        let mut devices = self.devices_of_pool(pool, devices);
        devices.retain(|id| {
            self.devices.get(*id).is_some_and(|device| domains.insert(self.rebuild().fault_domain_of(device)))
        });
        devices
    }

    /// Filters `devices` to those in the pool, each once.
    pub(super) fn devices_of_pool(&self, pool: PoolId, devices: impl Iterator<Item = DeviceId>) -> Vec<DeviceId> {
        let mut seen = BTreeSet::new();
        devices.filter(|id| self.devices.get(*id).is_some_and(|it| it.pool == Some(pool)) && seen.insert(*id)).collect()
    }
}
