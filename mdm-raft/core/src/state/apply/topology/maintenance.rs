//! SDS maintenance mode: an operator stops a server temporarily without triggering a rebuild.
//!
//! The safety condition is checked here, in log order, so no other command can intervene: every placement group (PG)
//! with an in-sync replica on the SDS keeps its pool's minimum of them on live SDSs not in maintenance. The same
//! command moves the SDS's primary roles away; the SDS returns its leases itself. During maintenance its replicas stay
//! assigned however long it is down (`state::rebuild::replacement`), it receives no new replicas, and its
//! outages do not count as flapping (safety rule S23). A coded PG must also keep enough complete holders to seal (E9).
//!
//! Protected maintenance keeps full redundancy. The devices are first drained temporarily (`drain_is_temporary`), so
//! all replicas move elsewhere (`planner::moves`). The SDS enters maintenance when it is empty, which
//! the leader detects (`planner::maintenance`) and apply checks again. On exit the drain ends, and a
//! rebalance refills the devices once they are in service (`State::update_jobs`).

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, Member, PgId, PoolId, SdsId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, pg::count_move},
        feature,
        model::{ChoreKind, Device, Moment, Pg, Sds},
    },
};

/// Maximum number of PGs listed in an error message.
const MAX_LISTED_PGS: usize = 10;

