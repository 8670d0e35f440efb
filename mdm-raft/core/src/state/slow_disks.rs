//! What follows from a disk's slow mark (`liveness::slow_disks`): whether primaries avoid the disk, and whether it may
//! be drained automatically. Also whether a disk that crawls may be declared down.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{
    DeviceReports, State, feature,
    model::{Device, Pg, Pool, Setting},
};

impl feature::Health {
    /// Returns the slow devices that should have no primaries. None in a pool where most are marked: its other devices
    /// would only be overloaded in turn.
    pub fn avoided_slow_devices(&self) -> BTreeSet<DeviceId> {
        let mut pools: BTreeMap<Option<PoolId>, (usize, Vec<DeviceId>)> = BTreeMap::new();
        for device in self.all_devices().filter(|device| device.alive) {
            let (all, slow) = pools.entry(device.pool).or_default();
            *all += 1;
            slow.extend(device.slow.is_some().then_some(device.id));
        }
        pools.into_values().filter(|(all, slow)| slow.len() * 2 <= *all).flat_map(|(_, slow)| slow).collect()
    }

    /// Returns the devices that have crawled for the stall timeout, and without which every PG would take writes. No
    /// crawling disk counts as a replica, and a pool in which over a quarter crawl is overloaded and keeps them all.
    pub fn dispensable_devices(&self, crawling: &BTreeMap<DeviceId, Duration>) -> BTreeSet<DeviceId> {
        let timeout = Duration::from_millis(self.settings().get(Setting::DeviceStall));
        let is_sound = |device: &Device| {
            device.alive && !crawling.contains_key(&device.id) && !self.topology().is_in_maintenance(device.sds)
        };
        let takes_writes = |pool: &Pool, pg: &Pg| {
            let replicas = pg.config.in_sync.iter().filter_map(|member| self.device(member.device));
            let is_holder = |device: &Device| is_sound(device) && pg.is_complete_holder(device.id);
            replicas.filter(|device| is_sound(device)).count() >= pool.min_in_sync.max(1) as usize
                && (pg.coding.is_none() || self.erasure().positions_in_service(pg, is_holder) >= pool.holders_to_seal())
        };
        let is_dispensable = |id: &DeviceId| {
            let Some(pool) = self.device(*id).and_then(|device| self.pool(device.pool?)) else { return false };
            let devices: Vec<_> = self.all_devices().filter(|device| device.pool == Some(pool.id)).collect();
            let crawlers = devices.iter().filter(|device| crawling.contains_key(&device.id)).count();
            let mut pgs = self.pgs_of(pool.id).filter(|pg| pg.replicas.contains(id));
            crawlers <= (devices.len() / 4).max(1) && pgs.all(|pg| takes_writes(pool, pg))
        };
        crawling.iter().filter(|(_, length)| **length >= timeout).map(|(id, _)| *id).filter(is_dispensable).collect()
    }

    /// Returns the one device to drain now, of those that have stayed slow.
    pub fn slow_device_to_drain(
        &self,
        lasting: impl IntoIterator<Item = DeviceId>,
        reports: &DeviceReports,
    ) -> Option<DeviceId> {
        let may_drain =
            |device: &Device| self.awaits_slow_drain(device) && self.check_slow_drain(device, reports).is_ok();
        lasting.into_iter().find(|id| self.device(*id).is_some_and(may_drain))
    }

    /// Says what the cluster has done about a slow device.
    pub fn describe_slow_device(&self, device: &Device) -> String {
        match self.all_pgs().filter(|pg| pg.config.primary == Some(device.id)).count() {
            _ if device.draining.is_some() && self.rebuild().replicas_on(device.id) == 0 => "it is drained".to_owned(),
            _ if device.draining.is_some() => "it is draining".to_owned(),
            0 => "it has no primaries until it has recovered (slow_disk.recovery_ms)".to_owned(),
            _ if !self.avoided_slow_devices().contains(&device.id) => {
                "its primaries stay, because most devices of its pool are slow".to_owned()
            }
            left => format!("its primaries move away where another replica can take over ({left} left)"),
        }
    }

    /// Says why a slow device cannot be drained although `slow_disk.drain` is on.
    pub fn slow_drain_obstacle(&self, device: &Device, reports: &DeviceReports) -> Option<String> {
        self.awaits_slow_drain(device).then(|| self.check_slow_drain(device, reports).err()).flatten()
    }

    fn awaits_slow_drain(&self, device: &Device) -> bool {
        self.settings().get(Setting::SlowDiskDrain) == 1 && device.slow.is_some() && device.draining.is_none()
    }

    /// Stricter than the checks of an operator's drain, because no one weighs the consequences.
    fn check_slow_drain(&self, device: &Device, reports: &DeviceReports) -> Result<(), String> {
        let pool = device.pool.and_then(|pool| self.pool(pool)).ok_or("it is in no pool")?;
        for other in self.all_devices().filter(|other| other.draining.is_some()) {
            if self.rebuild().replicas_on(other.id) > 0 {
                return Err(format!("device {} is draining", other.id));
            }
            // Otherwise a wrong verdict after each drain could shrink the pool without limit.
            if other.pool == device.pool {
                return Err(format!("the drained device {} is still in its pool", other.id));
            }
        }
        if !self.avoided_slow_devices().contains(&device.id) {
            return Err("most devices of its pool are slow".to_owned());
        }
        if self.usage_of(pool).active < pool.pg_count {
            return Err("its pool is not fully redundant".to_owned());
        }
        self.rebuild().check_can_evacuate(&BTreeSet::from([device.id]), &[], State::candidates)?;
        let space = self.capacity().pool_space(pool, reports);
        if !space.is_measured {
            return Err("the used space of its pool is not known yet".to_owned());
        }
        let stays =
            |other: &Device| other.id != device.id && other.alive && !self.topology().is_in_maintenance(other.sds);
        let percent = u64::from(self.capacity().effective_thresholds(pool.thresholds).nearly_full);
        if space.used.get() >= self.capacity().capacity_on(pool, stays).get() / 100 * percent {
            return Err("its pool would be nearly full without it".to_owned());
        }
        Ok(())
    }
}
