//! Recovers pools that were created or placed after the backup and have reported volumes (S19, L13).
//!
//! A volume from the backup may have been moved to such a pool, leaving no data in its old pool. Devices know their
//! pool's id and placement groups (PGs), but not its name or settings. So the pool is recreated as `restored-ID`, with
//! write policy `sync`. The reports of a coded pool name its scheme.
//!
//! **Invariant:** a replica is in sync only if the reports say so. A PG without reports stays unavailable.

use std::collections::{BTreeMap, BTreeSet};

use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{DeviceId, Epoch, Member, PgId, PgIndex, PoolId, Revision, SdsId, VolatilityId},
    pb::Compression,
    rebuild_policy::RebuildPolicy,
};

use super::{in_sync_devices_first, invalidate_incarnation};
use crate::{
    command::ErrorCode,
    state::{
        State,
        apply::CommandRejection,
        erasure::{copies_of, first_min_in_sync},
        feature,
        limits::{MAX_COPIES, MAX_POOLS},
        model::{Coding, Device, KnownConfig, Pg, Pool, ServingSet, Thresholds, WritePolicy},
        rebuild::moves::ReplicaAssignment,
    },
};

impl feature::Recovery {
    /// Returns the devices that have in-sync replicas according to other devices' recovery reports but are missing from
    /// the restored state.
    pub fn unknown_devices(&self) -> BTreeSet<DeviceId> {
        let choices = self.pg_reports.keys().filter_map(|pg| self.choice_for(pg));
        let named = choices.flat_map(|choice| choice.unreported).map(|member| member.device);
        named.filter(|device| !self.devices.contains(*device)).collect()
    }

    /// Recreates the pool of a device that reports after a restore, if the backup lacks the pool and it has volumes.
    /// Its PGs are created when the recovery ends.
    pub(in crate::state::apply) fn recover_pool(&mut self, sds: SdsId, id: PoolId, pg_count: u32) {
        let is_missing = !self.pools.contains(id) && id <= self.counters().pool && pg_count != 0;
        if !is_missing || self.pools.len() >= MAX_POOLS || !self.pools_with_reported_volumes().contains(&id) {
            return;
        }
        let Some(domain) = self.sds.get(sds).map(|sds| sds.domain) else { return };
        let mut names = (u64::from(id.get())..).map(|number| format!("restored-{number}"));
        let name = names.find(|name| self.pool_by_name(name).is_none()).expect("the sequence of names is unbounded");
        self.put(Pool {
            id,
            domain,
            name,
            copies: 1,
            erasure: None,
            compression: Compression::None,
            min_in_sync: 1,
            pg_count,
            first_pg_count: pg_count,
            write_policy: WritePolicy::Sync,
            used: true,
            rebalance_cancelled: false,
            automatic_pgs: false,
            thresholds: Thresholds::default(),
            fullness: None,
            placement_problem: None,
            frozen: BTreeMap::new(),
            rebuild: RebuildPolicy::default(),
            scrub: None,
        });
    }

    /// Returns the pool if [`Self::recover_pool`] created it and the recovery has not ended. Only such pools are used
    /// but have no PGs.
    pub(in crate::state::apply) fn pool_being_recovered(&self, id: PoolId) -> Option<&Pool> {
        self.pools.get(id).filter(|pool| pool.used && self.pgs_of(id).next().is_none())
    }

    /// Rejects ending the recovery while a coded pool whose PGs only the reports know has too few devices for them. A
    /// replicated pool does with fewer copies instead.
    pub(in crate::state::apply) fn check_recovered_pools_have_holders(&self) -> Result<(), CommandRejection> {
        let unplaced = self.pools_with_reported_volumes().into_iter().filter(|id| self.pgs_of(*id).next().is_none());
        for pool in unplaced.filter_map(|id| self.pools.get(id)) {
            let found = self.devices_in(pool.id).len();
            if let Some(scheme) = self.reported_scheme(pool).filter(|scheme| found < scheme.total_shards()) {
                let what = format!(
                    "its scheme, {scheme}, needs {} devices, and it has {found}; start its servers, or add devices",
                    scheme.total_shards()
                );
                return Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {}", pool.name), what));
            }
        }
        Ok(())
    }

    fn reported_scheme(&self, pool: &Pool) -> Option<Scheme> {
        let reports = self.pg_reports.values().filter(|row| row.pg.pool == pool.id);
        pool.erasure.or_else(|| reports.flat_map(|row| row.by.values()).find_map(|known| known.erasure))
    }

