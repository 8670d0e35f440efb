//! Runs one schedule: begins a run at each tick, retries until every volume has its snapshot, and then deletes the
//! surplus.
//!
//! A run is one `RunTick` where that command does the right thing. Otherwise the run is recorded in the run history
//! first, and carried out with `BeginCut` and `DeleteSnapshots`: after an outage, for a calendar or a secure schedule,
//! for a volume that has to wait, and where `RunTick` would delete too much. A new leader resumes a recorded run, and
//! the names of its snapshots keep it from being taken twice.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::compat::SNAPSHOTS_MISSING;
use pflex_proto::ids::{PoolId, VolumeId};

use super::{
    Clocks, RunHistory, retention,
    timetable::{self, MINUTE_MS, Slot, Timetable},
};
use crate::{
    command::{Body, compat, proto},
    state::{
        SnapshotObstacle, State,
        limits::{MAX_PROTECTED_MS, MAX_SNAPSHOTS_PER_VOLUME},
        model::{Minute, Policy, Volume},
    },
};

/// A scheduled snapshot that is late for a possibly transient cause is reported after this long. Restarting servers are
/// back sooner.
const GRACE_MS: u64 = 30_000;
/// How long the other volumes wait for one that is in another barrier or a flatten, so that they stay one group.
const GROUP_WAIT_MS: u64 = 10_000;
/// The delay between two barriers of one run, and after a rejected command. A volume cannot be resized or deleted
/// during a barrier.
const RETRY_MS: u64 = 10_000;
/// The delay between two checks of a snapshot schedule's stuck run, each of which scans all volumes.
const RECHECK_MS: u64 = 1_000;
/// The maximum number of snapshots in one `DeleteSnapshots`, far below the size limit of a command.
const MAX_DELETED: usize = 512;
/// The maximum number of snapshots with their own level in a run history, which must also hold 125 runs. Further ones
/// get the level of their run.
const MAX_OWN_LEVELS: usize = 48;
/// A secure snapshot's protection ends this much early, or the run that should delete it would find it still protected.
const PROTECTION_MARGIN_MS: u64 = 20_000;

/// Why a snapshot schedule has not taken snapshots that are due.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    /// Why scheduled snapshots are missing and what to do about it, as a sentence for the operator.
    pub why: String,
    /// The names of the volumes whose scheduled snapshot is missing.
    pub volumes: Vec<String>,
}

/// The state of one snapshot schedule during one leader term. Times are log time (the cluster clock).
#[derive(Debug, Default)]
pub struct Scheduler {
    /// The due minute of the `RunTick` command (one run of the snapshot schedule) whose outcome is awaited.
    tick: Option<Minute>,
    /// Volumes that already got their snapshot in the schedule's current run. A snapshot that a user deletes or renames
    /// is not taken again.
    taken: BTreeSet<VolumeId>,
    /// Since when some volume of the snapshot schedule has lacked a snapshot that is due.
    late_since_ms: Option<u64>,
    next_barrier_ms: u64,
    next_step_ms: u64,
    failure: Option<Failure>,
    /// When the snapshot schedule's current run was due, and when the last failed one was. A run gets one event about
    /// its failure.
    due_ms: u64,
    failed_ms: Option<u64>,
    is_event_owed: bool,
}

/// The inputs from which the leader decides a snapshot schedule's next Raft command.
struct StepContext<'a> {
    state: &'a State,
    policy: &'a Policy,
    history: RunHistory,
    timetable: Timetable,
    clocks: Clocks,
}

