//! Drains: an operator permanently empties a device or a whole SDS. Draining devices receive no replicas, and their
//! replicas move away one by one (`planner::moves`) without reducing the redundancy of any placement
//! group (PG).
//!
//! A drain is first checked, in log order: the remaining devices of each pool must have enough fault domains (invariant
//! I5) and enough capacity for both stored and provisioned data. The check covers every draining device of the pool,
//! including those in protected maintenance, because an empty server may be the only target of an earlier drain. The
//! same check runs when an empty device leaves its pool. Obstacles that arise later are reported by the job
//! (`drain_waits_for`).

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::size::format_size;
use pflex_proto::ids::{DeviceId, PgId, PoolId};

use crate::{
    command::{ErrorCode, proto},
    placement::{self, Candidate},
    state::{
        State,
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        describe_fault_domains, feature,
        limits::OVERCOMMIT_RATIO,
        model::{Device, Pg},
    },
};

/// Maximum number of PGs listed in an error message.
const MAX_LISTED_PGS: usize = 10;

impl feature::Rebuild {
    pub(in crate::state::apply) fn drain(&mut self, context: Context, drain: &proto::Drain) -> Effect {
        let (object, devices) = self.devices_to_drain(drain)?;
        let refuse = |what: &str| Err(CommandRejection::new(ErrorCode::Precondition, object.clone(), what));
        if drain.cancel {
            let own: BTreeSet<DeviceId> =
                devices.iter().copied().filter(|id| self.is_draining_permanently(*id)).collect();
            if own.is_empty() {
                let for_maintenance = devices.iter().any(|id| self.is_draining(*id));
                return refuse(match for_maintenance {
                    false => "it is not draining",
                    true => {
                        "it is draining for a protected maintenance of its server; end that with `pflex sds \
                             maintenance exit`"
                    }
                });
            }
            for id in own {
                // A device in protected maintenance keeps draining until the maintenance ends.
                let for_maintenance = self.devices.get(id).and_then(|device| self.sds.get(device.sds)?.protected);
                self.update::<Device>(id, |device| {
                    (device.draining, device.drain_is_temporary) = (for_maintenance, for_maintenance.is_some())
                });
            }
            self.cancel_moves_from(|state, leaving| {
                devices.contains(&leaving) && !state.rebuild().is_draining(leaving)
            });
            self.place_pools_of(&devices);
        } else {
            if self.is_recovering() {
                return refuse("the cluster is recovering from a backup; try again after `pflex cluster end-recovery`");
            }
            if devices.is_empty() {
                return refuse("it has no devices to drain");
            }
            if let Err(why) = self.check_can_evacuate(&devices, &drain.used, State::candidates_after_maintenance) {
                return refuse(&why);
            }
            self.drain_devices(context, &devices);
        }
        done(0_u64)
    }

    /// Begins a drain that [`check_can_evacuate`](Self::check_can_evacuate) has admitted.
    pub(in crate::state::apply) fn drain_devices(&mut self, context: Context, devices: &BTreeSet<DeviceId>) {
        let since = context.moment();
        for id in devices {
            if !self.is_draining_permanently(*id) {
                self.update::<Device>(*id, |device| {
                    device.draining = Some(since);
                    device.drain_is_temporary = false;
                    device.needs_refill = false;
                });
            }
        }
        self.cancel_moves_to(devices);
        self.place_pools_of(devices);
    }

    /// Places the PGs of pools that hold no data yet again: without drained devices, or with them after a cancel.
    fn place_pools_of(&mut self, devices: &BTreeSet<DeviceId>) {
        let pools: BTreeSet<PoolId> = devices.iter().filter_map(|id| self.devices.get(*id)?.pool).collect();
        pools.into_iter().for_each(|pool| self.pgs_mut().place_pool(pool));
    }

    pub(in crate::state::apply) fn drain_event(drain: &proto::Drain) -> AuditEvent {
        let (kind, object) = match drain.sds.as_str() {
            "" => ("device.drain", format!("device {}", drain.device_id)),
            name => ("sds.drain", format!("sds {name}")),
        };
        let what = match drain.cancel {
            false if drain.slow => "is draining because it stays slow (slow_disk.drain); replace it when it is empty",
            false => "is draining: its replicas move to other devices, and it receives no new ones",
            true => "is no longer draining: replicas that have not moved stay",
        };
        AuditEvent::new(kind, object, what)
    }

    /// Returns whether a device is draining permanently, as opposed to for a protected maintenance of its server.
    fn is_draining_permanently(&self, id: DeviceId) -> bool {
        self.devices.get(id).is_some_and(|device| device.draining.is_some() && !device.drain_is_temporary)
    }

    /// Cancels all replica moves that target these devices.
    pub(in crate::state::apply) fn cancel_moves_to(&mut self, devices: &BTreeSet<DeviceId>) {
        let incoming = |pg: &&Pg| pg.move_target().is_some_and(|device| devices.contains(&device));
        let incoming: Vec<PgId> = self.pgs.values().filter(incoming).map(|pg| pg.id).collect();
        incoming.into_iter().for_each(|pg| self.cancel_replica_move(pg));
    }

    /// Checks that the remaining `candidates` of each pool can take the replicas of `gone` and of all devices that are
    /// already draining. Stored bytes are checked only for pools listed in `used`.
    pub(in crate::state) fn check_can_evacuate(
        &self,
        gone: &BTreeSet<DeviceId>,
        used: &[proto::PoolUse],
        candidates: impl Fn(&State, PoolId) -> Vec<Candidate>,
    ) -> Result<(), String> {
        let used: BTreeMap<PoolId, u64> = used.iter().map(|used| (PoolId(used.pool_id), used.bytes)).collect();
        let pools: BTreeSet<PoolId> =
            gone.iter().filter_map(|id| self.devices.get(*id).and_then(|device| device.pool)).collect();
        pools.into_iter().try_for_each(|pool| {
            let emptied: BTreeSet<DeviceId> =
                self.draining_in(pool).map(|device| device.id).chain(gone.clone()).collect();
            let rest = candidates(self, pool).into_iter().filter(|candidate| !emptied.contains(&candidate.device));
            self.check_pool_can_absorb(pool, &emptied, &rest.collect::<Vec<_>>(), used.get(&pool).copied())
        })
    }

