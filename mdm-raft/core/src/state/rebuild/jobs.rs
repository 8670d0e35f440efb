//! Job tracking. A rebuild is open while any placement group (PG) of a pool lacks a replica, a drain while draining
//! devices hold replicas, and a rebalance while other replica moves are running or planned.
//!
//! No command opens or updates rebuild and drain jobs. `update_jobs` runs at the end of each apply and derives them
//! from the changed PGs, so they match the state on every MDM, and progress needs no log entries. For a rebalance, the
//! planner adds the number of pending moves to each batch of moves that it starts.

use std::collections::BTreeMap;

use std::collections::BTreeSet;

use pflex_base::display::format_ms;
use pflex_proto::ids::{DeviceId, LogTime, PgId, PoolId};

use super::missing_replicas::MissingReplicas;
use crate::state::{
    MoveSuspension, RebuildOutlook, feature,
    limits::{MAX_JOB_REASON_BYTES, MAX_JOBS_KEPT},
    model::{Device, Event, EventPart, Job, JobId, JobKind, JobState, Moment, Pg, Pool, Severity},
    rows::config::ConfigRow,
};

/// Maximum number of items listed individually in an audit event.
const MAX_LISTED: usize = 4;
/// Maximum number of jobs that one audit event describes individually, so that a command that affects a thousand pools
/// does not create a 100 KB row.
const MAX_PARTS: usize = 64;

/// The rebuild, drain and rebalance progress that the current command made in one pool.
#[derive(Clone, Copy, Default)]
struct Progress {
    /// Number of PGs that the current command made fully redundant.
    rebuilt: u64,
    /// Number of PGs whose last replica left the draining devices in the current command.
    drained: u64,
    /// Number of PGs that completed a rebalance move in the current command.
    moved: u64,
}

impl Progress {
    const fn for_kind(self, kind: JobKind) -> u64 {
        match kind {
            JobKind::Rebuild => self.rebuilt,
            JobKind::Drain => self.drained,
            JobKind::Rebalance => self.moved,
        }
    }
}

impl feature::Rebuild {
    /// Returns all retained rebuild, drain and rebalance jobs, ordered by pool and then oldest first.
    pub fn all_jobs(&self) -> impl ExactSizeIterator<Item = &Job> {
        self.jobs.values()
    }