impl Scheduler {
    /// The snapshot schedule's next Raft command, if there is one. The caller waits for its outcome before the next
    /// step.
    pub fn step(&mut self, state: &State, policy: &Policy, clocks: Clocks) -> Option<Body> {
        if state.is_recovering() {
            return None;
        }
        if policy.paused {
            self.complete();
            return None;
        }
        if let Some(failure) = self.failure.as_ref().filter(|_| std::mem::take(&mut self.is_event_owed)) {
            return Some(failure_event(policy, failure));
        }
        if clocks.log.get() < self.next_step_ms {
            return None;
        }
        let history = RunHistory::load(state, policy);
        // Without room for a history the schedule still runs, with plain ticks timed by the log's clock.
        if history.origin_ms.is_none() && compat::has_room_for_history(state, &policy.name) {
            let since_ms = if policy.calendar.is_some() { clocks.log.get() } else { 0 };
            return RunHistory { origin_ms: Some(origin_now(clocks)), since_ms, ..history }.save(state, policy);
        }
        let origin_ms = history.origin_ms.unwrap_or_else(|| origin_now(clocks));
        let timetable = Timetable::new(policy, origin_ms).map_err(|why| self.handle_rejection(&why, clocks)).ok()?;
        let now_ms = timetable.now(clocks);
        let reached_ms = history.due_ms.max(history.since_ms);
        if now_ms + MINUTE_MS < reached_ms {
            // The wall clock was set back. Unless its time origin moves too, the snapshot schedule would pause for as
            // long.
            return RunHistory { origin_ms: Some(clocks.wall_ms.saturating_sub(reached_ms)), ..history }
                .save(state, policy);
        }
        let context = StepContext { state, policy, history, timetable, clocks };
        let slot =
            Some(context.timetable.latest(now_ms)).filter(|slot| slot.at_ms > handled_ms(policy, &context.history));
        self.tick = retention::open_tick(state, policy).or(self.tick.filter(|minute| *minute == policy.last));
        let recorded = Some(context.history.number).filter(|number| *number != context.history.done);
        match (self.tick.map(|minute| minute.0).or(recorded), slot) {
            (Some(number), _) => self.resume(&context, number, slot),
            (None, Some(slot)) => self.begin(&context, slot),
            (None, None) => {
                self.complete();
                None
            }
        }
    }

    /// Records that the snapshot schedule's last Raft command was rejected, and delays its next step.
    pub fn handle_rejection(&mut self, why: &str, clocks: Clocks) {
        self.next_step_ms = clocks.log.get() + RETRY_MS;
        self.fail(Failure { why: format!("{SNAPSHOTS_MISSING}{why}"), volumes: Vec::new() });
    }

    /// Returns why the snapshot schedule has not taken snapshots that are due, if it has not.
    pub const fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Whether a volume of the snapshot schedule lacks a snapshot that is due.
    pub const fn is_late(&self) -> bool {
        self.late_since_ms.is_some()
    }

    fn begin(&mut self, context: &StepContext<'_>, slot: Slot) -> Option<Body> {
        let StepContext { state, policy, ref history, clocks, .. } = *context;
        self.tick = None;
        self.next_barrier_ms = 0;
        self.due_ms = slot.at_ms;
        self.taken.clear();
        let volumes: Vec<&Volume> = state.snapshots().volumes_on_policy(policy.id).collect();
        let is_free = |number| volumes.iter().all(|it| state.volume_by_name(&context.full_name(it, number)).is_none());
        let number = ((slot.at_ms / MINUTE_MS).max(history.number + 1)..).find(|number| is_free(*number))?;
        let handled = context.timetable.latest(handled_ms(policy, history));
        let of_schedule = timetable::level(&policy.keep, handled.index, slot.index);
        let level_of = |volume: &&Volume| context.missed_level(volume, slot).max(of_schedule);
        let levels: Vec<usize> = volumes.iter().map(level_of).collect();

        let minute = Minute(number);
        let fits_tick = |volume: &&Volume| {
            state.snapshots().snapshot_obstacle(volume, &context.name(number)).is_none()
                && !retention::tick_deletes_too_much(state, policy, history, minute, volume)
        };
        let is_ordinary = policy.calendar.is_none()
            && !policy.secure
            && history.number == history.done
            && policy.due(Minute::containing(clocks.log)) == Some(minute)
            && slot.at_ms == number * MINUTE_MS
            && levels.iter().all(|level| *level == policy.level(minute));
        if is_ordinary && volumes.iter().all(fits_tick) {
            self.tick = Some(minute);
            return Some(Body::RunTick(proto::RunTick { policy_id: policy.id.0, minute: number }));
        }

        let mut history = RunHistory { due_ms: slot.at_ms, number, ..history.clone() };
        // Record the lowest retention level for the run. A volume that has missed more runs gets its own, higher level
        // when its snapshot is taken.
        history.levels.insert((number, None), levels.into_iter().min().unwrap_or(0));
        retention::pin_levels(state, policy, &mut history);
        history.save(state, policy)
    }

