//! Recovery after a restore from backup (S19): collects the placement group (PG) configurations that SDSs knew, and
//! adopts them when the recovery ends.
//!
//! Until then no PG is served or placed. `in_sync` explains which configuration is chosen, and why.

mod abandoned;
pub(super) mod catalog;
mod fault_domains;
mod holders;
pub(super) mod late_servers;
pub(super) mod late_trees;
pub(super) mod newer_pools;
pub(super) mod trees;

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{
    ClusterGeneration, DeviceId, DeviceUuid, Epoch, Incarnation, Member, PgId, PgIndex, PoolId, ProcessId, SdsId,
    VolatilityId, VolumeId, VtreeId,
};

use super::{
    CommandRejection, Effect, done,
    pg::{member_of, split::listed},
    validate::{self, invalid, not_found},
};
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        erasure::scheme_of,
        feature,
        limits::{MAX_COPIES, MAX_PGS_PER_POOL, MAX_REPORTED_PGS, MAX_REPORTED_VOLUMES, MAX_UNKNOWN_PGS},
        model::{Cluster, Device, KnownConfig, Pg, PgReports, Sds, Volume, VolumeData},
        rebuild::moves::ReplicaAssignment,
        recovery::in_sync::{ReplicaChoice, choose, is_still_valid},
        rows::config::ConfigRow,
    },
};

/// The PG count that a device's store uses for a pool.
#[derive(Clone, Copy)]
struct StorePgCount {
    pool: PoolId,
    pg_count: u32,
}

impl StorePgCount {
    /// Returns the PG count that the device's store uses for `pool`, or 0 if the device did not report one.
    fn for_pool(self, pool: PoolId) -> u32 {
        if pool == self.pool { self.pg_count } else { 0 }
    }
}

impl feature::Recovery {
    /// Records one part of a device's report of its state before the restore. Ignores devices that are no longer
    /// awaited.
    pub(super) fn report_pgs(&mut self, report: &proto::ReportGroups) -> Effect {
        let object = format!("sds {}", report.sds);
        let sds = self.sds_registering_as(&report.sds).ok_or_else(|| not_found("sds", &report.sds))?.id;
        let process = validate::process(&object, &report.process_id)?;
        let incarnation = validate::incarnation(&object, report.incarnation)?;
        let generation = self.cluster().map(|cluster| cluster.generation).unwrap_or_default();
        if generation != ClusterGeneration(report.generation) {
            let what = format!(
                "its report is for cluster generation {}, but the cluster is at generation {generation} (each \
                     restore of the MDM metadata starts a new one)",
                report.generation
            );
            return Err(CommandRejection::new(ErrorCode::ReportFirst, object, what));
        }
        if report.groups.len() > MAX_REPORTED_PGS {
            return Err(validate::limit(object, MAX_REPORTED_PGS, "placement groups in one report"));
        }
        if report.vtrees.len() > MAX_REPORTED_VOLUMES {
            return Err(validate::limit(object, MAX_REPORTED_VOLUMES, "volumes in one report"));
        }
        let uuid = DeviceUuid::from_slice(&report.device_uuid).map_err(|why| invalid(&object, why.to_string()))?;
        let known = self.names.devices.get(&uuid).and_then(|id| self.devices.get(*id));
        let device = match known {
            Some(device) if device.sds != sds => {
                let what = format!("device {} belongs to server {}", device.id, device.sds);
                return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
            }
            Some(device) if incarnation < device.incarnation => {
                let what =
                    format!("incarnation {incarnation} of device {} is older than {}", device.id, device.incarnation);
                return Err(CommandRejection::new(ErrorCode::Stale, object, what));
            }
            Some(device) if !device.awaited => return done(device.id.get()),
            Some(device) => device.id,
            // A device that was added after the backup is unknown to the restored state, and keeps its id.
            None if self.is_device_newer_than_backup(DeviceId(report.device_id)) => DeviceId(report.device_id),
            None => return done(report.device_id),
        };
        let groups: Vec<(PgId, KnownConfig)> =
            report.groups.iter().map(|raw| known_config(&object, raw)).collect::<Result<_, _>>()?;
        let store_count = StorePgCount { pool: PoolId(report.sorted_pool_id), pg_count: report.pg_count };
        let trees = self.reported_trees(&object, report)?;
        let counts = self.required_pg_counts(&object, store_count, &groups)?;
        let groups = self.reports_for_children(groups, store_count, &counts);
        let is_unknown = |pg: &PgId| {
            let placed = self.pgs_of(pg.pool).next().is_some();
            placed && counts.get(&pg.pool).is_some_and(|count| pg.index.get() < *count)
        };
        let unknown = groups.iter().filter(|(pg, _)| !self.pg_reports.contains(*pg) && !is_unknown(pg)).count();
        if unknown > 0 && self.unknown_pgs().count() + unknown > MAX_UNKNOWN_PGS {
            return Err(validate::limit(object, MAX_UNKNOWN_PGS, "placement groups that are not in the backup"));
        }
        for (pool, count) in counts {
            while self.pools.get(pool).is_some_and(|pool| pool.pg_count < count) {
                self.pgs_mut().split_pool_once(pool);
            }
        }
        for (pg, known) in self.screen_late_report(report, device, groups) {
            if !self.pg_reports.contains(pg) {
                self.put(PgReports { pg, base: None, by: BTreeMap::new() });
            }
            self.update::<PgReports>(pg, |reports| {
                // After a restore, a device that retries its report sends the same PG configuration or a newer one.
                let newer = reports.by.get(&device).is_none_or(|before| before.order() <= known.order());
                if newer {
                    reports.by.insert(device, known);
                }
            });
        }
        self.store_reported_trees(trees);
        self.recover_pool(sds, store_count.pool, store_count.pg_count);
        self.record_volumes_with_data(report);
        if report.last {
            self.update::<Device>(device, |device| device.reported_by = Some(process));
            self.reopen_if_complete(device);
        }
        done(device.get())
    }

