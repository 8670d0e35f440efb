//! Pools that were made or placed after the backup, and have trees with volumes (S19, L13).
//!
//! A volume of the backup may have moved there, and its old pool has nothing of it any more. Devices know the id of their pool and
//! its groups, but not its name or settings. So the pool comes back as `restored-ID`, with the write policy `sync`.
//!
//! **Invariant:** no copy counts as in sync unless the reports say so. A group of which nothing is known stays unavailable.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{DeviceId, Epoch, Member, PgId, PgIndex, PoolId, Revision, SdsId, VolatilityId},
    rebuild::RebuildPolicy,
};

use super::recovery::{devices_first, leave_behind};
use crate::state::{
    State,
    limits::{MAX_COPIES, MAX_POOLS},
    model::{KnownConfig, Pg, Pool, ServingSet, WritePolicy},
};

impl State {
    /// Devices that have in-sync copies by the reports, and that the restored state does not have.
    pub fn unknown_devices(&self) -> BTreeSet<DeviceId> {
        let choices = self.group_reports.keys().filter_map(|pg| self.choice_for(pg));
        let named = choices.flat_map(|choice| choice.silent).map(|member| member.device);
        named.filter(|device| !self.devices.contains(*device)).collect()
    }

    /// Makes the pool that a reporting device is sorted for, if it is missing and has volumes. It gets its groups at the end.
    pub(super) fn recover_pool(&mut self, sds: SdsId, id: PoolId, pg_count: u32) {
        let is_missing = !self.pools.contains(id) && id <= self.counters().pool && pg_count != 0;
        if !is_missing || self.pools.len() >= MAX_POOLS || !self.pools_with_reported_volumes().contains(&id) {
            return;
        }
        let Some(domain) = self.sds.get(sds).map(|sds| sds.domain) else { return };
        let mut names = (u64::from(id.get())..).map(|number| format!("restored-{number}"));
        let name = names.find(|name| self.pool_by_name(name).is_none()).expect("there are more numbers than pools");
        self.pools.put(Pool {
            id,
            domain,
            name,
            copies: 1,
            pg_count,
            first_pg_count: pg_count,
            write_policy: WritePolicy::Sync,
            used: true,
            left_alone: false,
            filling: None,
            no_place: None,
            frozen: BTreeMap::new(),
            rebuild: RebuildPolicy::default(),
            scrub: None,
        });
    }

    /// A pool that [`Self::recover_pool`] has made, until the recovery ends. No other is used and without groups.
    pub(super) fn pool_being_recovered(&self, id: PoolId) -> Option<&Pool> {
        self.pools.get(id).filter(|pool| pool.used && self.pgs_of(id).next().is_none())
    }

    /// After the groups of the backup are adopted, because a device may have left those for such a pool.
    pub(super) fn place_recovered_pools(&mut self) {
        let wanted = self.pools_with_reported_volumes();
        let unplaced: Vec<Pool> =
            self.pools.values().filter(|pool| self.pgs_of(pool.id).next().is_none()).cloned().collect();
        for pool in unplaced {
            if wanted.contains(&pool.id) {
                self.place_as_reported(&pool);
            }
            if self.pool_being_recovered(pool.id).is_some() {
                // Newer reports say that its volumes were deleted, or none of its devices is here.
                for device in self.devices_in(pool.id) {
                    self.devices.update(device, |device| device.pool = None);
                }
                self.pools.remove(pool.id);
            }
        }
    }

    fn place_as_reported(&mut self, pool: &Pool) {
        let groups: Vec<PgId> = (0..pool.pg_count).map(|index| PgId { pool: pool.id, index: PgIndex(index) }).collect();
        let newest: BTreeMap<PgId, KnownConfig> =
            groups.iter().filter_map(|pg| Some((*pg, self.choice_for(*pg)?.newest))).collect();
        self.claim_devices(pool, &newest.values().flat_map(|known| &known.replicas).copied().collect());
        let spare = self.apart(pool.id, self.devices_in(pool.id).into_iter());
        // A group whose copy was moving has one place too many.
        let reported = newest.values().map(|known| known.replicas.len()).min().unwrap_or(0);
        let copies = reported.min(spare.len()).min(MAX_COPIES as usize);
        if copies == 0 {
            return;
        }
        self.pools.update(pool.id, |pool| (pool.copies, pool.used) = (copies as u32, true));
        for id in groups {
            let known = newest.get(&id).into_iter().flat_map(|known| devices_first(&known.in_sync, &known.replicas));
            let mut replicas = self.apart(pool.id, known.chain(spare.iter().copied()));
            replicas.truncate(copies);
            let mut in_sync: Vec<Member> = replicas.iter().filter_map(|it| self.present_life(*it)).take(1).collect();
            in_sync.iter_mut().for_each(leave_behind);
            // As far ahead as the groups of the backup.
            let (epoch, volatility) = (Epoch(Self::RESTORE_SKIP), VolatilityId(Self::RESTORE_SKIP));
            let config = ServingSet { epoch, primary: None, in_sync, volatility };
            let (since, holders, forgot) = (Revision(0), Vec::new(), BTreeSet::new());
            self.pgs.put(Pg { id, replicas, config, since, forced: false, leaving: None, holders, forgot });
            self.adopt(id);
        }
    }

    /// Gives a pool those of the devices that no other group needs.
    fn claim_devices(&mut self, pool: &Pool, named: &BTreeSet<DeviceId>) {
        let needed: BTreeSet<DeviceId> = self.pgs.values().flat_map(|pg| &pg.replicas).copied().collect();
        for id in named.difference(&needed) {
            let server = self.devices.get(*id).and_then(|device| self.sds.get(device.sds));
            if server.is_some_and(|server| server.domain == pool.domain) {
                self.devices.update(*id, |device| {
                    if device.pool.replace(pool.id) != Some(pool.id) && !device.lent {
                        device.draining = None;
                    }
                });
            }
        }
    }

    pub(super) fn devices_in(&self, pool: PoolId) -> Vec<DeviceId> {
        self.devices.values().filter(|device| device.pool == Some(pool)).map(|device| device.id).collect()
    }

    fn pools_with_reported_volumes(&self) -> BTreeSet<PoolId> {
        self.trees_after_backup().filter(|known| !known.volumes.is_empty()).map(|known| known.tree.pool).collect()
    }
}