    /// Continues the snapshot schedule's unfinished run `number`. A run that has become due since replaces it.
    fn resume(&mut self, context: &StepContext<'_>, number: u64, newer: Option<Slot>) -> Option<Body> {
        let StepContext { state, policy, ref history, clocks, .. } = *context;
        let volumes: Vec<&Volume> = state.snapshots().volumes_on_policy(policy.id).collect();
        // The schedule may have been renamed during the run.
        let names = || policy.former_names.iter().map(|former| &former.name).chain([&policy.name]);
        let has_it = |volume: &&&Volume| {
            names().any(|name| state.volume_by_name(&format!("{}@{name}.{number}", volume.name)).is_some())
        };
        self.taken.extend(volumes.iter().filter(has_it).map(|volume| volume.id));
        if let Some(delete) = self.delete_surplus(context, &volumes) {
            return Some(delete);
        }
        let missing: Vec<&Volume> = volumes.into_iter().filter(|volume| !self.taken.contains(&volume.id)).collect();
        if missing.is_empty() {
            self.complete();
            return RunHistory { done: history.number, ..history.clone() }.save(state, policy);
        }
        let now_ms = clocks.log.get();
        let late_ms = now_ms.saturating_sub(*self.late_since_ms.get_or_insert(now_ms));
        let is_being_taken = |volume: &&Volume| {
            let barrier = volume.barrier.and_then(|barrier| state.snapshots().barrier(barrier));
            let name = context.full_name(volume, number);
            barrier.is_some_and(|barrier| barrier.volumes.iter().any(|entry| entry.name == name))
        };
        if missing.iter().any(is_being_taken) {
            self.next_barrier_ms = now_ms + RETRY_MS;
            if self.failure.is_none() && late_ms >= GRACE_MS {
                self.fail(failure(&missing, None));
            }
            return None;
        }
        if self.tick.take().is_some() {
            // Record the schedule's run in the replicated state, so that a new leader can resume it.
            let mut history = RunHistory { due_ms: number * MINUTE_MS, number, ..history.clone() };
            history.levels.entry((number, None)).or_insert_with(|| policy.level(Minute(number)));
            return history.save(state, policy);
        }
        match newer {
            Some(slot) => self.begin(context, slot),
            None => self.take_snapshots(context, number, &missing, late_ms),
        }
    }

    /// Begins the barrier for the volumes that can be taken now, and notes why the others cannot.
    fn take_snapshots(
        &mut self,
        context: &StepContext<'_>,
        number: u64,
        missing: &[&Volume],
        late_ms: u64,
    ) -> Option<Body> {
        let name = context.name(number);
        let now_ms = context.clocks.log.get();
        let mut ready = Vec::new();
        let mut blocked = Vec::new();
        let mut pools = BTreeMap::new();
        let mut counts = BTreeMap::new();
        for volume in missing {
            let of_pool = pools.entry(volume.pool).or_insert_with(|| pool_obstacle(context.state, volume.pool));
            // One project's limit must not fail the barrier of the others.
            let of_project = || {
                let count = counts.entry(&volume.project).or_insert(0);
                *count += 1;
                context.state.projects().snapshot_obstacle(&volume.project, *count)
            };
            let of_volume = context.state.snapshots().snapshot_obstacle(volume, &name);
            match of_volume.or_else(|| of_pool.clone()).or_else(of_project) {
                Some(obstacle) => blocked.push((*volume, obstacle)),
                None => ready.push(*volume),
            }
        }
        let is_busy = missing.iter().any(|it| it.barrier.is_some()) || blocked.iter().any(|(_, it)| it.is_flattening);
        let waits_for_group = late_ms < GROUP_WAIT_MS && is_busy;
        if !ready.is_empty() && now_ms >= self.next_barrier_ms && !waits_for_group {
            if let Some(record) = context.record_own_levels(number, &ready) {
                return Some(record);
            }
            self.next_barrier_ms = now_ms + RECHECK_MS;
            let target = |volume: &&Volume| proto::CutTarget { volume: volume.name.clone(), name: name.clone() };
            let purpose = proto::CutPurpose::Snapshots.into();
            let targets = ready.iter().map(target).collect();
            let options = context.policy.secure.then(|| context.protection(number, &ready));
            return Some(Body::BeginCut(proto::BeginCut { purpose, targets, options }));
        }
        blocked.sort_by_key(|(_, obstacle)| !obstacle.is_persistent);
        let worst = blocked.first().map(|(volume, obstacle)| (*volume, obstacle));
        if late_ms >= GRACE_MS || worst.is_some_and(|(_, obstacle)| obstacle.is_persistent) {
            self.fail(failure(missing, worst));
            self.next_step_ms = now_ms + RECHECK_MS;
        }
        None
    }