    /// Returns the rebuild, drain and rebalance jobs of a pool, oldest first.
    pub fn jobs_of(&self, pool: PoolId) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.range((pool, JobId(0))..=(pool, JobId(u64::MAX)))
    }

    /// Returns the unfinished rebuild of a pool, if any.
    pub fn open_rebuild(&self, pool: PoolId) -> Option<&Job> {
        self.open_job(pool, JobKind::Rebuild)
    }

    /// Returns a pool's unfinished rebuild, drain or rebalance job, as selected by `kind`, if any.
    pub fn open_job(&self, pool: PoolId, kind: JobKind) -> Option<&Job> {
        self.jobs_of(pool).rev().find(|job| job.kind == kind).filter(|job| !job.is_finished())
    }

    /// Returns the distinct reasons why a rebuild, drain or rebalance job cannot progress.
    pub fn job_waits_for(&self, job: &Job, now: LogTime) -> Vec<String> {
        let waits = match job.kind {
            JobKind::Rebuild => return self.rebuild_waits_for(job.pool, now),
            JobKind::Drain => self.drain_waits_for(job.pool, &self.replica_targets(job.pool, now)),
            JobKind::Rebalance => self.balance_waits_for(job.pool, now),
        };
        let upgrade = "unverified replicas stay where they are until all MDMs and servers run 0.7.0 or later";
        let upgrade = self.verification().awaits_upgrade().then(|| upgrade.to_owned());
        self.describe_pause(job.pool).into_iter().chain(upgrade).chain(waits).collect()
    }

    /// Returns a job's remaining time: `by_bytes` if that is known, or else by its PGs. There is none while the pool's
    /// rebuilds are paused, or while it has unavailable PGs, whose work no rate covers.
    pub fn job_eta_ms(&self, job: &Job, now: LogTime, by_bytes: Option<u64>) -> Option<u64> {
        let is_blocked = || self.describe_pause(job.pool).is_some() || self.has_unavailable_pgs(job.pool);
        by_bytes.or_else(|| job.eta_ms(now)).filter(|_| !is_blocked())
    }

    fn describe_pause(&self, pool: PoolId) -> Option<String> {
        let paused = self.pools.get(pool).is_some_and(|pool| pool.rebuild.paused);
        paused.then(|| "rebuilds are paused (`pflex rebuild resume`)".to_owned())
    }

    /// Returns the missing replicas of a pool, or `None` if all its PGs are fully redundant.
    pub fn missing_in(&self, pool: PoolId) -> Option<&MissingReplicas> {
        self.totals.missing.get(&pool)
    }

    /// Returns whether some PG of a pool [is degraded](feature::Erasure::is_degraded).
    pub fn has_degraded_pgs(&self, pool: PoolId) -> bool {
        let is_coded = self.pools.get(pool).is_some_and(|pool| pool.erasure.is_some());
        self.missing_in(pool).is_some() || (is_coded && self.pgs_of(pool).any(|pg| self.erasure().is_degraded(pg)))
    }

    /// Returns the distinct reasons why a pool's missing replicas cannot be resynced.
    pub fn rebuild_waits_for(&self, pool: PoolId, now: LogTime) -> Vec<String> {
        let Some(missing) = self.missing_in(pool) else { return Vec::new() };
        if self.is_recovering() {
            return vec![MoveSuspension::Recovery.to_string()];
        }
        let mut lost: BTreeMap<String, BTreeMap<RebuildOutlook, u32>> = BTreeMap::new();
        let mut unserved: u64 = missing
            .by_device
            .iter()
            .filter(|(id, _)| self.device_alive(**id))
            .map(|(_, copies)| copies.unserved())
            .sum();
        let told = |id: &DeviceId| {
            self.devices.get(*id).is_some_and(|row| !row.alive || row.out_of_space_until(now).is_some())
        };
        if missing.by_device.keys().any(told) {
            let replica_targets = self.replica_targets(pool, now);
            for pg in self.pgs_of(pool) {
                for (device, outlook) in
                    pg.missing_replicas().filter_map(|id| Some((id, self.rebuild_outlook(pg, id, &replica_targets)?)))
                {
                    let told = lost.entry(self.describe_down_device(device)).or_default();
                    match outlook {
                        RebuildOutlook::NoPrimary => unserved += 1,
                        other => *told.entry(other).or_default() += 1,
                    }
                }
            }
        }
        let mut waits: Vec<String> = self.describe_pause(pool).into_iter().collect();
        waits.extend(lost.iter().map(|(who, outlooks)| describe_wait(who, outlooks)));
        if unserved > 0 {
            let copies =
                if unserved == 1 { "1 replica belongs".to_owned() } else { format!("{unserved} replicas belong") };
            waits.push(format!("{copies} to placement groups without a primary"));
        }
        let is_coded = self.pools.get(pool).is_some_and(|pool| pool.erasure.is_some());
        let undecodable = |pg: &&Pg| !pg.is_fully_redundant() && self.erasure().lacks_shards(pg);
        if let count @ 1.. = if is_coded { self.pgs_of(pool).filter(undecodable).count() } else { 0 } {
            let pgs = if count == 1 { "placement group has" } else { "placement groups have" };
            waits.push(format!("{count} {pgs} too few holders in service to rebuild shards from"));
        }
        waits
    }

    /// Names the holders that are down but still complete, and their outlook. No rebuild job covers them yet.
    pub(in crate::state) fn describe_absent_holders(&self, pool: PoolId, now: LogTime) -> Vec<String> {
        let replica_targets = self.replica_targets(pool, now);
        let mut absent: BTreeMap<String, BTreeMap<RebuildOutlook, u32>> = BTreeMap::new();
        for pg in self.pgs_of(pool) {
            for device in pg.complete_holders().filter(|id| pg.is_whole_on(*id) && !self.device_alive(*id)) {
                let outlooks = absent.entry(self.describe_down_device(device)).or_default();
                if let Some(outlook) = self.rebuild_outlook(pg, device, &replica_targets) {
                    *outlooks.entry(outlook).or_default() += 1;
                }
            }
        }
        absent.iter().map(|(who, outlooks)| describe_wait(who, outlooks)).collect()
    }

    pub(in crate::state) fn device_alive(&self, id: DeviceId) -> bool {
        self.devices.get(id).is_some_and(|device| device.alive)
    }

    /// Describes why a device cannot be resynced, naming its server if the whole server is down.
    fn describe_down_device(&self, id: DeviceId) -> String {
        let sds = self.devices.get(id).and_then(|device| self.sds.get(device.sds));
        match sds {
            Some(sds) if self.device_alive(id) => {
                format!("device {id} on server {} recently ran out of space", sds.name)
            }
            Some(sds) if sds.maintenance.is_some() => format!("server {} is in maintenance", sds.name),
            Some(sds) if sds.alive => format!("device {id} on server {} is down", sds.name),
            Some(sds) => format!("server {} is down", sds.name),
            None => format!("device {id} is down"),
        }
    }

    /// Returns `Running` if some missing replica can be resynced: its device is in service and its PG has a primary.
    fn rebuild_state(&self, missing: &MissingReplicas) -> JobState {
        let fillable = |(device, copies): (_, &super::missing_replicas::MissingOnDevice)| {
            copies.served > 0 && self.devices.get(device).is_some_and(|device| device.alive)
        };
        let running = missing.by_device.iter().any(|(device, copies)| fillable((*device, copies)));
        if running { JobState::Running } else { JobState::Waiting }
    }

    /// Returns the number of PGs left for a job of this kind and its state, or `None` if there is no work.
    fn work_left(&self, pool: PoolId, kind: JobKind) -> Option<(u32, JobState)> {
        let state = |runs| if runs { JobState::Running } else { JobState::Waiting };
        match kind {
            JobKind::Rebuild => {
                let missing = self.missing_in(pool)?;
                Some((missing.pgs, self.rebuild_state(missing)))
            }
            JobKind::Drain => {
                let left = self.pgs_of(pool).filter(|pg| self.is_on_draining(pg)).count();
                let runs = self.moving_in(pool).any(|(device, _)| self.is_draining(device));
                (left > 0).then_some((u32::try_from(left).unwrap_or(u32::MAX), state(runs)))
            }
            JobKind::Rebalance => {
                let planned = self.open_job(pool, kind).map_or(0, |job| job.planned);
                let moving = self.moving_in(pool).filter(|(device, _)| !self.is_draining(*device));
                let moving: u32 = moving.map(|(_, groups)| groups).sum();
                (planned > 0 || moving > 0).then_some((planned.saturating_add(moving), state(moving > 0)))
            }
        }
    }

    fn is_on_draining(&self, pg: &Pg) -> bool {
        let draining = self.totals.draining.get(&pg.id.pool);
        draining.is_some_and(|devices| pg.replicas.iter().any(|device| devices.contains(device)))
    }

    /// Updates the jobs from the PGs and devices that the current command changed. `self.totals` must be up to date.
    pub(in crate::state) fn update_jobs(&mut self, now: Moment) {
        let mut hit: BTreeMap<PoolId, Progress> = BTreeMap::new();
        for (PgId { pool, .. }, before, after) in self.pgs.changes() {
            let done = hit.entry(pool).or_default();
            let rebuilt_pg =
                before.is_some_and(|pg| !pg.is_fully_redundant()) && after.is_none_or(|pg| pg.is_fully_redundant());
            done.rebuilt += u64::from(rebuilt_pg);
            let drains = |pg: &Pg| self.is_on_draining(pg);
            done.drained += u64::from(before.is_some_and(drains) && !after.is_some_and(drains));
            let left = before.and_then(|pg| pg.leaving).filter(|device| !self.is_draining(*device));
            let moved = left.is_some_and(|device| after.is_some_and(|pg| !pg.replicas.contains(&device)));
            done.moved += u64::from(moved);
        }
        for (_, before, after) in self.devices.changes() {
            let told =
                |row: Option<&Device>| row.map(|row| (row.alive, row.draining.is_some(), row.pool, row.needs_refill));
            if told(before) != told(after) {
                for pool in [before, after].into_iter().filter_map(|device| device?.pool) {
                    hit.entry(pool).or_default();
                }
            }
        }
        for ((pool, _), ..) in self.jobs.changes() {
            hit.entry(pool).or_default();
        }
        let mut event_parts = Vec::new();
        for (pool, done) in hit {
            let Some(name) = self.pools.get(pool).map(|row| row.name.clone()) else {
                self.remove_jobs(pool);
                continue;
            };
            self.begin_refill(pool, now);
            for kind in JobKind::ALL {
                event_parts.extend(self.update_job(pool, &name, kind, done.for_kind(kind), now));
            }
        }
        self.add_to_event(now, event_parts);
    }

    /// Opens, advances or finishes a job. Returns an audit event part if the job was opened or finished.
    fn update_job(&mut self, pool: PoolId, name: &str, kind: JobKind, done: u64, now: Moment) -> Option<EventPart> {
        let part = |what: &str, told| EventPart {
            kind: format!("{kind}.{what}"),
            object: format!("pool {name}"),
            what: told,
            project: String::new(),
            severity: Severity::Info,
        };
        let open = self.open_job(pool, kind).cloned();
        match (open, self.work_left(pool, kind)) {
            (None, None) => None,
            (None, Some((pgs_left, state))) => {
                let why = self.job_reason(now);
                let job = self.begin_job(pool, kind, (pgs_left, state), now, why);
                Some(part("begin", format!("{kind} {job} of pool {name} started for {pgs_left} PGs ({state})")))
            }
            (Some(job), Some((pgs_left, state))) => {
                self.advance_job(&job, pgs_left, done, state, now);
                None
            }
            (Some(job), None) => {
                self.advance_job(&job, 0, done, JobState::Done, now);
                if kind == JobKind::Rebalance {
                    self.clear_refill(pool, Device::accepts_replicas);
                }
                let took = format_ms(now.at.get().saturating_sub(job.opened.at.get()));
                Some(part("done", format!("{kind} {} of pool {name} finished after {took}", job.id)))
            }
        }
    }

    /// Returns the pool's devices that are back in service after a protected maintenance and are due to be refilled.
    fn devices_to_refill(&self, pool: PoolId) -> impl Iterator<Item = &Device> {
        let holds = self.pools.get(pool).is_some_and(|pool| pool.used) && !self.is_recovering();
        let devices = self.devices.values().filter(move |device| holds && device.pool == Some(pool));
        devices.filter(|device| device.needs_refill && device.accepts_replicas())
    }

    /// Opens a rebalance to refill devices after a protected maintenance; the planner determines the number of moves. A
    /// rebalance that was planned before such a device returned stays open until it is planned again.
    fn begin_refill(&mut self, pool: PoolId, now: Moment) {
        if self.devices_to_refill(pool).next().is_some() && self.open_job(pool, JobKind::Rebalance).is_none() {
            self.begin_rebalance(pool, 1, now, "refill after a protected maintenance");
            return;
        }
        let is = |row: Option<&Device>| {
            row.is_some_and(|row| row.needs_refill && row.accepts_replicas() && row.pool == Some(pool))
        };
        let has_returned = self.devices.changes().any(|(_, before, after)| is(after) && !is(before));
        if let Some(job) = self.open_job(pool, JobKind::Rebalance).filter(|_| has_returned).map(|job| (pool, job.id)) {
            self.update::<Job>(job, |job| job.planned = job.planned.max(1));
        }
    }

    /// Clears `needs_refill` on the pool's devices that match `which`, because their refill after a protected
    /// maintenance is complete or cancelled.
    pub(in crate::state) fn clear_refill(&mut self, pool: PoolId, which: impl Fn(&Device) -> bool) {
        let to_refill =
            self.devices.values().filter(|device| device.needs_refill && device.pool == Some(pool) && which(device));
        let to_refill: Vec<_> = to_refill.map(|device| device.id).collect();
        to_refill.into_iter().for_each(|id| self.update::<Device>(id, |device| device.needs_refill = false));
    }

    /// Returns the reasons why a rebalance waits. These mirror the planner's conditions.
    fn balance_waits_for(&self, pool: PoolId, now: LogTime) -> Vec<String> {
        let mut waits: Vec<String> =
            self.replica_targets(pool, now).suspension().iter().map(ToString::to_string).collect();
        if self.has_degraded_pgs(pool) {
            waits.push("missing replicas are rebuilt first".to_owned());
        }
        if self.open_job(pool, JobKind::Drain).is_some_and(|job| job.state == JobState::Running) {
            waits.push("draining devices are emptied first".to_owned());
        }
        for full in self.replica_targets(pool, now).out_of_space {
            waits.push(format!("device {full} recently ran out of space, and receives no replicas for a while"));
        }
        if self.candidates(pool).len() != self.candidates_after_maintenance(pool).len() {
            waits.push("a server of the pool is in maintenance".to_owned());
        }
        let unsettled: BTreeSet<_> = self.pgs_of(pool).filter_map(|pg| self.verification().unsettled(pg)).collect();
        waits.extend(unsettled.iter().map(ToString::to_string));
        waits
    }

    /// Opens a rebalance job with `planned` pending moves.
    pub(in crate::state) fn begin_rebalance(&mut self, pool: PoolId, planned: u32, opened: Moment, why: &str) {
        self.resume_auto_rebalance(pool);
        let id = self.begin_job(pool, JobKind::Rebalance, (planned, JobState::Waiting), opened, why.to_owned());
        self.update::<Job>((pool, id), |job| job.planned = planned);
    }

    /// Re-enables automatic rebalancing of a pool.
    pub(in crate::state) fn resume_auto_rebalance(&mut self, pool: PoolId) {
        if self.pools.get(pool).is_some_and(|pool| pool.rebalance_cancelled) {
            self.update::<Pool>(pool, |pool| pool.rebalance_cancelled = false);
        }
    }

    fn begin_job(
        &mut self,
        pool: PoolId,
        kind: JobKind,
        (pgs_left, state): (u32, JobState),
        opened: Moment,
        why: String,
    ) -> JobId {
        let mut counters = self.counters();
        counters.job = JobId(counters.job.0 + 1);
        let id = counters.job;
        self.put(ConfigRow::Counters(counters));
        self.put(Job {
            pool,
            id,
            kind,
            state,
            pgs_left,
            planned: 0,
            pgs_done: 0,
            opened,
            finished: None,
            since: opened.at,
            done_before: 0,
            why,
        });
        id
    }

    /// Returns the reason for a new job, copied from the start of the command's audit event, which may be trimmed
    /// later.
    fn job_reason(&self, opened: Moment) -> String {
        let Some(event) = self.events.get(opened.revision) else { return String::new() };
        let mut why = match event.parts.as_slice() {
            [] => format!("{}: {}", event.object, event.what.split("; ").next().unwrap_or_default()),
            parts => {
                let texts = parts.iter().take(MAX_LISTED).map(|part| format!("{}: {}", part.object, part.what));
                texts.collect::<Vec<_>>().join("; ")
            }
        };
        why.truncate(why.floor_char_boundary(MAX_JOB_REASON_BYTES));
        why
    }

    fn advance_job(&mut self, job: &Job, pgs_left: u32, done: u64, state: JobState, now: Moment) {
        self.update::<Job>((job.pool, job.id), |job| {
            job.pgs_left = pgs_left;
            job.pgs_done += done;
            if job.state != state {
                job.state = state;
                job.since = now.at;
                job.done_before = job.pgs_done;
            }
            if state == JobState::Done {
                job.finished = Some(now);
            }
        });
        if state == JobState::Done {
            let finished = |state: &Self| {
                let jobs = state.rebuild().jobs_of(job.pool).filter(|job| job.is_finished());
                jobs.map(|job| (job.pool, job.id)).collect::<Vec<_>>()
            };
            let all = finished(self);
            for oldest in &all[..all.len().saturating_sub(MAX_JOBS_KEPT)] {
                self.remove::<Job>(*oldest);
            }
        }
    }

    /// Removes the rebuild, drain and rebalance jobs of a deleted pool.
    fn remove_jobs(&mut self, pool: PoolId) {
        let gone: Vec<_> = self.jobs_of(pool).map(|job| (job.pool, job.id)).collect();
        gone.into_iter().for_each(|key| drop(self.remove::<Job>(key)));
    }

    /// Appends the opened and finished jobs to the command's single audit event, with one part per job so that a query
    /// for a pool's events finds it.
    fn add_to_event(&mut self, now: Moment, mut event_parts: Vec<EventPart>) {
        if event_parts.is_empty() || !self.events.contains(now.revision) {
            return;
        }
        let shown = event_parts.iter().take(MAX_LISTED).map(|part| part.what.clone()).collect::<Vec<_>>().join("; ");
        let more = match event_parts.len().saturating_sub(MAX_LISTED) {
            0 => String::new(),
            more => format!("; and {more} more jobs"),
        };
        event_parts.truncate(MAX_PARTS);
        self.update::<Event>(now.revision, |event| {
            event.what = format!("{}; {shown}{more}", event.what);
            event.parts.extend(event_parts);
        });
    }

    /// Checks that the job records match the state of the PGs.
    pub(in crate::state) fn check_jobs(&self) -> Result<(), String> {
        for job in self.jobs.values() {
            let id = job.id;
            let wrong = |what: &str| Err(format!("rebuild {id} of pool {}: {what}", job.pool));
            if !self.pools.contains(job.pool) {
                return wrong("there is no such pool");
            }
            if id > self.counters().job {
                return wrong("the job's id was never allocated");
            }
            if job.is_finished() != job.finished.is_some() || (job.is_finished() && job.pgs_left > 0) {
                return wrong("it is half finished");
            }
            if job.done_before > job.pgs_done {
                return wrong("its progress decreased");
            }
            if job.planned > 0 && (job.kind != JobKind::Rebalance || job.is_finished()) {
                return wrong("it has planned moves but is not an open rebalance");
            }
            let newest = self.jobs_of(job.pool).rfind(|other| other.kind == job.kind).map(|job| job.id);
            if !job.is_finished() && newest != Some(id) {
                return wrong("a newer job started before it finished");
            }
        }
        for pool in self.pools.keys() {
            for kind in JobKind::ALL {
                match (self.open_job(pool, kind), self.work_left(pool, kind)) {
                    (None, None) => {}
                    (Some(job), Some((groups, state))) => {
                        if (job.pgs_left, job.state) != (groups, state) {
                            let told = format!("{} PGs, {}", job.pgs_left, job.state);
                            return Err(format!("{kind} {}: records {told} instead of {groups} PGs, {state}", job.id));
                        }
                    }
                    (Some(job), None) if kind == JobKind::Rebuild => {
                        return Err(format!("rebuild {}: pool {pool} is fully redundant", job.id));
                    }
                    (Some(job), None) => return Err(format!("{kind} {}: pool {pool} has nothing to move", job.id)),
                    (None, Some(_)) if kind == JobKind::Rebuild => {
                        return Err(format!("pool {pool} lacks replicas and has no rebuild"));
                    }
                    (None, Some(_)) => return Err(format!("pool {pool} has replicas to move and no {kind}")),
                }
            }
            if self.jobs_of(pool).filter(|job| job.is_finished()).count() > MAX_JOBS_KEPT {
                return Err(format!("pool {pool} keeps too many rebuilds"));
            }
        }
        Ok(())
    }
}

