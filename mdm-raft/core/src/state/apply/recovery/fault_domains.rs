//! Chooses among the replicas of a reported configuration, which has too many if a replica was moving.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, PoolId};

use crate::state::State;

impl State {
    /// Filters `devices`, the candidates for a PG that had `replicas`. Replicas that a moved disk has put in one fault
    /// domain all stay, because either may have the only data (safety rule S37).
    pub(super) fn replicas_to_keep(
        &self,
        pool: PoolId,
        replicas: &[DeviceId],
        copies: usize,
        devices: impl Iterator<Item = DeviceId>,
    ) -> Vec<DeviceId> {
        match self.colocated_among(replicas.iter().copied().take(copies)) {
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
        devices.retain(|id| self.devices.get(*id).is_some_and(|device| domains.insert(self.fault_domain_of(device))));
        devices
    }

    /// Filters `devices` to those in the pool, each once.
    pub(super) fn devices_of_pool(&self, pool: PoolId, devices: impl Iterator<Item = DeviceId>) -> Vec<DeviceId> {
        let mut seen = BTreeSet::new();
        devices.filter(|id| self.devices.get(*id).is_some_and(|it| it.pool == Some(pool)) && seen.insert(*id)).collect()
    }
}
