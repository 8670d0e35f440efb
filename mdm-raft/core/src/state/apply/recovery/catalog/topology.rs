//! Adopts the domains, pools, servers, devices, placement groups and clients of a server's catalog (its stored cluster
//! map) after a restore from backup.
//!
//! They are treated like rows from a backup: servers and devices must still report, and a placement group's
//! configuration is only the baseline that the reports of its devices are compared with.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::map::{DeviceInfo, PoolInfo};
use pflex_proto::{
    ids::{
        ClusterGeneration, DeviceId, DomainId, Epoch, FaultSetId, Member, NodeId, PgId, PgIndex, PoolId, SdcId, SdsId,
        VolatilityId,
    },
    pg_config::{PgConfig, position_in},
};

use super::{Adoption, claim_name};
use crate::command::LOSSES_VERSION;
use crate::state::{
    State,
    apply::{
        Context,
        recovery::{in_sync_devices_first, invalidate_incarnation},
        validate,
    },
    erasure::scheme_of,
    feature,
    limits::{MAX_COPIES, MAX_PGS_PER_POOL},
    model::{
        Coding, Component, Device, Domain, FailureHistory, FaultSet, Kind, KnownConfig, Pg, PgReports, Pool,
        Registration, Sdc, Sds, ServingSet, WritePolicy,
    },
    rebuild::moves::ReplicaAssignment,
};

impl feature::Recovery {
    pub(super) fn adopt_topology(&mut self, context: Context, adoption: &Adoption<'_>) -> Result<(), String> {
        self.adopt_pools(adoption)?;
        let owners = self.adopt_devices(context, adoption)?;
        self.adopt_servers(adoption, &owners)?;
        self.adopt_domains(adoption)?;
        self.adopt_pgs(context, adoption)?;
        if adoption.recovering {
            self.adopt_clients(adoption)?;
        }
        Ok(())
    }

    fn adopt_pools(&mut self, adoption: &Adoption<'_>) -> Result<(), String> {
        let pools = adoption.catalog.pools.iter().filter(|pool| adoption.pools.contains(&PoolId(pool.id)));
        let pools = pools.map(|pool| PoolInfo::try_from(pool.clone()).map(|pool| (pool.id, pool)));
        let pools: BTreeMap<_, _> = pools.collect::<Result<_, _>>().map_err(|why| why.to_string())?;
        for id in adoption.pools.iter().filter(|id| !pools.contains_key(id) && adoption.predates(id.get())) {
            for pg in self.pgs_of(*id).map(|pg| pg.id).collect::<Vec<_>>() {
                self.remove::<Pg>(pg);
                self.remove::<PgReports>(pg);
            }
            self.remove::<Pool>(*id);
        }
        let mut taken =
            self.pools.values().filter(|it| !pools.contains_key(&it.id)).map(|it| it.name.clone()).collect();
        for (id, pool) in pools {
            if !(1..=MAX_COPIES).contains(&pool.copies) || pool.pg_count > MAX_PGS_PER_POOL {
                return Err(format!("pool {id} has {} copies and {} placement groups", pool.copies, pool.pg_count));
            }
            let before = self.pools.get(id);
            let erasure = scheme_of(pool.erasure).map_err(|why| format!("pool {id} has an {why}"))?;
            if before.is_some_and(|it| it.erasure.is_some() && it.erasure != erasure) {
                return Err(format!("it lacks the erasure scheme of pool {id}"));
            }
            let row = Pool {
                id,
                domain: pool.domain,
                name: claim_name(&mut taken, checked_name(&pool.name)?, id.get()),
                copies: pool.copies,
                erasure,
                compression: pool.compression,
                min_in_sync: pool.min_in_sync.min(pool.copies),
                // Never lower the PG count: a device may have reported a PG split that is newer than this catalog.
                pg_count: before.map_or(0, |it| it.pg_count).max(pool.pg_count),
                first_pg_count: pool.first_pg_count,
                automatic_pgs: before.is_some_and(|it| it.automatic_pgs),
                write_policy: if pool.writeback { WritePolicy::Writeback } else { WritePolicy::Sync },
                used: before.is_some_and(|it| it.used),
                rebalance_cancelled: before.is_some_and(|it| it.rebalance_cancelled),
                thresholds: before.map(|it| it.thresholds).unwrap_or_default(),
                fullness: None,
                placement_problem: None,
                frozen: BTreeMap::new(),
                rebuild: pool.rebuild,
                scrub: before.and_then(|it| it.scrub),
            };
            if row.min_in_sync > 1 || row.erasure.is_some() {
                self.pgs_mut().record_version_of_catalog();
            }
            self.put(row);
        }
        Ok(())
    }