/// Describes a failed server or device and what will happen to its replicas, soonest first. Only the longest delay is
/// shown.
fn describe_wait(who: &str, outlooks: &BTreeMap<RebuildOutlook, u32>) -> String {
    let mut texts = vec![who.to_owned()];
    let longest = outlooks.keys().rfind(|outlook| matches!(outlook, RebuildOutlook::Delayed(_)));
    for (outlook, copies) in outlooks {
        match outlook {
            RebuildOutlook::Delayed(_) if Some(outlook) != longest => {}
            // The description of the device or server (`who`) already gives this reason.
            RebuildOutlook::Maintenance | RebuildOutlook::NoSpace => {}
            RebuildOutlook::NoFaultDomain | RebuildOutlook::NoSpaceElsewhere if *copies == 1 => {
                texts.push(format!("{outlook} for 1 replica"))
            }
            RebuildOutlook::NoFaultDomain | RebuildOutlook::NoSpaceElsewhere => {
                texts.push(format!("{outlook} for {copies} replicas"))
            }
            RebuildOutlook::Due
            | RebuildOutlook::Suspended(_)
            | RebuildOutlook::Delayed(_)
            | RebuildOutlook::NoPrimary
            | RebuildOutlook::ShardsNeeded => texts.push(outlook.to_string()),
        }
    }
    texts.join("; ")
}
