//! Replica moves. A command lists the moves of one pool and their kind. Each move is a compare-and-set on the placement
//! group (PG) epoch that the planner saw, and raises that epoch if accepted.
//!
//! **Lost**: replaces a replica whose device is out of service. That replica is out of sync and would still be if it
//! returned, so dropping it costs no redundancy. `in_sync` and the primary are unchanged, and the primary resyncs and
//! proposes the new replica like any other (safety rule S3). An in-sync replica never moves this way, alive or not. If
//! no replica is alive, the lost ones hold the only copies of the writes, and they stay assigned until one of them
//! returns and serves. The others then leave the in-sync set and may be replaced.
//!
//! **Keep source**: like a lost replica's move, in a PG whose other move has taken the last fault domain. The source of
//! that move stays instead of the lost replica.
//!
//! **Drain** and **balance**: moves a replica off a live device. The source stays in sync until the target is
//! (`state::rebuild::moves`). Only fully redundant PGs move this way: missing replicas are rebuilt
//! first. Nor does a PG move while its replicas are unverified or differ (`state::verification`).
//!
//! **Separate**: likewise, for a replica that shares its fault domain with another (`state::rebuild::colocation`).
//!
//! **No room**: the primary reports that a live target device has no space for the resync. A move to that device is
//! cancelled. A missing replica gets another target if one exists, and otherwise stays assigned and incomplete. The
//! device receives no replicas for a backoff period (`OutOfSpaceBackoff`), which prevents an endless cycle of moves.
//!
//! The holders of a coded PG move in the same ways, and a new device takes the position of the old one. None is
//! replaced while stripes may need its shards (E12). One that **returns** during its rebuild is listed again
//! (`state::erasure::former`).

use pflex_proto::ids::{DeviceId, Epoch, PgId, PgIndex, PoolId, SdsId};

use crate::{
    command::{Answer, ErrorCode, proto},
    placement::FaultDomain,
    state::{
        apply::{
            CommandRejection, Context, Effect,
            audit::{AuditEvent, object_names::counted_replicas},
            validate,
        },
        feature,
        limits::MAX_MOVES,
        model::{Device, Job, JobKind, OutOfSpaceBackoff, Pg, Pool},
        rebuild::moves::ReplicaAssignment,
    },
};

impl feature::Rebuild {
    /// Applies the replica moves of a command in order. Each is accepted or rejected individually.
    pub(in crate::state::apply) fn move_replicas(&mut self, context: Context, command: &proto::MoveCopies) -> Effect {
        let pool = PoolId(command.pool_id);
        let object = format!("pool {}", self.existing_pool(pool)?.name);
        let kind = command.kind();
        if kind == proto::MoveKind::Unspecified {
            return Err(validate::invalid(object, "the kind of replica move is missing"));
        }
        if command.moves.len() > MAX_MOVES {
            return Err(validate::limit(object, MAX_MOVES, "replica moves in one command"));
        }
        if self.is_recovering() {
            // After a restore from backup, replica locations are known only when the recovery ends (safety rule S19).
            return Err(CommandRejection::new(
                ErrorCode::Precondition,
                object,
                "the cluster is recovering from a backup",
            ));
        }
        if kind == proto::MoveKind::Balance {
            let wanted = self.open_job(pool, JobKind::Rebalance).is_some();
            if !wanted && self.pools.get(pool).is_some_and(|pool| pool.rebalance_cancelled) {
                // These replica moves were planned before an operator cancelled the rebalance.
                return Err(CommandRejection::new(
                    ErrorCode::Precondition,
                    object,
                    "an operator cancelled its rebalance",
                ));
            }
            self.record_planned_moves(context, pool, command.left);
        }
        let results = command.moves.iter().map(|step| {
            let id = PgId { pool, index: PgIndex(step.index) };
            let verdict = self.assignment_after_move(id, kind, step);
            if verdict.is_ok() && kind == proto::MoveKind::NoRoom {
                self.start_out_of_space_backoff(context, DeviceId(step.from_device_id));
            }
            if verdict.is_ok() && kind == proto::MoveKind::Lost {
                self.erasure_mut().remember_holder(id, DeviceId(step.from_device_id));
            }
            if let Ok(assignment) = &verdict
                && let Some(mut config) = self.pgs.get(id).map(|pg| pg.config.clone())
            {
                // The target of a move may have joined before it ran out of space for its shards.
                config.in_sync.retain(|member| assignment.replicas.contains(&member.device));
                self.pgs_mut().open_epoch_with_assignment(id, assignment.clone(), config.in_sync, config.primary);
            }
            self.pgs().proposal_result(id, verdict.map(drop))
        });
        Ok(Answer::Reconfigured(proto::Reconfigured { results: results.collect() }))
    }