    /// Adopts the devices of a server's catalog into the restored state, and returns the servers that own them.
    fn adopt_devices(&mut self, context: Context, adoption: &Adoption<'_>) -> Result<BTreeSet<SdsId>, String> {
        let in_service = self.pgs.values().filter(|pg| !adoption.pools.contains(&pg.id.pool));
        let in_service: BTreeSet<DeviceId> = in_service.flat_map(|pg| &pg.replicas).copied().collect();
        let is_open = |pool: Option<PoolId>| adoption.recovering || pool.is_some_and(|it| adoption.pools.contains(&it));
        let mut absent: BTreeSet<DeviceId> = self.devices.keys().collect();
        let mut owners = BTreeSet::new();
        for device in &adoption.catalog.devices {
            let device = DeviceInfo::try_from(device.clone()).map_err(|why| why.to_string())?;
            absent.remove(&device.id);
            let before = self.devices.get(device.id);
            if in_service.contains(&device.id) || !(is_open(device.pool) || before.is_some_and(|it| is_open(it.pool))) {
                continue;
            }
            let mut row = before.cloned().unwrap_or_else(|| awaited_device(context, &device));
            if row.uuid != device.uuid {
                return Err(format!("its device {} has a different UUID than the cluster's", device.id));
            }
            if row.pool != device.pool {
                row.pool = device.pool;
                row.draining = None;
                row.drain_is_temporary = false;
                row.needs_refill = false;
            }
            if row.sds != device.sds && row.incarnation < device.incarnation && (row.awaited || adoption.recovering) {
                // The disk has moved since, so whatever its former server has reported is from a stale copy (S37).
                row.draining = row.draining.filter(|_| !row.drain_is_temporary);
                row.sds = device.sds;
                row.awaited = true;
                row.reported_by = None;
                row.drain_is_temporary = false;
                row.set_in_service(false, context.log_time);
                self.forget_reports_of(row.id);
                self.pgs_mut().record_version_of_catalog();
            }
            if row.awaited && row.incarnation < device.incarnation {
                // The device may have been reset since the backup, which restarts its journal.
                row.incarnation = device.incarnation;
                row.journal_groups = 0;
                row.refused = None;
            }
            owners.insert(row.sds);
            self.put(row);
        }
        for id in absent {
            if self.devices.get(id).is_some_and(|it| it.awaited && is_open(it.pool)) && !in_service.contains(&id) {
                self.remove::<Device>(id);
            }
        }
        let without_pool = self.devices.values().filter(|it| it.pool.is_some_and(|pool| !self.pools.contains(pool)));
        for id in without_pool.map(|device| device.id).collect::<Vec<_>>() {
            self.update::<Device>(id, |device| device.pool = None);
        }
        Ok(owners)
    }