    /// Records which volumes a device has data for, even if the device was declared lost and reports after the
    /// recovery.
    fn record_volumes_with_data(&mut self, report: &proto::ReportGroups) {
        let awaits_data = |volume: &&Volume| volume.data != VolumeData::Presumed;
        let trees = report.vtrees.iter().map(|tree| VtreeId(*tree));
        let found: Vec<VolumeId> = trees
            .flat_map(|tree| self.snapshots().volumes_of_tree(tree).filter(awaits_data))
            .map(|volume| volume.id)
            .collect();
        for id in found {
            self.update::<Volume>(id, |volume| volume.data = VolumeData::Presumed);
        }
        if report.last
            && !report.names_vtrees
            && let Some(cluster) = self.cluster().cloned()
        {
            self.put(ConfigRow::Cluster(Cluster { volumes_unnamed: true, ..cluster }));
        }
    }

    /// After a restore, flags volumes for which no device reported any data, unless a device of their pool is absent or
    /// some device listed no volumes.
    fn mark_volumes_without_data(&mut self) {
        let named = self.cluster().is_some_and(|cluster| !cluster.volumes_unnamed);
        let away = self.devices.values().filter(|device| device.awaited && self.catalog_recovery().is_some());
        let incomplete: BTreeSet<PoolId> = away.filter_map(|device| device.pool).collect();
        let sought: Vec<VolumeId> =
            self.volumes.values().filter(|volume| volume.data == VolumeData::Sought).map(|volume| volume.id).collect();
        for id in sought {
            self.update::<Volume>(id, |volume| {
                let is_missing = named && !incomplete.contains(&volume.pool);
                volume.data = if is_missing { VolumeData::Missing } else { VolumeData::Presumed };
            });
        }
    }