    /// Old snapshots are deleted only once the new one exists, unless the volume is at its snapshot limit.
    fn delete_surplus(&self, context: &StepContext<'_>, volumes: &[&Volume]) -> Option<Body> {
        let StepContext { state, policy, ref history, clocks, .. } = *context;
        let is_full = |volume: &Volume| state.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME;
        let snapshots: Vec<String> = volumes
            .iter()
            .filter(|volume| self.taken.contains(&volume.id) || is_full(volume))
            .flat_map(|volume| {
                retention::surplus(&retention::retained(state, policy, history, volume), &policy.keep, None)
            })
            .filter(|snapshot| state.snapshots().is_prunable(clocks.log, clocks.wall_ms, snapshot))
            .map(|snapshot| snapshot.name.clone())
            .take(MAX_DELETED)
            .collect();
        (!snapshots.is_empty()).then_some(Body::DeleteSnapshots(proto::DeleteSnapshots { snapshots, cut_id: 0 }))
    }

    fn fail(&mut self, failure: Failure) {
        self.failure = Some(failure);
        self.is_event_owed |= self.failed_ms.replace(self.due_ms) != Some(self.due_ms);
    }

    fn complete(&mut self) {
        self.tick = None;
        self.late_since_ms = None;
        self.failure = None;
    }
}

impl StepContext<'_> {
    /// The highest retention level (such as daily) whose period has begun between the volume's newest snapshot and
    /// `slot`.
    fn missed_level(&self, volume: &Volume, slot: Slot) -> usize {
        retention::retained(self.state, self.policy, &self.history, volume).first().map_or(0, |newest| {
            let taken = self.timetable.latest(newest.number.saturating_add(1).saturating_mul(MINUTE_MS) - 1);
            timetable::level(&self.policy.keep, taken.index, slot.index)
        })
    }

    /// The command that records a higher retention level than the run's for those of `volumes` that missed a snapshot
    /// of that level.
    fn record_own_levels(&self, number: u64, volumes: &[&Volume]) -> Option<Body> {
        let mut history = self.history.clone();
        let slot = self.timetable.latest(self.history.due_ms);
        let used = history.levels.keys().filter(|(_, volume)| volume.is_some()).count();
        let missed = volumes.iter().map(|volume| (volume.id, self.missed_level(volume, slot)));
        let higher = missed.filter(|(id, level)| self.history.level(number, *id).is_some_and(|run| *level > run));
        history
            .levels
            .extend(higher.take(MAX_OWN_LEVELS.saturating_sub(used)).map(|(id, it)| ((number, Some(id)), it)));
        history.fits().then(|| history.save(self.state, self.policy)).flatten()
    }

    /// The protection of a secure schedule's snapshots. One barrier has one period, so the highest level decides.
    fn protection(&self, number: u64, volumes: &[&Volume]) -> proto::CutOptions {
        let level = volumes.iter().filter_map(|volume| self.history.level(number, volume.id)).max().unwrap_or(0);
        let kept_ms = self.policy.retention_minutes(level).saturating_mul(MINUTE_MS);
        let protect_for_ms = (kept_ms - PROTECTION_MARGIN_MS).min(MAX_PROTECTED_MS);
        proto::CutOptions { protect_for_ms, ..Default::default() }
    }

    fn name(&self, number: u64) -> String {
        format!("{}.{number}", self.policy.name)
    }

    fn full_name(&self, volume: &Volume, number: u64) -> String {
        format!("{}@{}", volume.name, self.name(number))
    }
}

