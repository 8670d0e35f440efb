//! Replica moves. A command lists the moves of one pool and their kind. Each move is a compare-and-set on the placement
//! group (PG) epoch that the planner saw, and raises that epoch if accepted.
//!
//! **Lost**: replaces a replica whose device is out of service. That replica is out of sync and would still be if it
//! returned, so dropping it costs no redundancy. `in_sync` and the primary are unchanged, and the primary resyncs and
//! proposes the new replica like any other (S3). An in-sync replica never moves this way, alive or not. If no replica
//! is alive, the lost ones hold the only copies of the writes, and they stay assigned until one of them returns and
//! serves. The others then leave the in-sync set and may be replaced.
//!
//! **Drain** and **balance**: moves a replica off a live device. The source stays in sync until the target is
//! (`state::moving`). Only fully redundant PGs move this way: missing replicas are rebuilt first.
//!
//! **No room**: the primary reports that a live target device has no space for the resync. A move to that device is
//! cancelled. A missing replica gets another target if one exists, and otherwise stays assigned and incomplete. The
//! device receives no replicas for a backoff period (`NoRoom`), which prevents an endless cycle of moves.

use pflex_proto::ids::{DeviceId, Epoch, PgId, PgIndex, PoolId};

use super::{
    Context, Effect, Refusal,
    audit::{Deed, labels::counted_copies},
    pg::config_message,
    validate,
};
use crate::{
    command::{Answer, ErrorCode, proto},
    placement::FaultDomain,
    state::{
        State,
        limits::MAX_MOVES,
        model::{Device, JobKind, Moment, NoRoom, Pg},
        moving::Homes,
    },
};

impl State {
    /// Applies the moves of a command in order. Each is accepted or rejected individually.
    pub(super) fn move_copies(&mut self, context: Context, command: &proto::MoveCopies) -> Effect {
        let pool = PoolId(command.pool_id);
        let object = self.pools.get(pool).map(|pool| format!("pool {}", pool.name));
        let object =
            object.ok_or_else(|| Refusal::new(ErrorCode::NotFound, format!("pool #{pool}"), "no pool has this id"))?;
        let kind = command.kind();
        if kind == proto::MoveKind::Unspecified {
            return Err(validate::invalid(object, "the kind of replica move is missing"));
        }
        if command.moves.len() > MAX_MOVES {
            return Err(validate::limit(object, MAX_MOVES, "moves in one command"));
        }
        if self.is_recovering() {
            // S19: replica locations are known only when the recovery ends.
            return Err(Refusal::new(ErrorCode::Precondition, object, "the cluster is recovering from a backup"));
        }
        if kind == proto::MoveKind::Balance {
            let wanted = self.open_job(pool, JobKind::Rebalance).is_some();
            if !wanted && self.pools.get(pool).is_some_and(|pool| pool.left_alone) {
                // These moves were planned before an operator cancelled the rebalance.
                return Err(Refusal::new(ErrorCode::Precondition, object, "an operator cancelled its rebalance"));
            }
            self.plan_says(context, pool, command.left);
        }
        let results = command.moves.iter().map(|step| {
            let id = PgId { pool, index: PgIndex(step.index) };
            let verdict = self.moved(id, kind, step);
            if verdict.is_ok() && kind == proto::MoveKind::NoRoom {
                self.had_no_room(context, DeviceId(step.from_device_id));
            }
            if let Ok(homes) = &verdict
                && let Some(config) = self.pgs.get(id).map(|pg| pg.config.clone())
            {
                self.open_epoch_on(id, homes.clone(), config.in_sync, config.primary);
            }
            proto::ProposalResult {
                accepted: verdict.is_ok(),
                why: verdict.err().unwrap_or_default(),
                current: self.pgs.get(id).map(config_message),
            }
        });
        Ok(Answer::Reconfigured(proto::Reconfigured { results: results.collect() }))
    }

    pub(super) fn move_copies_deed(&self, moves: &proto::MoveCopies) -> Deed {
        let pool = self.pool(PoolId(moves.pool_id)).map_or_else(|| "?".to_owned(), |pool| pool.name.clone());
        let what = match moves.kind() {
            proto::MoveKind::Lost | proto::MoveKind::Unspecified => self.places_moved(),
            proto::MoveKind::Drain => self.moves_begun("a drain"),
            proto::MoveKind::Balance => self.moves_begun("a rebalance"),
            proto::MoveKind::NoRoom => self.found_no_room(moves),
        };
        Deed::new("pg.move", format!("pool {pool}"), what)
    }