    /// Rejects removing an empty device from its pool if a drain in progress needs it as a target.
    pub(in crate::state::apply) fn check_not_drain_target(&self, id: DeviceId) -> Result<(), CommandRejection> {
        let Some(pool) = self.devices.get(id).and_then(|device| device.pool) else { return Ok(()) };
        let candidates = self.candidates_after_maintenance(pool);
        // Nothing to check: the caller rejects a device that has replicas, and one that cannot receive replicas is no
        // drain target.
        if self.replicas_on(id) > 0 || !candidates.iter().any(|candidate| candidate.device == id) {
            return Ok(());
        }
        self.check_can_evacuate(&BTreeSet::from([id]), &[], State::candidates_after_maintenance)
            .map_err(|why| CommandRejection::new(ErrorCode::Precondition, format!("device {id}"), why))
    }

    fn devices_to_drain(&self, drain: &proto::Drain) -> Result<(String, BTreeSet<DeviceId>), CommandRejection> {
        if drain.sds.is_empty() {
            let id = DeviceId(drain.device_id);
            let object = format!("device {id}");
            self.existing_device(id)?;
            return Ok((object, BTreeSet::from([id])));
        }
        if drain.device_id != 0 {
            return Err(validate::invalid(
                format!("sds {}", drain.sds),
                "give either a server or a device to drain, not both",
            ));
        }
        let id = self.named_sds(&drain.sds)?.id;
        Ok((format!("sds {}", drain.sds), self.devices_of(id).map(|device| device.id).collect()))
    }

    /// Checks that the `rest` of a pool's devices can take all replicas of the `emptied` ones.
    fn check_pool_can_absorb(
        &self,
        pool: PoolId,
        emptied: &BTreeSet<DeviceId>,
        rest: &[Candidate],
        used: Option<u64>,
    ) -> Result<(), String> {
        let Some(row) = self.pools.get(pool) else { return Ok(()) };
        let held: Vec<PgId> =
            self.pgs_of(pool).filter(|pg| pg.replicas.iter().any(|id| emptied.contains(id))).map(|pg| pg.id).collect();
        let Some(first) = held.first() else { return Ok(()) };
        let before = self.draining_in(pool).any(|device| self.replicas_on(device.id) > 0);
        let or_elsewhere = if before { " or on devices that are already draining" } else { "" };
        let domains = placement::fault_domains(rest);
        let copies = row.width();
        if domains < copies {
            let named = held.iter().take(MAX_LISTED_PGS).map(ToString::to_string).collect::<Vec<_>>().join(", ");
            let more = match held.len().saturating_sub(MAX_LISTED_PGS) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            return Err(format!(
                "pool {} needs devices in service on {}, and {domains} would be \
                     left (placement groups {named}{more} have a replica there{or_elsewhere}); add a server first",
                row.name,
                describe_fault_domains(copies)
            ));
        }
        let capacity: u64 = rest.iter().map(|candidate| candidate.capacity.get()).sum();
        if let Some(used) = used.filter(|used| *used > capacity) {
            return Err(format!(
                "pool {} stores {} in all replicas, and its other devices have only {} (placement group \
                     {first} and {} more have a replica there{or_elsewhere}); add a device first",
                row.name,
                format_size(used),
                format_size(capacity),
                held.len() - 1
            ));
        }
        let limit = row.data_bytes(capacity).saturating_mul(OVERCOMMIT_RATIO);
        let provisioned_bytes = self.space_of(row).provisioned.get();
        if provisioned_bytes > limit {
            return Err(format!(
                "pool {} has {} provisioned, and its over-commit limit would drop to {}; add a device first",
                row.name,
                format_size(provisioned_bytes),
                format_size(limit)
            ));
        }
        Ok(())
    }

    /// Cancels replica moves whose source device matches `of`. The targets drop the data copied so far.
    pub(in crate::state::apply) fn cancel_moves_from(&mut self, of: impl Fn(&Self, DeviceId) -> bool) {
        let ends = |pg: &&Pg| pg.leaving.is_some_and(|device| of(self, device));
        let moving: Vec<PgId> = self.pgs.values().filter(ends).map(|pg| pg.id).collect();
        moving.into_iter().for_each(|pg| self.cancel_replica_move(pg));
    }

    /// Cancels a PG's replica move if its target is down. Until the PG's configuration was activated the target had to
    /// stay, because it could still have been chosen as primary (safety rule S11).
    pub(in crate::state::apply) fn cancel_move_if_target_down(&mut self, id: PgId) {
        let is_there = |device| self.devices.get(device).is_some_and(|device| device.alive);
        let lost = self.pgs.get(id).and_then(Pg::move_target).is_some_and(|move_target| !is_there(move_target));
        if lost {
            self.cancel_replica_move(id);
        }
    }

    pub(in crate::state::apply) fn cancel_replica_move(&mut self, id: PgId) {
        let Some(pg) = self.pgs.get(id) else { return };
        let assignment = self.assignment_after_cancel(pg);
        let in_sync = pg.config.in_sync.clone();
        let primary = pg.config.primary;
        self.pgs_mut().open_epoch_with_assignment(id, assignment, in_sync, primary);
    }
}