    /// Returns the PG count that each reported pool must have. A higher count in the device's store means that the pool
    /// was split after the backup (S25). A device without replicas still reports the count for its own pool. After the
    /// recovery the counts can no longer change.
    fn required_pg_counts(
        &self,
        object: &str,
        store_count: StorePgCount,
        groups: &[(PgId, KnownConfig)],
    ) -> Result<BTreeMap<PoolId, u32>, CommandRejection> {
        let pg_count = store_count.pg_count;
        if pg_count != 0 && (!pg_count.is_power_of_two() || pg_count > MAX_PGS_PER_POOL) {
            return Err(invalid(object, format!("its store has an invalid number of placement groups: {pg_count}")));
        }
        let mut counts = BTreeMap::new();
        let pg_pools = groups.iter().map(|(pg, _)| pg.pool);
        for pool in pg_pools.chain([store_count.pool]).filter_map(|pool| self.pools.get(pool)) {
            self.pgs().check_store_pg_count(object, pool, store_count.for_pool(pool.id))?;
            counts.insert(pool.id, pool.pg_count.max(store_count.for_pool(pool.id)));
        }
        Ok(counts)
    }

    /// Copies each report from a device that missed a PG split to all children of the reported PG.
    fn reports_for_children(
        &self,
        groups: Vec<(PgId, KnownConfig)>,
        store_count: StorePgCount,
        counts: &BTreeMap<PoolId, u32>,
    ) -> Vec<(PgId, KnownConfig)> {
        let mut all = Vec::with_capacity(groups.len());
        for (pg, known) in groups {
            // A device's store without PG split support uses the pool's initial PG count.
            let store_count = match store_count.for_pool(pg.pool) {
                0 => self.pools.get(pg.pool).map_or(0, |pool| pool.first_pg_count),
                count => count,
            };
            let count = counts.get(&pg.pool).copied().unwrap_or_default();
            let children = if pg.index.get() < store_count { pg.index.get()..count } else { 0..0 };
            let others = children.step_by(store_count.max(1) as usize).skip(1);
            let others = others.map(|index| (PgId { index: PgIndex(index), ..pg }, known.clone()));
            all.extend(others);
            all.push((pg, known));
        }
        all
    }

    /// Returns whether an unknown device id may have been allocated after the backup was taken and before the cluster
    /// was restored from it.
    pub(super) fn is_device_newer_than_backup(&self, id: DeviceId) -> bool {
        self.device_ids_after_the_backup().is_some_and(|ids| ids.contains(&id.get())) && !self.devices.contains(id)
    }

    /// Returns the device ids that may have been allocated between the backup and the restore, or `None` if there was
    /// no restore.
    pub fn device_ids_after_the_backup(&self) -> Option<std::ops::RangeInclusive<u32>> {
        let last = self.cluster()?.devices_of_backup?.get();
        Some(last.saturating_add(1)..=last.saturating_add(State::RESTORE_SKIP_SHORT))
    }

    /// Rejects the registration of an SDS that has not reported the state of its devices from before the restore.
    pub(super) fn check_has_reported(
        &self,
        sds: &Sds,
        process: ProcessId,
        devices: impl Iterator<Item = DeviceId>,
    ) -> Result<(), CommandRejection> {
        let awaited = devices.filter_map(|id| self.devices.get(id)).filter(|device| device.awaited);
        let silent = awaited.filter(|device| device.reported_by != Some(process));
        let silent: Vec<String> = silent.map(|device| device.id.to_string()).collect();
        if silent.is_empty() {
            return Ok(());
        }
        let what = format!(
            "the cluster was restored from a backup, and devices {} have not reported their previous state; \
                 restart the server",
            silent.join(", ")
        );
        Err(CommandRejection::new(ErrorCode::ReportFirst, format!("sds {}", sds.name), what))
    }