    pub(in crate::state::apply) fn move_replicas_event(&self, moves: &proto::MoveCopies) -> AuditEvent {
        let pool = self.pool(PoolId(moves.pool_id)).map_or_else(|| "?".to_owned(), |pool| pool.name.clone());
        let what = match moves.kind() {
            proto::MoveKind::Lost | proto::MoveKind::Unspecified => self.audit().describe_reassigned_replicas(),
            proto::MoveKind::Drain => self.audit().describe_started_moves("a drain"),
            proto::MoveKind::Balance => self.audit().describe_started_moves("a rebalance"),
            proto::MoveKind::Separate => self.audit().describe_started_moves("separate fault domains"),
            proto::MoveKind::Return => self.audit().describe_started_moves("holders that returned with their shards"),
            proto::MoveKind::KeepSource => {
                "replicas that were moving stay, in place of lost ones that no other device can take".to_owned()
            }
            proto::MoveKind::NoRoom => self.audit().describe_out_of_space(moves),
        };
        AuditEvent::new("pg.move", format!("pool {pool}"), what)
    }

    /// Starts or cancels a rebalance at an operator's request. The leader plans and executes the moves.
    pub(in crate::state::apply) fn rebalance(&mut self, context: Context, rebalance: &proto::Rebalance) -> Effect {
        let pool = self.named_pool(&rebalance.pool)?.id;
        let object = format!("pool {}", rebalance.pool);
        let open = self.open_job(pool, JobKind::Rebalance).map(|job| (pool, job.id));
        match (rebalance.cancel, open) {
            (true, None) => {
                return Err(CommandRejection::new(ErrorCode::Precondition, object, "it is not being rebalanced"));
            }
            (true, Some(job)) => {
                self.update::<Job>(job, |job| job.planned = 0);
                self.update::<Pool>(pool, |pool| pool.rebalance_cancelled = true);
                let here: Vec<DeviceId> = self.moving_in(pool).map(|(device, _)| device).collect();
                self.cancel_moves_from(|state, leaving| {
                    here.contains(&leaving) && !state.rebuild().is_draining(leaving)
                });
                self.clear_refill(pool, |_| true);
            }
            (false, _) if self.is_recovering() => {
                return Err(CommandRejection::new(
                    ErrorCode::Precondition,
                    object,
                    "the cluster is recovering from a backup; try again after `pflex cluster end-recovery`",
                ));
            }
            // A rebalance is already running, or is being cancelled and now resumes.
            (false, Some(job)) => {
                self.resume_auto_rebalance(pool);
                let planned = rebalance.planned;
                self.update::<Job>(job, |job| job.planned = job.planned.max(planned));
            }
            // No replica needs to move. The PGs of a pool without data are placed again whenever a device is added.
            (false, None) if rebalance.planned == 0 || !self.pools.get(pool).is_some_and(|pool| pool.used) => {
                self.resume_auto_rebalance(pool);
            }
            (false, None) => {
                let moment = context.moment();
                let left = rebalance.planned;
                self.begin_rebalance(pool, left, moment, "requested by an operator");
            }
        }
        crate::state::apply::done(pool.get())
    }

    pub(in crate::state::apply) fn rebalance_event(rebalance: &proto::Rebalance) -> AuditEvent {
        let what = match rebalance.cancel {
            false => format!("rebalance requested: {} to move", counted_replicas(rebalance.planned)),
            true => "rebalance cancelled: replicas that have not moved stay".to_owned(),
        };
        AuditEvent::new("pool.rebalance", format!("pool {}", rebalance.pool), what)
    }

