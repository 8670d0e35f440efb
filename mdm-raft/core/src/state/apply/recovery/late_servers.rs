//! Servers that were declared lost at the end of the recovery from a backup and return later (safety rule S19).
//!
//! A server cannot tell whether the others continued without it. So if the recovery leaves a pool with an unavailable
//! placement group, the pool and its returning servers wait until every missing device of the pool has reported, or the
//! operator declares the rest lost a second time. The newest configuration then wins, regardless of the order of the
//! reports.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Member, PgId, PoolId, SdsId};

use crate::{
    command::ErrorCode,
    state::{
        apply::{CommandRejection, Effect, done, pg::split::listed},
        feature,
        model::{Device, Pg, PgReports},
    },
};

impl feature::Recovery {
    /// Returns the pools that wait for servers to return after a restore from backup, each with a message that names
    /// those servers and the remedy.
    pub fn pools_waiting_for_servers(&self) -> Vec<(PoolId, String)> {
        self.waiting_pools().into_iter().map(|pool| (pool, self.describe_wait(pool))).collect()
    }

    /// Returns whether a server has, since the restore from backup, reported the PGs of all its devices but has not
    /// registered yet.
    pub fn has_returned(&self, sds: SdsId) -> bool {
        let mut awaited = self.devices_of(sds).filter(|device| device.awaited).peekable();
        awaited.peek().is_some() && awaited.all(|device| device.reported_by.is_some())
    }

    /// Refuses the registration of devices that must wait, after a restore from backup, for the other servers of their
    /// pool.
    pub(in crate::state::apply) fn check_pool_not_waiting(
        &self,
        sds: &str,
        devices: impl Iterator<Item = DeviceId>,
    ) -> Result<(), CommandRejection> {
        let awaited = devices.filter_map(|id| self.devices.get(id)).filter(|device| device.awaited);
        let Some(pool) = awaited.filter_map(|device| device.pool).find(|pool| self.is_waiting_for_servers(*pool))
        else {
            return Ok(());
        };
        Err(CommandRejection::new(ErrorCode::ReportFirst, format!("sds {sds}"), self.describe_wait(pool)))
    }

    /// Runs at the end of the recovery from a backup. A pool with an unavailable placement group cannot serve its
    /// volumes anyway, so its other placement groups also stay closed if a missing server may have newer data, which
    /// serving would overwrite.
    pub(in crate::state::apply) fn close_incomplete_pools(&mut self) {
        let away = |pg: &Pg| -> Vec<Member> {
            let silent = self.choice_for(pg.id).into_iter().flat_map(|choice| choice.unreported);
            silent
                .filter(|it| pg.has_replica_on(it.device))
                .filter_map(|it| self.pgs().current_member(it.device))
                .collect()
        };
        let incomplete = self.pgs.values().filter(|pg| self.is_unserved(pg) && !away(pg).is_empty());
        let incomplete: BTreeSet<PoolId> =
            incomplete.map(|pg| pg.id.pool).filter(|pool| self.is_waiting_for_servers(*pool)).collect();
        let open = self.pgs.values().filter(|pg| incomplete.contains(&pg.id.pool) && !self.is_unserved(pg));
        let closed: Vec<_> = open.map(|pg| (pg.id, away(pg))).filter(|(_, away)| !away.is_empty()).collect();
        for (id, away) in closed {
            self.update::<Pg>(id, |pg| (pg.config.in_sync, pg.config.primary) = (away, None));
        }
    }

    /// Lets a pool serve again after a restore from backup if the device that has just reported was its last missing
    /// one.
    pub(in crate::state::apply) fn reopen_if_complete(&mut self, device: DeviceId) {
        let pool = self.devices.get(device).and_then(|device| device.pool);
        if let Some(pool) =
            pool.filter(|pool| self.is_waiting_for_servers(*pool) && self.missing_servers(*pool).is_empty())
        {
            self.reopen(pool);
        }
    }

    /// Handles `end-recovery` after the recovery has ended: reopens the waiting pools whose missing servers are all in
    /// `without`.
    pub(in crate::state::apply) fn end_wait_for_servers(&mut self, without: &[String]) -> Effect {
        let waiting = self.waiting_pools();
        let Some(first) = waiting.first().copied() else {
            return Err(CommandRejection::new(
                ErrorCode::Precondition,
                "cluster",
                "it is not in recovery from a backup, so there is no recovery to end",
            ));
        };
        let without = without.iter().map(|name| Ok(self.named_sds(name)?.id));
        let without = without.collect::<Result<BTreeSet<SdsId>, CommandRejection>>()?;
        let ready: Vec<PoolId> =
            waiting.into_iter().filter(|pool| self.missing_servers(*pool).is_subset(&without)).collect();
        if ready.is_empty() {
            return Err(CommandRejection::new(ErrorCode::Precondition, "cluster", self.describe_wait(first)));
        }
        ready.into_iter().for_each(|pool| self.reopen(pool));
        done(0_u64)
    }

    /// Chooses the in-sync sets again for a pool's PGs that have not served since the restore, now with the reports of
    /// the servers that returned late.
    fn reopen(&mut self, pool: PoolId) {
        let unserved: Vec<PgId> = self.pgs_of(pool).filter(|pg| self.is_unserved(pg)).map(|pg| pg.id).collect();
        let devices: BTreeSet<DeviceId> = self.devices_in(pool).into_iter().collect();
        for id in &devices {
            self.update::<Device>(*id, |device| device.awaited &= device.reported_by.take().is_none());
        }
        unserved.into_iter().for_each(|pg| self.adopt_reported_config(pg));
        self.pgs_mut().reconfigure_for_liveness(&devices, &BTreeMap::new());
        let served = self.pg_reports.values().filter(|row| row.pg.pool == pool && row.base.is_none());
        for pg in served.map(|row| row.pg).collect::<Vec<_>>() {
            self.remove::<PgReports>(pg);
        }
    }

    fn is_waiting_for_servers(&self, pool: PoolId) -> bool {
        self.catalog_recovery().is_some() && !self.is_recovering() && self.pgs_of(pool).any(|pg| self.is_unserved(pg))
    }

    fn waiting_pools(&self) -> BTreeSet<PoolId> {
        let returned = self.devices.values().filter(|device| device.awaited && device.reported_by.is_some());
        let mut pools: BTreeSet<PoolId> = returned.filter_map(|device| device.pool).collect();
        let unserved = self.pg_reports.keys().filter(|id| self.pgs.get(*id).is_some_and(|pg| self.is_unserved(pg)));
        let closed = unserved
            .filter(|id| self.choice_for(*id).is_some_and(|it| !it.valid.is_empty() && !it.unreported.is_empty()));
        pools.extend(closed.map(|id| id.pool));
        pools.retain(|pool| self.is_waiting_for_servers(*pool));
        pools
    }

    fn missing_servers(&self, pool: PoolId) -> BTreeSet<SdsId> {
        let is_missing = |it: &&Device| it.pool == Some(pool) && it.awaited && it.reported_by.is_none();
        self.devices.values().filter(is_missing).map(|device| device.sds).collect()
    }

    fn describe_wait(&self, pool: PoolId) -> String {
        let missing = self.missing_servers(pool).into_iter().filter_map(|sds| self.sds.get(sds));
        let missing: Vec<String> = missing.map(|sds| sds.name.clone()).collect();
        format!(
            "pool {} is waiting for {}, which may have newer data than the servers that have returned; start \
                 them, or continue without them with `pflex cluster end-recovery --without {}`",
            self.pools.get(pool).map_or("", |pool| &pool.name),
            listed(&missing),
            missing.join(" --without ")
        )
    }
}