    /// Marks an SDS and its `opened` devices as having returned after a restore from backup. Devices mapped to `true`
    /// came back empty, which voids their reports (S13).
    pub(super) fn mark_present(&mut self, sds: SdsId, opened: &BTreeMap<DeviceId, bool>) {
        self.update::<Sds>(sds, |sds| sds.awaited = false);
        for (id, emptied) in opened {
            let awaited = self.devices.get(*id).is_some_and(|device| device.awaited);
            self.update::<Device>(*id, |device| {
                device.awaited = false;
                device.reported_by = None;
            });
            if *emptied {
                self.forget_reports_of(*id);
            }
            if awaited && !self.is_recovering() {
                self.exclude_stale_replicas(*id);
                self.forget_reports_of(*id);
            }
        }
    }

    /// What devices reported about a PG after a restore applies to both halves of its split (safety rule S19).
    pub(super) fn inherit_reports(&mut self, parent: PgId, child: PgId) {
        if let Some(reports) = self.pg_reports.get(parent).cloned() {
            self.put(PgReports { pg: child, ..reports });
        }
    }

    fn forget_reports_of(&mut self, device: DeviceId) {
        let rows: Vec<PgId> =
            self.pg_reports.values().filter(|row| row.by.contains_key(&device)).map(|row| row.pg).collect();
        for pg in rows {
            self.update::<PgReports>(pg, |reports| drop(reports.by.remove(&device)));
            let forgotten = |row: &PgReports| row.by.is_empty() && row.base.is_none();
            if self.pg_reports.get(pg).is_some_and(forgotten) {
                self.remove::<PgReports>(pg);
            }
        }
    }

    /// Handles a device that was declared lost and returns after the recovery. In PGs where its replica is no longer
    /// valid, the in-sync set is changed to name a dead incarnation of it, so that it cannot serve.
    fn exclude_stale_replicas(&mut self, device: DeviceId) {
        let lost: Vec<PgId> = self
            .pgs
            .values()
            .filter(|pg| pg.config.member(device).is_some())
            .filter(|pg| !is_still_valid(self.pg_reports.get(pg.id), device))
            .map(|pg| pg.id)
            .collect();
        for id in lost {
            let Some(pg) = self.pgs.get(id) else { continue };
            let mut in_sync = pg.config.in_sync.clone();
            let primary = pg.config.primary;
            in_sync.iter_mut().filter(|member| member.device == device).for_each(invalidate_incarnation);
            self.pgs_mut().open_epoch(id, in_sync, primary);
            self.update::<Pg>(id, |pg| {
                // A replica that lost data must not be recorded as having all acknowledged writes (S11).
                let mut others = std::mem::take(&mut pg.fallbacks);
                others.retain(|fallback| fallback.device != device);
                pg.update_fallbacks(others);
                pg.prune_lost_unflushed();
            });
        }
    }

    /// Returns the SDSs that have not reported their PGs since the restore from backup, or that have a device that has
    /// not.
    pub fn awaited_sds(&self) -> BTreeSet<SdsId> {
        let sds = self.sds.values().filter(|sds| sds.awaited).map(|sds| sds.id);
        sds.chain(self.devices.values().filter(|device| device.awaited).map(|device| device.sds)).collect()
    }

    /// Returns the PGs that devices reported after a restore from backup but that the restored state does not contain.
    pub fn unknown_pgs(&self) -> impl Iterator<Item = &PgReports> {
        self.pg_reports.values().filter(|row| row.base.is_none() && !self.pgs.contains(row.pg))
    }

    /// Returns the configuration that a PG would get if the recovery from a backup ended now.
    pub fn choice_for(&self, pg: PgId) -> Option<ReplicaChoice> {
        choose(self.pg_reports.get(pg)?, |device| self.devices.get(device).is_some_and(|device| !device.awaited))
    }