    /// Records how many replica moves the planner has yet to start. The first such report opens the rebalance job.
    fn record_planned_moves(&mut self, context: Context, pool: PoolId, left: u32) {
        match self.open_job(pool, JobKind::Rebalance).map(|job| (pool, job.id)) {
            Some(job) if self.jobs.get(job).is_some_and(|job| job.planned != left) => {
                self.update::<Job>(job, |job| job.planned = left);
            }
            Some(_) => {}
            None => {
                let why = "some devices hold more than their share of the pool, or have too few partners";
                self.begin_rebalance(pool, left, context.moment(), why);
            }
        }
    }

    /// Returns the replica assignment of a PG after a move, or the reason why the move is rejected.
    fn assignment_after_move(
        &self,
        id: PgId,
        kind: proto::MoveKind,
        step: &proto::CopyMove,
    ) -> Result<ReplicaAssignment, String> {
        let pg = self.pgs.get(id).ok_or_else(|| "there is no such placement group".to_owned())?;
        let from = DeviceId(step.from_device_id);
        let to = DeviceId(step.to_device_id);
        if pg.config.epoch != Epoch(step.expected_epoch) {
            return Err(format!("the PG has changed: the epoch is {}, not {}", pg.config.epoch, step.expected_epoch));
        }
        if pg.config.primary.is_none() {
            return Err("it has no primary to resync a new replica".to_owned());
        }
        let position = pg.replicas.iter().position(|device| *device == from);
        let position = position.ok_or_else(|| format!("device {from} has no replica of it"))?;
        let holds_back = |sds: &SdsId| kind != proto::MoveKind::Return && self.topology().is_in_maintenance(*sds);
        if let Some(sds) = self.topology().sds_of(from).filter(holds_back) {
            return Err(format!("{} is in maintenance, so its replicas do not move", self.audit().server_phrase(sds)));
        }
        match kind {
            proto::MoveKind::Lost => self.check_source_down(pg, from)?,
            proto::MoveKind::KeepSource => {
                self.check_source_down(pg, from)?;
                if self.source_that_can_stay(pg, from) != Some(to) {
                    return Err(format!("device {to} is not the source of a move that can stay"));
                }
                return Ok(Vec::from_iter(pg.replicas.iter().copied().filter(|device| *device != from)).into());
            }
            proto::MoveKind::Return => return self.erasure().assignment_after_return(pg, from, to),
            proto::MoveKind::NoRoom => {
                self.check_needs_resync(pg, from)?;
                match (pg.move_target() == Some(from), to == DeviceId(0)) {
                    (true, true) if self.erasure().may_leave_when_full(pg, from) => {
                        return Ok(pg.without_move_target(from));
                    }
                    (_, true) => return Ok(pg.assignment()),
                    (true, false) => return Err(format!("its replica on device {from} is already part of a move")),
                    (false, false) if pg.is_complete_on(from) => {
                        return Err(format!("its replica on device {from} has all acknowledged writes"));
                    }
                    (false, false) => {}
                }
            }
            proto::MoveKind::Drain
            | proto::MoveKind::Balance
            | proto::MoveKind::Separate
            | proto::MoveKind::Unspecified => {
                self.check_can_move(pg, kind, from)?;
            }
        }
        let target = self.devices.get(to).ok_or_else(|| format!("there is no device {to}"))?;
        if !target.alive || target.pool != Some(id.pool) {
            return Err(format!("device {to} is down or in another pool"));
        }
        if self.topology().is_in_maintenance(target.sds) {
            return Err(format!("device {to} is on a server in maintenance"));
        }
        if target.draining.is_some() {
            return Err(format!("device {to} is draining"));
        }
        if to == from {
            return Err(format!("device {to} already holds that replica"));
        }
        let others = || pg.replicas.iter().copied().filter(|device| *device != from);
        let domain = self.fault_domain_of(target);
        // Replicas on devices that are down also occupy their fault domain, because the devices may return (invariant
        // I5).
        if let Some(other) =
            others().find(|other| self.devices.get(*other).map(|d| self.fault_domain_of(d)) == Some(domain))
        {
            return Err(format!("device {to} shares a fault domain with device {other}, which has a replica (I5)"));
        }
        let mut assignment = pg.assignment();
        match kind {
            proto::MoveKind::Lost | proto::MoveKind::NoRoom if self.erasure().needs_holder(pg, from) => {
                return Err(format!(
                    "too few other holders are complete and in service to replace device {from} (E12)"
                ));
            }
            proto::MoveKind::Lost | proto::MoveKind::NoRoom => assignment.replicas[position] = to,
            proto::MoveKind::Drain
            | proto::MoveKind::Balance
            | proto::MoveKind::Separate
            | proto::MoveKind::Return
            | proto::MoveKind::KeepSource
            | proto::MoveKind::Unspecified => {
                assignment.replicas.push(to);
                assignment.leaving = Some(from);
            }
        }
        Ok(assignment)
    }