/// Returns the time until the next snapshots of a schedule are due; 0 if it is paused.
pub fn next_in_ms(state: &State, policy: &Policy, clocks: Clocks) -> u64 {
    if policy.paused {
        return 0;
    }
    let history = RunHistory::load(state, policy);
    let Ok(timetable) = Timetable::new(policy, history.origin_ms.unwrap_or_else(|| origin_now(clocks))) else {
        return 0;
    };
    let now_ms = timetable.now(clocks);
    let is_due = history.origin_ms.is_some() && timetable.latest(now_ms).at_ms > handled_ms(policy, &history);
    if is_due { 0 } else { timetable.next(now_ms) - now_ms }
}

/// The command that must precede the change of a schedule from `old` to `new`, so that its snapshots keep their levels.
///
/// # Errors
/// If the levels do not fit into the run history. The change would then delete snapshots that no preview has named.
pub fn prepare_change(state: &State, old: &Policy, new: &Policy, clocks: Clocks) -> Result<Option<Body>, String> {
    let mut history = RunHistory::load(state, old);
    if (old.every_minutes, &old.keep) != (new.every_minutes, &new.keep) {
        retention::pin_levels(state, old, &mut history);
    }
    if new.calendar.is_some() && (old.every_minutes, &old.calendar) != (new.every_minutes, &new.calendar) {
        history.since_ms = history.origin_ms.map_or(0, |origin_ms| clocks.wall_ms.saturating_sub(origin_ms));
    }
    if !history.fits() {
        let remedy = "delete old snapshots, or unassign volumes that have had no recent snapshot";
        return Err(format!(
            "cannot change schedule {}: its snapshots span too many runs to record their retention levels; \
                 {remedy}",
            old.name
        ));
    }
    Ok(history.save(state, old))
}

fn origin_now(clocks: Clocks) -> u64 {
    clocks.wall_ms.saturating_sub(clocks.log.get())
}

/// Snapshot runs due up to this time have been handled, or predate the schedule.
fn handled_ms(policy: &Policy, history: &RunHistory) -> u64 {
    history.due_ms.max(if policy.calendar.is_some() { history.since_ms } else { policy.last.0 * MINUTE_MS })
}

/// A barrier in a pool with unavailable PGs would fail, and with it the snapshots of the volumes in other pools.
fn pool_obstacle(state: &State, pool: PoolId) -> Option<SnapshotObstacle> {
    let pool = state.pool(pool).filter(|pool| state.usage_of(pool).unavailable > 0)?;
    let why = format!("pool {} has unavailable placement groups; start its servers", pool.name);
    Some(SnapshotObstacle { why, is_persistent: false, is_flattening: false })
}

fn failure(missing: &[&Volume], worst: Option<(&Volume, &SnapshotObstacle)>) -> Failure {
    let volumes: Vec<String> = missing.iter().map(|volume| volume.name.clone()).collect();
    let (volume, cause) = match worst {
        Some((volume, obstacle)) => (volume.name.as_str(), obstacle.why.as_str()),
        None => (
            volumes.first().map_or("", String::as_str),
            "the storage servers have not completed its snapshot; see `pflex event list` for the cause",
        ),
    };
    let others = if volumes.len() > 1 { format!(" (one of {} volumes)", volumes.len()) } else { String::new() };
    Failure { why: format!("{SNAPSHOTS_MISSING}volume {volume}{others}: {cause}"), volumes }
}

fn failure_event(policy: &Policy, failure: &Failure) -> Body {
    let kind = proto::record_event::Kind::ScheduleFailure.into();
    let object = format!("schedule {}", policy.name);
    Body::RecordEvent(proto::RecordEvent { kind, object, what: failure.why.clone(), who: None })
}