    /// Ends the recovery from a backup: each PG gets the newest reported configuration, with the replicas that are
    /// valid in it. Every SDS that has not reported must be declared lost by name.
    pub(super) fn end_recovery(&mut self, end: &proto::EndRecovery) -> Effect {
        let Some(cluster) = self.cluster().filter(|cluster| cluster.recovering).cloned() else {
            return self.end_wait_for_servers(&end.without);
        };
        if self.awaits_first_catalog() {
            let what = "cannot end the recovery: no server has sent its catalog (saved cluster map) yet; start the \
                 servers (those of release 0.3.0 keep no catalog and need a backup)";
            return Err(CommandRejection::new(ErrorCode::Precondition, "cluster", what));
        }
        let mut awaited = self.awaited_sds();
        let mut unknown_holders = self.unknown_holders();
        let without: BTreeSet<&String> = end.without.iter().collect();
        for name in without.into_iter().filter(|name| !unknown_holders.remove(*name)) {
            let sds = self.sds_by_name(name).ok_or_else(|| not_found("sds", name))?.id;
            if !awaited.remove(&sds) {
                let what = "it has reported with all its devices; leave it out of --without";
                return Err(CommandRejection::new(ErrorCode::Precondition, format!("sds {name}"), what));
            }
        }
        if !awaited.is_empty() {
            let missing: Vec<String> =
                awaited.iter().map(|sds| format!("{} not reported", self.describe_awaited_sds(*sds))).collect();
            let without: Vec<String> = awaited
                .iter()
                .filter_map(|sds| self.sds.get(*sds))
                .map(|sds| format!("--without {}", sds.name))
                .collect();
            let volumes = match self.volumes_depending_on(&awaited).as_slice() {
                [] => String::new(),
                names => format!(", and these volumes have data nowhere else: {}", listed(names)),
            };
            let what = format!(
                "{} since the restore{volumes}; start the missing servers, or join their reinstalled hosts; only \
                     if their disks are lost for good, continue with {} (devices that have reported still count)",
                missing.join(", "),
                without.join(" ")
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, "cluster", what));
        }
        // A device's report may have split a pool's PGs after a process without PG split support registered.
        let split_pools: Vec<PoolId> = self.pools.values().filter(|pool| pool.is_split()).map(|pool| pool.id).collect();
        split_pools.into_iter().try_for_each(|pool| self.pgs().check_split_support(pool))?;
        self.check_layer_support_for_reports()?;
        self.check_recovered_pools_have_holders()?;
        Self::check_holders_known(unknown_holders)?;
        // Must precede `adopt_reported_config`, which treats the replicas of a never-used pool differently.
        self.mark_reported_pools_used();
        let groups: Vec<PgId> = self.pgs.values().map(|pg| pg.id).collect();
        for pg in groups {
            self.adopt_reported_config(pg);
        }
        self.place_recovered_pools();
        self.put(ConfigRow::Cluster(Cluster { recovering: false, ..cluster }));
        self.close_incomplete_pools();
        let pools = self.pools.keys().collect();
        self.adopt_trees(&pools, &pools);
        self.raise_heads(&self.trees.keys().collect());
        self.mark_volumes_without_data();
        let all: BTreeSet<DeviceId> = self.devices.values().map(|device| device.id).collect();
        self.pgs_mut().reconfigure_for_liveness(&all, &BTreeMap::new());
        let unused: Vec<PoolId> = self.pools.values().filter(|pool| !pool.used).map(|pool| pool.id).collect();
        for pool in unused {
            self.pgs_mut().place_if_unplaced(pool);
        }
        self.drop_settled_reports();
        self.drop_reported_trees();
        done(0_u64)
    }

    /// Returns whether the restored cluster knows no device yet, and so cannot tell which servers to wait for.
    pub fn awaits_first_catalog(&self) -> bool {
        let is_empty = |it: &Cluster| it.catalogs.is_some() && it.revision_of_backup.get() == 0;
        self.cluster().is_some_and(is_empty) && self.devices.is_empty()
    }

    /// Returns the volumes of all pools in which some PG has in-sync replicas only on `servers`.
    fn volumes_depending_on(&self, servers: &BTreeSet<SdsId>) -> Vec<String> {
        let is_there = |member: &Member| self.devices.get(member.device).is_some_and(|it| servers.contains(&it.sds));
        let needs = |choice: ReplicaChoice| choice.valid.is_empty() && choice.unreported.iter().any(is_there);
        let pools: BTreeSet<PoolId> =
            self.pgs.keys().filter(|pg| self.choice_for(*pg).is_some_and(needs)).map(|pg| pg.pool).collect();
        self.volumes.values().filter(|volume| pools.contains(&volume.pool)).map(|volume| volume.name.clone()).collect()
    }

    /// Returns the start of a message about a missing SDS: `server s3 (devices 4, 5) has`.
    pub fn describe_awaited_sds(&self, sds: SdsId) -> String {
        let devices: Vec<String> =
            self.devices_of(sds).filter(|device| device.awaited).map(|device| device.id.to_string()).collect();
        let name = self.audit().server_phrase(sds);
        if devices.is_empty() { format!("{name} has") } else { format!("{name} (devices {}) has", devices.join(", ")) }
    }

    /// Gives a PG the configuration chosen from what its devices reported after a restore, with an epoch above every
    /// reported one.
    pub(super) fn adopt_reported_config(&mut self, id: PgId) {
        let Some(pg) = self.pgs.get(id).cloned() else { return };
        let Some(choice) = self.choice_for(id) else { return };
        let reports = self.pg_reports.get(id);
        let device_configs = || reports.into_iter().flat_map(|reports| reports.by.values());
        // A pool that never had volumes has no data, so its replicas are identical even if no device reported them.
        let untouched = device_configs().next().is_none() && self.pools.get(id.pool).is_some_and(|pool| !pool.used);
        let epoch = device_configs().map(|known| known.epoch).max().unwrap_or_default().max(pg.config.epoch);
        let volatility =
            device_configs().map(|known| known.volatility).max().unwrap_or_default().max(pg.config.volatility);
        let ReplicaAssignment { replicas, leaving } = match pg.scheme() {
            None => self.replicas_as_reported(&pg, &choice.newest).into(),
            Some(scheme) => self.holders_as_reported(id.pool, scheme, Some(&choice.newest), &pg.replicas),
        };
        let assigned = Pg { replicas: replicas.clone(), leaving, ..pg.clone() };
        let here = |device: &DeviceId| assigned.has_replica_on(*device);

        let mut in_sync: Vec<Member> = match untouched {
            true => pg.config.in_sync.iter().filter(|member| here(&member.device)).copied().collect(),
            false => choice
                .valid
                .iter()
                .filter(|device| here(device))
                .filter_map(|d| self.pgs().current_member(*d))
                .collect(),
        };
        if in_sync.is_empty() {
            // The PG is unavailable until one of the replicas that have not reported returns.
            in_sync = choice
                .unreported
                .iter()
                .filter(|member| here(&member.device))
                .filter_map(|m| self.awaited_member(m))
                .collect();
        }
        if in_sync.is_empty() {
            // No replica has the data. The in-sync set must not be empty, so name a dead incarnation.
            let named = choice.newest.in_sync.iter().chain(&pg.config.in_sync).map(|member| member.device);
            in_sync = named
                .chain(replicas.iter().copied())
                .filter(here)
                .filter_map(|d| self.pgs().current_member(d))
                .take(1)
                .collect();
            in_sync.iter_mut().for_each(invalidate_incarnation);
        }
        for member in &in_sync {
            // The in-sync set may name a newer incarnation of the device than the backup has. Record it, because a
            // device's incarnation must never decrease (S2).
            self.update::<Device>(member.device, |device| {
                device.incarnation = device.incarnation.max(member.incarnation)
            });
        }
        self.update::<Pg>(id, |pg| {
            pg.replicas = replicas;
            pg.leaving = leaving;
            pg.lost_unflushed.clear();
            pg.config.epoch = epoch.next();
            pg.config.in_sync = in_sync;
            pg.config.primary = None;
            pg.config.volatility = volatility.next();
            pg.forced = false;
            pg.activate();
        });
        self.keep_primary_if_alive(id, choice.newest.primary);
        let chosen = KnownConfig { epoch: choice.newest.epoch, ..choice.newest };
        self.update::<PgReports>(id, |reports| reports.base = Some(chosen));
    }

    /// After a restore from backup, keeps a PG's previous primary if it is alive and in sync.
    fn keep_primary_if_alive(&mut self, id: PgId, primary: Option<DeviceId>) {
        let Some(pg) = self.pgs.get(id) else { return };
        let member = primary.and_then(|device| pg.config.member(device));
        if member.is_some_and(|member| self.is_alive(member)) {
            self.update::<Pg>(id, |pg| pg.config.primary = primary);
        }
    }

    /// Returns an in-sync replica whose device has not reported since the restore, in its newest known incarnation, or
    /// `None` if the device is unknown.
    fn awaited_member(&self, member: &Member) -> Option<Member> {
        let device = self.devices.get(member.device)?;
        Some(Member { sds: device.sds, incarnation: member.incarnation.max(device.incarnation), ..*member })
    }

    /// Drops what devices reported after the restore, except for PGs that still have no primary.
    fn drop_settled_reports(&mut self) {
        let awaited = |pg: &Pg| pg.config.primary.is_none();
        let settled: Vec<PgId> = self
            .pg_reports
            .values()
            .filter(|row| self.pgs.get(row.pg).is_none_or(|pg| !awaited(pg)))
            .map(|row| row.pg)
            .collect();
        for pg in settled {
            self.remove::<PgReports>(pg);
        }
    }
}