    fn check_source_down(&self, pg: &Pg, from: DeviceId) -> Result<(), String> {
        if pg.config.member(from).is_some() {
            return Err(format!("its replica on device {from} is in sync"));
        }
        if pg.is_complete_on(from) {
            return Err(format!(
                "its replica on device {from} has all acknowledged writes until epoch {} is activated",
                pg.config.epoch
            ));
        }
        if pg.leaving == Some(from) || pg.move_target() == Some(from) {
            return Err(format!("its replica on device {from} is already part of a move"));
        }
        // A returning device does not raise the epoch of a PG where it is out of sync, so the planner of this move may
        // not know that the device is back.
        if self.devices.get(from).is_some_and(|device| device.alive) {
            return Err(format!("device {from} is in service"));
        }
        Ok(())
    }

    /// Checks that the replica on `from` is on a live device and still needs a resync, or its holder an audit.
    fn check_needs_resync(&self, pg: &Pg, from: DeviceId) -> Result<(), String> {
        if pg.is_whole_on(from) || (pg.coding.is_none() && pg.is_complete_on(from)) {
            return Err(format!("its replica on device {from} has all acknowledged writes"));
        }
        if pg.leaving == Some(from) {
            return Err(format!("its replica on device {from} is already part of a move"));
        }
        if !self.devices.get(from).is_some_and(|device| device.alive) {
            return Err(format!("device {from} is down"));
        }
        Ok(())
    }

    /// Starts the backoff during which a device that ran out of space receives no replicas. Repeated reports during the
    /// backoff count once.
    fn start_out_of_space_backoff(&mut self, context: Context, id: DeviceId) {
        if self.devices.get(id).is_some_and(|device| device.out_of_space_until(context.log_time).is_none()) {
            self.update::<Device>(id, |device| {
                device.out_of_space = Some(OutOfSpaceBackoff::after(device.out_of_space, context.log_time))
            });
        }
    }

    /// Checks that a live replica may start moving to another device.
    fn check_can_move(&self, pg: &Pg, kind: proto::MoveKind, from: DeviceId) -> Result<(), String> {
        if pg.leaving.is_some() {
            return Err("another of its replicas is moving".to_owned());
        }
        if pg.has_replica_on(from) && !pg.config.member(from).is_some_and(|member| self.is_alive(member)) {
            return Err(format!("its replica on device {from} is out of sync or down"));
        }
        if self.erasure().is_degraded(pg) {
            return Err("it lacks a replica, which is rebuilt first".to_owned());
        }
        if let Some(unsettled) = self.verification().unsettled(pg) {
            return Err(unsettled.to_string());
        }
        match (kind, self.is_draining(from)) {
            (proto::MoveKind::Drain, false) => Err(format!("device {from} is not draining")),
            (proto::MoveKind::Separate, _) if self.colocated_replica(pg) != Some(from) => {
                Err(format!("its replica on device {from} need not leave its fault domain"))
            }
            (proto::MoveKind::Balance, true) => Err(format!("device {from} is draining")),
            _ => Ok(()),
        }
    }

    pub(in crate::state) fn fault_domain_of(&self, device: &Device) -> FaultDomain {
        self.sds.get(device.sds).map_or(FaultDomain::Sds(device.sds), crate::state::model::Sds::fault_domain)
    }
}