impl feature::Topology {
    /// Puts an SDS into maintenance. Repeating the command repeats the safety check, so an operator can confirm that
    /// stopping the server is still safe.
    pub(in crate::state::apply) fn enter_maintenance(
        &mut self,
        context: Context,
        enter: &proto::EnterMaintenance,
    ) -> Effect {
        let id = self.named_sds(&enter.name)?.id;
        let object = format!("sds {}", enter.name);
        if self.is_recovering() {
            let what = "the cluster is recovering from a backup; try again after `pflex cluster end-recovery`";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        // The restarting server may not be in maintenance, and the end of its restart would end this one.
        if self.nodes().with_chores().any(|(_, chore)| chore.kind() == ChoreKind::Restart) {
            let what = "the upgrade is restarting a daemon; try again after that";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let since = context.moment();
        let preparing = self.sds.get(id).is_some_and(Sds::is_preparing_maintenance);
        if enter.prepared && !preparing {
            return Err(CommandRejection::new(
                ErrorCode::Stale,
                object,
                "it is no longer being prepared for maintenance",
            ));
        }
        if enter.protected && !enter.prepared {
            self.prepare_maintenance(id, since, &enter.used)
                .map_err(|why| CommandRejection::new(ErrorCode::Precondition, object.clone(), why))?;
        }
        if enter.protected && self.replica_count_of_sds(id) > 0 {
            return done(id.get());
        }
        let here: Vec<&Pg> = self.pgs.values().filter(|pg| is_on(pg, id)).collect();
        let alone: Vec<PgId> =
            here.iter().filter(|pg| self.replicas_serving_without(pg, id).is_empty()).map(|pg| pg.id).collect();
        if !alone.is_empty() {
            return Err(CommandRejection::new(ErrorCode::Precondition, object, describe_dependent_pgs(&alone)));
        }
        if let Some(why) = here.iter().find_map(|pg| self.describe_shortage_without(pg, id)) {
            return Err(CommandRejection::new(ErrorCode::Precondition, object, why));
        }
        if let Some(why) = self.erasure().describe_holder_shortage_without(id) {
            return Err(CommandRejection::new(ErrorCode::Precondition, object, why));
        }
        let primary_pgs =
            here.iter().filter(|pg| pg.config.primary.is_some_and(|device| self.sds_of(device) == Some(id)));
        let primary_pgs: Vec<PgId> = primary_pgs.map(|pg| pg.id).collect();
        let mut primaries = self.pgs().primary_counts();
        for group in primary_pgs {
            let Some(pg) = self.pgs.get(group) else { continue };
            let in_sync = pg.config.in_sync.clone();
            let before = pg.config.primary;
            let primary = self.pgs().pick_next_primary(&self.replicas_serving_without(pg, id), &primaries);
            count_move(&mut primaries, before, primary);
            self.pgs_mut().open_epoch(group, in_sync, primary);
        }
        if !self.is_in_maintenance(id) {
            self.update::<Sds>(id, |sds| sds.maintenance = Some(since));
        }
        done(id.get())
    }

    pub(in crate::state::apply) fn enter_maintenance_event(&self, enter: &proto::EnterMaintenance) -> AuditEvent {
        let sds = self.sds_by_name(&enter.name);
        let what = match sds.map_or((false, false), |sds| (sds.is_preparing_maintenance(), sds.protected.is_some())) {
            (true, _) => "is draining for protected maintenance: its replicas move to other devices first",
            (false, true) => "is in maintenance; all its replicas have moved to other servers",
            (false, false) => {
                "is in maintenance: its primaries move to other servers, and its replicas are not rebuilt while it \
                 is down"
            }
        };
        AuditEvent::new("sds.maintenance", format!("sds {}", enter.name), what)
    }

    /// Explains why a PG's writes would wait if SDS `id` stopped (safety rule S29); `None` if they would not.
    fn describe_shortage_without(&self, pg: &Pg, id: SdsId) -> Option<String> {
        let pool = self.pool(pg.id.pool)?;
        let left = self.replicas_serving_without(pg, id).len();
        let remedy = match pool.min_in_sync < pool.copies {
            true => "wait until the other servers are active and in sync",
            false => "use protected maintenance",
        };
        (left < pool.min_in_sync as usize).then(|| {
            format!(
                "placement group {} would have fewer than {} in-sync replicas on active servers, so its writes would \
                 wait; {remedy}, or run `pflex pool set-min-in-sync {} {left}`",
                pg.id, pool.min_in_sync, pool.name
            )
        })
    }

    /// Starts the temporary drain for a protected maintenance. Fails if the other devices cannot take the replicas.
    fn prepare_maintenance(&mut self, id: SdsId, since: Moment, used: &[proto::PoolUse]) -> Result<(), String> {
        let devices: BTreeSet<DeviceId> = self.devices_of(id).map(|device| device.id).collect();
        let copies = self.replica_count_of_sds(id);
        if copies > 0 && self.is_in_maintenance(id) {
            return Err(format!(
                "it is in maintenance and still holds {copies} replicas; run `pflex sds maintenance exit` first"
            ));
        }
        self.rebuild().check_can_evacuate(&devices, used, State::candidates)?;
        if self.sds.get(id).is_some_and(|sds| sds.protected.is_none()) {
            self.update::<Sds>(id, |sds| sds.protected = Some(since));
        }
        for device in &devices {
            if !self.rebuild().is_draining(*device) {
                self.update::<Device>(*device, |device| {
                    device.draining = Some(since);
                    device.drain_is_temporary = true;
                    device.needs_refill = false;
                });
            }
        }
        self.rebuild_mut().cancel_moves_to(&devices);
        // The PGs of pools that hold no data yet are placed again without these devices.
        self.pools_of(&devices).into_iter().for_each(|pool| self.pgs_mut().place_pool(pool));
        Ok(())
    }

    pub(in crate::state::apply) fn exit_maintenance(
        &mut self,
        context: Context,
        exit: &proto::ExitMaintenance,
    ) -> Effect {
        let id = self.named_sds(&exit.name)?.id;
        let Some(sds) = self.sds.get(id).filter(|sds| sds.maintenance.is_some() || sds.protected.is_some()) else {
            let object = format!("sds {}", exit.name);
            return Err(CommandRejection::new(ErrorCode::Precondition, object, "it is not in maintenance"));
        };
        let away = sds.maintenance.is_some();
        self.update::<Sds>(id, |sds| (sds.maintenance, sds.protected) = (None, None));
        let devices: BTreeSet<DeviceId> = self.devices_of(id).map(|device| device.id).collect();
        for device in &devices {
            self.update::<Device>(*device, |device| {
                if away && !device.alive {
                    // The downtime so far was planned, so the delay before a rebuild starts now, at the end of the
                    // maintenance.
                    device.down_since = Some(context.log_time);
                }
                if std::mem::take(&mut device.drain_is_temporary) {
                    device.draining = None;
                    device.needs_refill = true;
                }
            });
        }
        self.rebuild_mut()
            .cancel_moves_from(|state, leaving| devices.contains(&leaving) && !state.rebuild().is_draining(leaving));
        // Pools that hold no data yet may use these devices again.
        self.pools_of(&devices).into_iter().for_each(|pool| self.pgs_mut().place_pool(pool));
        done(id.get())
    }

    pub(in crate::state::apply) fn exit_maintenance_event(exit: &proto::ExitMaintenance) -> AuditEvent {
        AuditEvent::new("sds.maintenance", format!("sds {}", exit.name), "is no longer in maintenance")
    }

    /// Returns the number of replicas assigned to an SDS.
    pub fn replica_count_of_sds(&self, id: SdsId) -> usize {
        self.devices_of(id).map(|device| self.rebuild().replicas_on(device.id)).sum()
    }

    fn pools_of(&self, devices: &BTreeSet<DeviceId>) -> BTreeSet<PoolId> {
        devices.iter().filter_map(|id| self.devices.get(*id)?.pool).collect()
    }

    /// Returns whether an SDS is in maintenance mode.
    pub fn is_in_maintenance(&self, id: SdsId) -> bool {
        self.sds.get(id).is_some_and(|sds| sds.maintenance.is_some())
    }

    /// Returns the in-sync replicas of a PG that keep serving if SDS `id` and all SDSs in maintenance stop.
    pub(in crate::state) fn replicas_serving_without(&self, pg: &Pg, id: SdsId) -> Vec<Member> {
        let stays = |member: &&Member| member.sds != id && self.is_alive(member) && !self.is_in_maintenance(member.sds);
        pg.config.in_sync.iter().filter(stays).copied().collect()
    }

    pub(in crate::state) fn sds_of(&self, device: DeviceId) -> Option<SdsId> {
        self.devices.get(device).map(|device| device.sds)
    }
}

/// Returns whether a PG has an in-sync replica on an SDS.
pub(in crate::state) fn is_on(pg: &Pg, id: SdsId) -> bool {
    pg.config.in_sync.iter().any(|member| member.sds == id)
}

fn describe_dependent_pgs(alone: &[PgId]) -> String {
    let named = alone.iter().take(MAX_LISTED_PGS).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let more = match alone.len().saturating_sub(MAX_LISTED_PGS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let groups = if alone.len() == 1 { "placement group" } else { "placement groups" };
    format!(
        "{groups} {named}{more} would have no in-sync replica on an active server; wait until the other \
             replicas are in sync (`pflex rebuild list`)"
    )
}
