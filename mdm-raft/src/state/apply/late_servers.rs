//! Servers that were given up at the end of a recovery, and return after all (S19).
//!
//! A returning server cannot tell whether the others went on without it. So while a pool has placement groups that nobody has
//! served since the restore, its returning servers report and then wait: until every awaited device of the pool has reported, or
//! the operator gives the rest up again. The newest configuration wins then, in whatever order they came.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, PgId, PoolId, SdsId};

use super::{Effect, Refusal, done, double::listed};
use crate::{
    command::ErrorCode,
    state::{State, model::Device},
};

impl State {
    /// The pools whose returned servers wait for others, each with a sentence that says for whom and what to do.
    pub fn pools_waiting_for_servers(&self) -> Vec<(PoolId, String)> {
        self.waiting_pools().into_iter().map(|pool| (pool, self.describe_wait(pool))).collect()
    }

    /// Whether a server has reported all its awaited devices, and is not registered yet.
    pub fn has_returned(&self, sds: SdsId) -> bool {
        let mut awaited = self.devices_of(sds).filter(|device| device.awaited).peekable();
        awaited.peek().is_some() && awaited.all(|device| device.reported_by.is_some())
    }

    /// Refuses the registration of devices that must wait for the other servers of their pool.
    pub(super) fn not_waiting(&self, sds: &str, devices: impl Iterator<Item = DeviceId>) -> Result<(), Refusal> {
        let awaited = devices.filter_map(|id| self.devices.get(id)).filter(|device| device.awaited);
        let Some(pool) = awaited.filter_map(|device| device.pool).find(|pool| self.holds_back(*pool)) else {
            return Ok(());
        };
        Err(Refusal::new(ErrorCode::ReportFirst, format!("sds {sds}"), self.describe_wait(pool)))
    }

    /// After the report of a device: reopens its pool if no other device is missing.
    pub(super) fn reopen_if_complete(&mut self, device: DeviceId) {
        let pool = self.devices.get(device).and_then(|device| device.pool);
        if let Some(pool) = pool.filter(|pool| self.holds_back(*pool) && self.missing_servers(*pool).is_empty()) {
            self.reopen(pool);
        }
    }

    /// `end-recovery` after the recovery: reopens the waiting pools whose missing servers are all in `without`.
    pub(super) fn give_up_again(&mut self, without: &[String]) -> Effect {
        let without = without.iter().map(|name| Ok(self.named_sds(name)?.id));
        let without = without.collect::<Result<BTreeSet<SdsId>, Refusal>>()?;
        let (ready, blocked): (Vec<_>, Vec<_>) =
            self.waiting_pools().into_iter().partition(|pool| self.missing_servers(*pool).is_subset(&without));
        if ready.is_empty() {
            let what = blocked.first().map_or_else(|| "it is not in recovery".to_owned(), |it| self.describe_wait(*it));
            return Err(Refusal::new(ErrorCode::Precondition, "cluster", what));
        }
        ready.into_iter().for_each(|pool| self.reopen(pool));
        done(0_u64)
    }

    /// Chooses the configurations of the unserved placement groups again, now with the late reports.
    fn reopen(&mut self, pool: PoolId) {
        let unserved: Vec<PgId> = self.pgs_of(pool).filter(|pg| self.is_unserved(pg)).map(|pg| pg.id).collect();
        let devices: BTreeSet<DeviceId> = self.devices_in(pool).into_iter().collect();
        for id in &devices {
            self.devices.update(*id, |device| device.awaited &= device.reported_by.take().is_none());
        }
        unserved.into_iter().for_each(|pg| self.adopt(pg));
        self.settle_pgs(&devices, &BTreeMap::new());
        let served = self.group_reports.values().filter(|row| row.pg.pool == pool && row.base.is_none());
        for pg in served.map(|row| row.pg).collect::<Vec<_>>() {
            self.group_reports.remove(pg);
        }
    }

    fn holds_back(&self, pool: PoolId) -> bool {
        self.catalog_recovery().is_some() && !self.is_recovering() && self.pgs_of(pool).any(|pg| self.is_unserved(pg))
    }

    fn waiting_pools(&self) -> BTreeSet<PoolId> {
        let returned = self.devices.values().filter(|device| device.awaited && device.reported_by.is_some());
        let mut pools: BTreeSet<PoolId> = returned.filter_map(|device| device.pool).collect();
        pools.retain(|pool| self.holds_back(*pool));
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
            "the returned servers of pool {} are waiting for {}, which may have newer data; start them, or give them up with \
             `pflex cluster end-recovery --without {}`",
            self.pools.get(pool).map_or("", |pool| &pool.name),
            listed(&missing),
            missing.join(" --without ")
        )
    }
}