    fn adopt_servers(&mut self, adoption: &Adoption<'_>, owners: &BTreeSet<SdsId>) -> Result<(), String> {
        let mut servers: BTreeMap<_, _> = adoption.catalog.sds.iter().map(|sds| (SdsId(sds.id), sds)).collect();
        let names: BTreeSet<&String> = servers.values().map(|sds| &sds.name).collect();
        let with_devices: BTreeSet<SdsId> = self.devices.values().map(|device| device.sds).collect();
        // A server's row is obsolete if the server was removed after the backup, or added again manually before the
        // catalog arrived.
        let is_obsolete = |sds: &&Sds| {
            !servers.contains_key(&sds.id)
                && !with_devices.contains(&sds.id)
                && (sds.awaited || (sds.registration.is_none() && names.contains(&sds.name)))
        };
        for id in self.sds.values().filter(is_obsolete).map(|sds| sds.id).collect::<Vec<_>>() {
            self.remove::<Sds>(id);
            self.topology_mut().remove_component_rows(Component { kind: Kind::Sds, id: id.get() });
        }
        servers.retain(|id, _| adoption.recovering || (owners.contains(id) && !self.sds.contains(*id)));
        let others = self.sds.values().filter(|sds| !servers.contains_key(&sds.id));
        let mut taken = others.flat_map(|sds| sds.former_name.iter().chain([&sds.name])).cloned().collect();
        let mut rows = Vec::new();
        for (id, sds) in servers {
            let name = claim_name(&mut taken, checked_name(&sds.name)?, id.get());
            let domain = DomainId(sds.domain_id);
            let fault_set = Some(FaultSetId(sds.fault_set_id)).filter(|it| it.0 != 0);
            rows.push(match self.sds.get(id).cloned() {
                Some(row) => Sds { name, domain, fault_set, former_name: row.former_name.or(Some(row.name)), ..row },
                None => Sds {
                    id,
                    name,
                    domain,
                    fault_set,
                    registration: None,
                    alive: false,
                    former_name: None,
                    awaited: true,
                    proven_dead: false,
                    maintenance: None,
                    protected: None,
                    node: (sds.node_id != 0).then_some(NodeId(sds.node_id)),
                },
            });
        }
        for row in rows {
            // The server's configuration file may still use the name from the backup.
            let former_name = row.former_name.filter(|name| taken.insert(name.clone()));
            // With an empty registration, a running process is asked to register again instead of being told that a
            // newer process has replaced it.
            let registration = row.registration.or_else(|| with_devices.contains(&row.id).then(Registration::default));
            self.put(Sds { former_name, registration, ..row });
        }
        Ok(())
    }

    /// Adopts a catalog's protection domains and creates the fault sets of the adopted servers. The cluster map has no
    /// fault set names.
    fn adopt_domains(&mut self, adoption: &Adoption<'_>) -> Result<(), String> {
        let mut domains: BTreeMap<_, _> =
            adoption.catalog.domains.iter().map(|it| (DomainId(it.id), &it.name)).collect();
        let used: BTreeSet<DomainId> =
            self.pools.values().map(|pool| pool.domain).chain(self.sds.values().map(|sds| sds.domain)).collect();
        let is_obsolete = |id: &DomainId| {
            adoption.recovering && adoption.predates(id.get()) && !domains.contains_key(id) && !used.contains(id)
        };
        for id in self.domains.keys().filter(is_obsolete).collect::<Vec<_>>() {
            for set in self.fault_sets.values().filter(|set| set.domain == id).map(|set| set.id).collect::<Vec<_>>() {
                self.remove::<FaultSet>(set);
            }
            self.remove::<Domain>(id);
        }
        domains.retain(|id, _| adoption.recovering || (used.contains(id) && !self.domains.contains(*id)));
        let mut taken =
            self.domains.values().filter(|it| !domains.contains_key(&it.id)).map(|it| it.name.clone()).collect();
        for (id, name) in domains {
            self.put(Domain { id, name: claim_name(&mut taken, checked_name(name)?, id.get()) });
        }
        let mut taken = self.fault_sets.values().map(|set| set.name.clone()).collect();
        let sets: BTreeMap<_, _> = self.sds.values().filter_map(|sds| Some((sds.fault_set?, sds.domain))).collect();
        for (id, domain) in sets {
            if !self.fault_sets.contains(id) {
                let name = claim_name(&mut taken, &format!("restored-{id}"), id.get());
                self.put(FaultSet { id, domain, name });
            }
        }
        Ok(())
    }