    /// Starts or cancels a rebalance at an operator's request. The leader plans and executes the moves.
    pub(super) fn rebalance(&mut self, context: Context, rebalance: &proto::Rebalance) -> Effect {
        let pool = self.named_pool(&rebalance.pool)?.id;
        let object = format!("pool {}", rebalance.pool);
        let open = self.open_job(pool, JobKind::Rebalance).map(|job| (pool, job.id));
        match (rebalance.cancel, open) {
            (true, None) => {
                return Err(Refusal::new(ErrorCode::Precondition, object, "it is not being rebalanced"));
            }
            (true, Some(job)) => {
                self.jobs.update(job, |job| job.planned = 0);
                self.pools.update(pool, |pool| pool.left_alone = true);
                let here: Vec<DeviceId> = self.moving_in(pool).map(|(device, _)| device).collect();
                self.call_off(|state, leaving| here.contains(&leaving) && !state.is_draining(leaving));
                self.owes_nothing(pool, |_| true);
            }
            (false, _) if self.is_recovering() => {
                return Err(Refusal::new(
                    ErrorCode::Precondition,
                    object,
                    "the cluster is recovering from a backup; try again after `pflex cluster end-recovery`",
                ));
            }
            // A rebalance is already running, or is being cancelled and now resumes.
            (false, Some(job)) => {
                self.leave_alone_no_more(pool);
                let planned = rebalance.planned;
                self.jobs.update(job, |job| job.planned = job.planned.max(planned));
            }
            // Nothing to move. A pool without data is placed again whenever a device is added.
            (false, None) if rebalance.planned == 0 || !self.pools.get(pool).is_some_and(|pool| pool.used) => {
                self.leave_alone_no_more(pool);
            }
            (false, None) => {
                let (moment, left) = (moment(context), rebalance.planned);
                self.begin_rebalance(pool, left, moment, "requested by an operator");
            }
        }
        super::done(pool.get())
    }

    pub(super) fn rebalance_deed(rebalance: &proto::Rebalance) -> Deed {
        let what = match rebalance.cancel {
            false => format!("rebalance requested: {} to move", counted_copies(rebalance.planned)),
            true => "rebalance cancelled: replicas that have not moved stay".to_owned(),
        };
        Deed::new("pool.rebalance", format!("pool {}", rebalance.pool), what)
    }

    /// Records how many moves the planner has yet to start. The first such report opens the rebalance job.
    fn plan_says(&mut self, context: Context, pool: PoolId, left: u32) {
        match self.open_job(pool, JobKind::Rebalance).map(|job| (pool, job.id)) {
            Some(job) if self.jobs.get(job).is_some_and(|job| job.planned != left) => {
                self.jobs.update(job, |job| job.planned = left);
            }
            Some(_) => {}
            None => {
                self.begin_rebalance(pool, left, moment(context), "some devices hold more than their share of the pool")
            }
        }
    }