pub(super) fn in_sync_devices_first<'a>(
    in_sync: &'a [Member],
    replicas: &'a [DeviceId],
) -> impl Iterator<Item = DeviceId> + 'a {
    let members = in_sync.iter().map(|member| member.device);
    let others = replicas.iter().copied().filter(|device| in_sync.iter().all(|member| member.device != *device));
    members.chain(others)
}

/// Makes an entry of an in-sync set name a dead incarnation of its device. The device stays assigned to the PG, but no
/// longer counts as in sync.
pub(super) fn invalidate_incarnation(member: &mut Member) {
    member.incarnation = Incarnation(member.incarnation.get().saturating_sub(1));
}

fn known_config(object: &str, raw: &proto::GroupReport) -> Result<(PgId, KnownConfig), CommandRejection> {
    let most = MAX_COPIES as usize * 2;
    let erasure = scheme_of(raw.erasure).map_err(|why| invalid(object, why.to_string()))?;
    let leaving = erasure.and((raw.leaving_device_id != 0).then_some(DeviceId(raw.leaving_device_id)));
    let devices = raw.replica_device_ids.len();
    let fits = erasure.map_or(devices <= most, |it| devices == it.total_shards() + usize::from(leaving.is_some()));
    if raw.index >= MAX_PGS_PER_POOL || raw.in_sync.len() > most || !fits {
        return Err(invalid(object, format!("its report of placement group {}.{} is invalid", raw.pool_id, raw.index)));
    }
    let pg = PgId { pool: PoolId(raw.pool_id), index: PgIndex(raw.index) };
    let known = KnownConfig {
        generation: ClusterGeneration(raw.generation),
        epoch: Epoch(raw.epoch),
        primary: (raw.primary_device_id != 0).then_some(DeviceId(raw.primary_device_id)),
        in_sync: raw.in_sync.iter().map(member_of).collect(),
        replicas: raw.replica_device_ids.iter().copied().map(DeviceId).collect(),
        volatility: VolatilityId(raw.volatility),
        served: raw.served,
        erasure,
        leaving,
    };
    Ok((pg, known))
}