    fn adopt_pgs(&mut self, context: Context, adoption: &Adoption<'_>) -> Result<(), String> {
        let configs = adoption.catalog.pgs.iter().map(|pg| PgConfig::try_from(pg).map(|config| (config.pg, config)));
        let configs: BTreeMap<_, _> = configs.collect::<Result<_, _>>().map_err(|why| why.to_string())?;
        let generation = ClusterGeneration(adoption.catalog.cluster_generation);
        for pool in adoption.catalog.pools.iter().filter(|pool| adoption.pools.contains(&PoolId(pool.id))) {
            let id = |index| PgId { pool: PoolId(pool.id), index: PgIndex(index) };
            let placed = self.pgs_of(PoolId(pool.id)).count() as u32;
            for index in 0..self.pools.get(PoolId(pool.id)).map_or(0, |pool| pool.pg_count) {
                let Some(config) = configs.get(&id(index % pool.pg_count)) else { continue };
                // After a PG split, what devices reported about the parent PG applies to both children.
                let reported = self.pg_reports.get(id(index.checked_rem(placed).unwrap_or(index)));
                let by = reported.map(|row| row.by.clone()).unwrap_or_default();
                let PgConfig { epoch, primary, in_sync, replicas, volatility, coding, .. } = config.clone();
                let erasure = self.pools.get(PoolId(pool.id)).and_then(|pool| pool.erasure);
                if self.rebuild().colocated_among(replicas.iter().copied().take(pool.copies as usize)).is_some() {
                    self.pgs_mut().record_version_of_catalog();
                }
                let base = KnownConfig {
                    generation,
                    epoch,
                    primary,
                    in_sync,
                    replicas,
                    volatility,
                    served: false,
                    erasure,
                    leaving: coding.and_then(|coding| coding.leaving),
                };
                self.put(self.pg_without_primary(context, id(index), &base, pool.copies as usize));
                self.put(PgReports { pg: id(index), base: Some(base), by });
            }
        }
        Ok(())
    }

    /// Builds a placement group without a primary, with an epoch above all those used before the restore from backup. A
    /// replica move that was in progress is dropped, except in a coded pool.
    fn pg_without_primary(&self, context: Context, id: PgId, known: &KnownConfig, copies: usize) -> Pg {
        let ReplicaAssignment { replicas, leaving } = match known.erasure {
            Some(scheme) => self.holders_as_reported(id.pool, scheme, Some(known), &[]),
            None => {
                let devices = in_sync_devices_first(&known.in_sync, &known.replicas);
                let mut replicas = self.replicas_to_keep(id.pool, &known.replicas, copies, devices);
                replicas.truncate(copies);
                replicas.into()
            }
        };
        let member = |member: &Member| {
            position_in(&replicas, leaving, member.device).filter(|position| *position < copies)?;
            let present = self.pgs().current_member(member.device)?;
            Some(Member { incarnation: member.incarnation.min(present.incarnation), ..present })
        };
        let mut in_sync: Vec<Member> = known.in_sync.iter().filter_map(member).collect();
        if !self.is_recovering() {
            // A registered device would serve at once, before the pool's other servers have reported. So the in-sync
            // set names a dead incarnation of it until the pool is reopened.
            let is_registered = |it: &&mut Member| self.devices.get(it.device).is_some_and(|device| !device.awaited);
            in_sync.iter_mut().filter(is_registered).for_each(invalidate_incarnation);
        }
        let before = self.pgs.get(id).map(|pg| (pg.config.epoch.next(), pg.config.volatility)).unwrap_or_default();
        let config = ServingSet {
            epoch: Epoch(known.epoch.get().saturating_add(State::RESTORE_SKIP)).max(before.0),
            primary: None,
            in_sync,
            volatility: VolatilityId(known.volatility.get().saturating_add(State::RESTORE_SKIP)).max(before.1),
        };
        let fallbacks = Vec::new();
        let lost_unflushed = BTreeSet::new();
        let since = context.revision;
        let coding = known.erasure.map(Coding::unaudited);
        let verification = self.pgs.get(id).map(|pg| pg.verification).unwrap_or_default();
        Pg { id, replicas, config, since, forced: false, leaving, fallbacks, lost_unflushed, coding, verification }
    }

