//! Invariants of one state transition: compares each changed row with its value before the command.

use super::*;

impl feature::Invariants {
    /// Checks the transition made by the current command: counters only grow, and no in-sync data is dropped.
    pub(in crate::state) fn check_step(&self) -> Result<(), String> {
        // Adopting a server's stored cluster map replaces rows as a restore does, so the result is not a normal
        // transition (safety rule S19).
        if self.has_adopted_catalog() {
            return Ok(());
        }
        // The end of a recovery chooses new in-sync sets (safety rule S19), and a pool without volumes has no data to
        // lose.
        let chosen = self.config.changes().any(|(key, ..)| key == crate::state::rows::config::ConfigKey::Cluster);
        // The return of servers that were declared lost also chooses new in-sync sets, for PGs that have had no primary
        // since the restore.
        let had_base = self.pg_reports.changes().filter(|(_, before, _)| before.is_some_and(|it| it.base.is_some()));
        let is_released = self
            .devices
            .changes()
            .any(|(_, was, is)| was.zip(is).is_some_and(|(a, b)| a.awaited && !b.awaited && !b.alive));
        let had_base: BTreeSet<PgId> = had_base.map(|(id, ..)| id).collect();
        let is_reopened = |id: PgId| {
            is_released && (had_base.contains(&id) || self.pg_reports.get(id).is_some_and(|it| it.base.is_some()))
        };
        let holds_data =
            |id: PgId| !chosen && !is_reopened(id) && self.pools.get(id.pool).is_some_and(|pool| pool.used);
        for (id, before, now) in self.pgs.changes() {
            if let Some(now) = now.filter(|_| !chosen && !is_reopened(id)) {
                self.check_new_replicas(before, now)?;
            }
            if let (Some(before), Some(now)) = (before, now) {
                if holds_data(id) {
                    self.check_holders_step(before, now)?;
                }
                let reassigned = before.config.in_sync.iter().filter(|member| !now.replicas.contains(&member.device));
                let come = now.config.in_sync.iter().filter(|member| before.config.member(member.device).is_none());
                // When the replica count is lowered, or a coded PG's move ends, a full in-sync set remains.
                let is_coded_move = before.coding.is_some() && before.leaving.is_some();
                let surplus = (now.replica_count() < before.replica_count() || is_coded_move)
                    && now.config.in_sync.len() == now.replica_count();
                hold!(
                    !holds_data(id) || surplus || (is_coded_move && now.forced) || reassigned.count() <= come.count(),
                    "pg {id} reassigned an in-sync replica"
                );
                // The source of a replica move leaves only if that does not reduce redundancy.
                let gone = before.leaving.filter(|id| before.has_replica_on(*id) && !now.replicas.contains(id));
                hold!(
                    gone.is_none()
                        || !holds_data(id)
                        || now.forced
                        || now.config.in_sync.len() >= before.config.in_sync.len().min(before.replica_count()),
                    "pg {id} has fewer replicas after a move"
                );
                let old = &before.config;
                let new = &now.config;
                // Without a new epoch, a PG may change only by activation of its configuration or by a restart of its
                // fallback replicas (safety rule S11). Former holders are no part of the configuration.
                let former = before.former_holders().collect();
                let same = Pg {
                    coding: now.coding.clone().map(|coding| crate::state::model::Coding { former, ..coding }),
                    fallbacks: before.fallbacks.clone(),
                    lost_unflushed: before.lost_unflushed.clone(),
                    verification: before.verification,
                    ..now.clone()
                } == *before;
                let devices = |pg: &Pg| pg.fallbacks.iter().map(|member| member.device).collect::<Vec<_>>();
                if same && (now.is_activated() || devices(now) == devices(before)) {
                    continue;
                }
                // A replica enters the in-sync set only if it already had all acknowledged writes, or a serving primary
                // resynced it.
                let known = |member: &Member| before.is_complete_on(member.device);
                hold!(
                    !holds_data(id) || now.forced || before.is_activated() || new.in_sync.iter().all(known),
                    "pg {id} adds a replica while its configuration is not activated"
                );
                hold!(new.epoch > old.epoch, "pg {id} changed from epoch {} to {}", old.epoch, new.epoch);
                hold!(new.volatility >= old.volatility, "the volatility id of pg {id} decreased");
                // Either an in-sync replica kept its unflushed writes, or the volatility id changes to tell clients of
                // their loss (safety rule S14).
                let kept =
                    |member: &Member| old.in_sync.contains(member) && !before.lost_unflushed.contains(&member.device);
                let policy = self.pools.get(id.pool).map(|pool| pool.write_policy);
                hold!(
                    policy != Some(WritePolicy::Writeback)
                        || !holds_data(id)
                        || new.primary.is_none()
                        || new.volatility > old.volatility
                        || new.in_sync.iter().any(kept),
                    "pg {id} lost its unflushed writes and kept volatility id {}",
                    new.volatility
                );
            }
        }
        self.check_pg_split()?;
        self.check_holder_absences()?;
        for (id, before, now) in self.devices.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(now.incarnation >= before.incarnation, "device {id} went back to an older incarnation");
                let lost = before.alive && !now.alive;
                hold!(!lost || now.down_since.is_some(), "device {id} went down without a timestamp");
                // `down_since` restarts when the SDS leaves maintenance, or the device moves to another.
                let sds = now.sds;
                let missed = Some(self.log_time());
                let left = |sds: &crate::state::model::Sds| {
                    sds.maintenance.is_some() && !self.topology().is_in_maintenance(sds.id)
                };
                let left = self.sds.changes().any(|(id, was, _)| id == sds && was.is_some_and(left));
                if (left || before.sds != now.sds) && now.down_since == missed {
                    continue;
                }
                let aged = !before.alive && !now.alive && before.down_since != now.down_since;
                hold!(!aged, "device {id} changed the time at which it went down");
            }
        }
        for (id, before, now) in self.sds.changes() {
            let maintained = |sds: Option<&crate::state::model::Sds>| sds.is_some_and(|sds| sds.maintenance.is_some());
            if maintained(before) || !maintained(now) {
                continue;
            }
            let here = || self.pgs.values().filter(|pg| pg.config.in_sync.iter().any(|member| member.sds == id));
            for pg in here() {
                hold!(
                    !self.topology().replicas_serving_without(pg, id).is_empty(),
                    "sds {id} entered maintenance with the only replica of pg {}",
                    pg.id
                );
            }
            for pg in here() {
                let is_primary = pg.config.primary.and_then(|device| self.topology().sds_of(device)) == Some(id);
                hold!(!is_primary, "sds {id} entered maintenance as the primary of pg {}", pg.id);
            }
        }
        for (_, before, now) in self.jobs.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(!before.is_finished(), "rebuild {} changed after it was done", now.id);
                hold!(now.pgs_done >= before.pgs_done, "the progress of rebuild {} decreased", now.id);
            }
        }
        for (id, before, now) in self.volumes.changes() {
            if let (Some(before), Some(now)) = (before, now) {
                hold!(now.epoch >= before.epoch, "volume {id} went back to an older epoch");
                hold!(now.pool == before.pool || now.vtree > before.vtree, "volume {id} changed its pool");
            }
        }
        self.check_layers_step()
    }

    /// Checks that no replica is placed in a fault domain that keeps another replica of its PG (invariant I5).
    fn check_new_replicas(&self, before: Option<&Pg>, now: &Pg) -> Result<(), String> {
        // The child of a split has its parent's replicas, which `check_pg_split` checks.
        if before.is_none() && self.pgs.changes().any(|(id, before, _)| id.pool == now.id.pool && before.is_some()) {
            return Ok(());
        }
        let domain = |id: DeviceId| self.devices.get(id).map(|device| self.rebuild().fault_domain_of(device));
        for new in now.final_replicas().filter(|id| before.is_none_or(|before| !before.replicas.contains(id))) {
            let sharing = now.final_replicas().filter(|other| domain(*other) == domain(new)).count();
            hold!(sharing == 1, "pg {} got two replicas in one fault domain", now.id);
        }
        Ok(())
    }

    /// Checks that all PGs of a pool split at once, in a new epoch, and each child has the configuration of its parent
    /// (safety rule S25).
    fn check_pg_split(&self) -> Result<(), String> {
        for (id, before, now) in self.pools.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            let name = &now.name;
            let was = before.pg_count;
            let is = now.pg_count;
            hold!(before.first_pg_count == now.first_pg_count, "pool {name} changed its initial PG count");
            if was == is {
                continue;
            }
            hold!(was < is, "pool {name} went from {was} PGs to {is}");
            let opened = self.pgs.changes().filter(|(pg, before, now)| {
                pg.pool == id && before.zip(*now).is_some_and(|(before, now)| before.config.epoch < now.config.epoch)
            });
            let placed = self.pgs_of(id).filter(|pg| pg.id.index.get() < was).count();
            hold!(opened.count() == placed, "pool {name} was split and has PGs in an old epoch");
            for pg in self.pgs_of(id) {
                let parent = PgId { index: PgIndex(pg.id.index.get() & (was - 1)), ..pg.id };
                let same = self.pgs.get(parent).is_some_and(|parent| Pg { id: pg.id, ..parent.clone() } == *pg);
                hold!(same, "pg {} differs from its parent pg {parent}", pg.id);
            }
        }
        Ok(())
    }
}