    /// Returns the replica assignment of a PG after a move, or the reason why the move is rejected.
    fn moved(&self, id: PgId, kind: proto::MoveKind, step: &proto::CopyMove) -> Result<Homes, String> {
        let pg = self.pgs.get(id).ok_or_else(|| "there is no such placement group".to_owned())?;
        let (from, to) = (DeviceId(step.from_device_id), DeviceId(step.to_device_id));
        if pg.config.epoch != Epoch(step.expected_epoch) {
            return Err(format!("the epoch is {}, not {}", pg.config.epoch, step.expected_epoch));
        }
        if pg.config.primary.is_none() {
            return Err("it has no primary to resync a new replica".to_owned());
        }
        let place = pg.replicas.iter().position(|device| *device == from);
        let place = place.ok_or_else(|| format!("device {from} has no replica of it"))?;
        if let Some(sds) = self.sds_of(from).filter(|sds| self.is_in_maintenance(*sds)) {
            return Err(format!("{} is in maintenance, so its replicas do not move", self.server_phrase(sds)));
        }
        match kind {
            proto::MoveKind::Lost => self.is_lost_from(pg, from)?,
            proto::MoveKind::NoRoom => {
                self.is_not_filled_on(pg, from)?;
                match (pg.newcomer() == Some(from), to == DeviceId(0)) {
                    (true, true) => return Ok(pg.called_off()),
                    (false, true) => return Ok(pg.homes()),
                    (true, false) => return Err(format!("its replica on device {from} is already part of a move")),
                    (false, false) => {}
                }
            }
            proto::MoveKind::Drain | proto::MoveKind::Balance | proto::MoveKind::Unspecified => {
                self.may_leave(pg, kind, from)?;
            }
        }
        let target = self.devices.get(to).ok_or_else(|| format!("there is no device {to}"))?;
        if !target.alive || target.pool != Some(id.pool) {
            return Err(format!("device {to} is down or in another pool"));
        }
        if self.is_in_maintenance(target.sds) {
            return Err(format!("device {to} is on a server in maintenance"));
        }
        if target.draining.is_some() {
            return Err(format!("device {to} is draining"));
        }
        if to == from {
            return Err(format!("device {to} already holds that replica"));
        }
        let others = || pg.replicas.iter().copied().filter(|device| *device != from);
        let domain = self.domain_of(target);
        // I5 also applies to lost replicas, because their devices may return.
        if let Some(other) = others().find(|other| self.devices.get(*other).map(|d| self.domain_of(d)) == Some(domain))
        {
            return Err(format!("device {to} shares a fault domain with device {other}, which has a replica (I5)"));
        }
        let mut homes = pg.homes();
        match kind {
            proto::MoveKind::Lost | proto::MoveKind::NoRoom => homes.replicas[place] = to,
            proto::MoveKind::Drain | proto::MoveKind::Balance | proto::MoveKind::Unspecified => {
                homes.replicas.push(to);
                homes.leaving = Some(from);
            }
        }
        Ok(homes)
    }

    fn is_lost_from(&self, pg: &Pg, from: DeviceId) -> Result<(), String> {
        if pg.config.member(from).is_some() {
            return Err(format!("its replica on device {from} is in sync"));
        }
        if pg.is_complete_on(from) {
            return Err(format!(
                "its replica on device {from} has all acknowledged writes until epoch {} is activated",
                pg.config.epoch
            ));
        }
        if pg.leaving == Some(from) || pg.newcomer() == Some(from) {
            return Err(format!("its replica on device {from} is already part of a move"));
        }
        // A returning device does not raise the epoch of a PG where it is out of sync, so the planner may have missed
        // it.
        if self.devices.get(from).is_some_and(|device| device.alive) {
            return Err(format!("device {from} is in service"));
        }
        Ok(())
    }

    /// Checks that the replica on `from` is on a live device and still needs a resync.
    fn is_not_filled_on(&self, pg: &Pg, from: DeviceId) -> Result<(), String> {
        if pg.config.member(from).is_some() || pg.is_complete_on(from) {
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

    /// Starts a device's out-of-space backoff. Repeated reports during the backoff count once.
    fn had_no_room(&mut self, context: Context, id: DeviceId) {
        if self.devices.get(id).is_some_and(|device| device.without_room(context.log_time).is_none()) {
            self.devices.update(id, |device| device.no_room = Some(NoRoom::again(device.no_room, context.log_time)));
        }
    }

    /// Checks that a live replica may start moving to another device.
    fn may_leave(&self, pg: &Pg, kind: proto::MoveKind, from: DeviceId) -> Result<(), String> {
        if pg.leaving.is_some() {
            return Err("another of its replicas is moving".to_owned());
        }
        if !pg.config.member(from).is_some_and(|member| self.is_alive(member)) {
            return Err(format!("its replica on device {from} is out of sync or down"));
        }
        if !pg.is_whole() {
            return Err("it lacks a replica, which is rebuilt first".to_owned());
        }
        match (kind, self.is_draining(from)) {
            (proto::MoveKind::Drain, false) => Err(format!("device {from} is not draining")),
            (proto::MoveKind::Balance, true) => Err(format!("device {from} is draining")),
            _ => Ok(()),
        }
    }

    /// Returns the fault domain of a device.
    pub(in crate::state) fn domain_of(&self, device: &Device) -> FaultDomain {
        self.sds.get(device.sds).map_or(FaultDomain::Sds(device.sds), crate::state::model::Sds::fault_domain)
    }
}

const fn moment(context: Context) -> Moment {
    Moment { revision: context.revision, at: context.log_time, wall_ms: context.wall_time_ms }
}