    /// Creates the PGs of pools that the backup lacked and devices reported. Must run after the backup's PGs are
    /// adopted, because a device may have changed pools.
    pub(in crate::state::apply) fn place_recovered_pools(&mut self) {
        let wanted = self.pools_with_reported_volumes();
        let unplaced: Vec<Pool> =
            self.pools.values().filter(|pool| self.pgs_of(pool.id).next().is_none()).cloned().collect();
        for pool in unplaced {
            if wanted.contains(&pool.id) {
                self.place_as_reported(&pool);
            }
            if self.pool_being_recovered(pool.id).is_some() {
                // Newer reports show that the pool's volumes were deleted, or none of its devices is present.
                for device in self.devices_in(pool.id) {
                    self.update::<Device>(device, |device| device.pool = None);
                }
                self.remove::<Pool>(pool.id);
            }
        }
    }

    fn place_as_reported(&mut self, pool: &Pool) {
        let groups: Vec<PgId> = (0..pool.pg_count).map(|index| PgId { pool: pool.id, index: PgIndex(index) }).collect();
        let newest: BTreeMap<PgId, KnownConfig> =
            groups.iter().filter_map(|pg| Some((*pg, self.choice_for(*pg)?.newest))).collect();
        self.claim_devices(pool, &newest.values().flat_map(|known| &known.replicas).copied().collect());
        let spare = self.in_distinct_fault_domains(pool.id, self.devices_in(pool.id).into_iter());
        // Infer the pool's replica count from the smallest report: a PG with a replica move has one extra.
        let reported = newest.values().map(|known| known.replicas.len()).min().unwrap_or(0);
        let scheme = self.reported_scheme(pool);
        let copies = scheme.map_or(reported.min(spare.len()).min(MAX_COPIES as usize), |it| copies_of(it) as usize);
        if copies == 0 || scheme.is_some_and(|scheme| self.devices_in(pool.id).len() < scheme.total_shards()) {
            return;
        }
        self.update::<Pool>(pool.id, |pool| {
            pool.copies = copies as u32;
            pool.used = true;
            pool.min_in_sync = pool.min_in_sync.min(pool.copies);
            if let Some(scheme) = scheme.filter(|_| pool.erasure.is_none()) {
                pool.erasure = Some(scheme);
                pool.min_in_sync = first_min_in_sync(scheme);
            }
        });
        for id in groups {
            let known =
                newest.get(&id).into_iter().flat_map(|known| in_sync_devices_first(&known.in_sync, &known.replicas));
            let ReplicaAssignment { replicas, leaving } = match scheme {
                Some(scheme) => self.holders_as_reported(pool.id, scheme, newest.get(&id), &[]),
                None => {
                    let mut replicas = self.in_distinct_fault_domains(pool.id, known.chain(spare.iter().copied()));
                    replicas.truncate(copies);
                    replicas.into()
                }
            };
            let mut in_sync: Vec<Member> =
                replicas.iter().filter_map(|it| self.pgs().current_member(*it)).take(1).collect();
            in_sync.iter_mut().for_each(invalidate_incarnation);
            // Advance the epoch and volatility id as far as those of the backup's PGs, so that no value from before the
            // restore is reused.
            let epoch = Epoch(State::RESTORE_SKIP);
            let volatility = VolatilityId(State::RESTORE_SKIP);
            let config = ServingSet { epoch, primary: None, in_sync, volatility };
            let since = Revision(0);
            let fallbacks = Vec::new();
            let lost_unflushed = BTreeSet::new();
            let coding = scheme.map(Coding::unaudited);
            self.put(Pg {
                id,
                replicas,
                config,
                since,
                forced: false,
                leaving,
                fallbacks,
                lost_unflushed,
                coding,
                verification: Default::default(),
            });
            self.adopt_reported_config(id);
        }
    }

    /// Assigns to `pool` those `named` devices that hold no replica of another PG.
    fn claim_devices(&mut self, pool: &Pool, named: &BTreeSet<DeviceId>) {
        let needed: BTreeSet<DeviceId> = self.pgs.values().flat_map(|pg| &pg.replicas).copied().collect();
        for id in named.difference(&needed) {
            let server = self.devices.get(*id).and_then(|device| self.sds.get(device.sds));
            if server.is_some_and(|server| server.domain == pool.domain) {
                self.update::<Device>(*id, |device| {
                    if device.pool.replace(pool.id) != Some(pool.id) && !device.drain_is_temporary {
                        device.draining = None;
                    }
                });
            }
        }
    }

    pub(in crate::state::apply) fn devices_in(&self, pool: PoolId) -> Vec<DeviceId> {
        self.devices.values().filter(|device| device.pool == Some(pool)).map(|device| device.id).collect()
    }

    fn pools_with_reported_volumes(&self) -> BTreeSet<PoolId> {
        self.trees_after_backup().filter(|known| !known.volumes.is_empty()).map(|known| known.tree.pool).collect()
    }
}