    fn adopt_clients(&mut self, adoption: &Adoption<'_>) -> Result<(), String> {
        let clients: BTreeMap<_, _> = adoption.catalog.sdcs.iter().map(|sdc| (SdcId(sdc.id), sdc)).collect();
        let names: BTreeSet<&String> = clients.values().map(|sdc| &sdc.name).collect();
        // A client's row is obsolete if the client was removed after the backup, or added again manually before the
        // catalog arrived.
        let is_obsolete = |sdc: &&Sdc| {
            !clients.contains_key(&sdc.id)
                && (adoption.predates(sdc.id.get()) || (sdc.registration.is_none() && names.contains(&sdc.name)))
        };
        for id in self.sdcs.values().filter(is_obsolete).map(|sdc| sdc.id).collect::<Vec<_>>() {
            self.remove::<Sdc>(id);
            self.topology_mut().remove_component_rows(Component { kind: Kind::Sdc, id: id.get() });
        }
        let others = self.sdcs.values().filter(|sdc| !clients.contains_key(&sdc.id));
        let mut taken = others.flat_map(|sdc| sdc.former_name.iter().chain([&sdc.name])).cloned().collect();
        // A catalog may lack the last claims. An older MDM, which may apply this command too, adds no margin.
        let has_margin = adoption.recovering && self.position().command_version_used >= LOSSES_VERSION;
        let margin = if has_margin { State::RESTORE_SKIP_CLAIMS } else { 0 };
        let mut rows = Vec::new();
        for (id, sdc) in clients {
            let name = claim_name(&mut taken, checked_name(&sdc.name)?, id.get());
            let known = self.sdcs.get(id).cloned();
            let former_name = known.as_ref().map(|row| row.former_name.clone().unwrap_or_else(|| row.name.clone()));
            let project = adoption.project(&sdc.project, known.as_ref().map(|row| &row.project));
            let mut row = Sdc { id, name, approved: sdc.approved, former_name, project, ..known.unwrap_or_default() };
            // A repeated count would repeat the ids of writes, which the servers would take for retries (S7).
            if let Some((host, role)) = row.nvme_host.as_mut().zip(sdc.nvme) {
                host.claims = host.claims.max(role.claims.saturating_add(margin));
            }
            rows.push(row);
        }
        for row in rows {
            self.put(Sdc { former_name: row.former_name.filter(|name| taken.insert(name.clone())), ..row });
        }
        Ok(())
    }
}

fn checked_name(name: &str) -> Result<&str, String> {
    validate::name("object", name).map(|_| name).map_err(|refusal| refusal.what)
}

fn awaited_device(context: Context, device: &DeviceInfo) -> Device {
    Device {
        id: device.id,
        uuid: device.uuid,
        sds: device.sds,
        pool: device.pool,
        incarnation: device.incarnation,
        capacity: device.capacity,
        // Placeholder until the device registers with its path.
        path: format!("disk {}", device.uuid),
        alive: false,
        failures: FailureHistory::default(),
        awaited: true,
        reported_by: None,
        down_since: Some(context.log_time),
        slow: None,
        faults: None,
        draining: None,
        drain_is_temporary: false,
        needs_refill: false,
        may_have_strays: false,
        journal_groups: 0,
        out_of_space: None,
        refused: None,
    }
}
