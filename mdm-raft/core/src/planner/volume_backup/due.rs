//! When scheduled backups are due, and when they are overdue.
//!
//! A schedule has at most one unfinished backup. When that ends it takes the newest snapshots, so a slow target gets
//! fewer backups rather than a growing queue.

use pflex_proto::ids::LogTime;

use crate::{
    command::proto::{self, backup_command::Action},
    planner::schedules::{Clocks, RunHistory, retention},
    state::{
        State,
        model::{BackupSchedule, BackupTarget, Policy, Volume},
    },
};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// Returns the commands that start the scheduled backups which are due.
pub fn due_backups(state: &State, clocks: Clocks) -> Vec<Action> {
    if state.is_recovering() {
        return Vec::new();
    }
    let mut due = Vec::new();
    for target in state.all_backup_targets().filter(|target| state.backup_target_problem(target).is_none()) {
        if is_metadata_due(target, clocks) && !state.has_scheduled_backup(None, target.id) {
            let (target_id, newest_at_ms) = (target.id.0, target.metadata.newest_wall_ms);
            due.push(Action::RunMetadata(proto::RunMetadataBackup { target_id, newest_at_ms }));
        }
        let schedules = state.all_backup_schedules().filter(|schedule| schedule.target == target.id);
        due.extend(schedules.filter_map(|schedule| due_run(state, schedule, clocks.log)).map(Action::RunSchedule));
    }
    due
}

/// Returns whether a target's newest metadata backup is older than two intervals.
pub fn is_metadata_overdue(target: &BackupTarget, wall_ms: u64) -> bool {
    let interval_ms = u64::from(target.metadata_every_minutes) * MINUTE_MS;
    interval_ms != 0 && target.metadata.is_overdue(wall_ms, 2 * interval_ms)
}

/// Returns whether a schedule's newest backup is older than two intervals. One that takes no snapshots never is.
pub fn is_overdue(state: &State, schedule: &BackupSchedule, policy: &Policy, wall_ms: u64) -> bool {
    let days_off = policy.calendar.as_ref().map_or(0, |calendar| 7 - calendar.weekdays.count_ones());
    let allowed_ms = 2 * u64::from(schedule.interval_minutes(policy)) * MINUTE_MS + u64::from(days_off) * DAY_MS;
    !policy.paused
        && schedule.runs.is_overdue(wall_ms, allowed_ms)
        && state.volumes_on_policy(policy.id).next().is_some()
}

fn is_metadata_due(target: &BackupTarget, clocks: Clocks) -> bool {
    let interval_ms = u64::from(target.metadata_every_minutes) * MINUTE_MS;
    // The difference is absolute, so that a backup made under a clock that ran ahead does not stop the schedule.
    interval_ms != 0
        && clocks.log >= target.metadata.not_before
        && clocks.wall_ms.abs_diff(target.metadata.newest_wall_ms) >= interval_ms
}

/// Returns the newest run of the snapshot schedule that is due, and of which every volume has its snapshot.
fn due_run(state: &State, schedule: &BackupSchedule, now: LogTime) -> Option<proto::RunBackupSchedule> {
    let policy = state.policy(schedule.policy).filter(|policy| !policy.paused)?;
    if now < schedule.runs.not_before || state.has_scheduled_backup(Some(policy.id), schedule.target) {
        return None;
    }
    // A run's number is its minute. The nearest run counts, because calendar days vary in length.
    let gap = schedule.interval_minutes(policy) - policy.every_minutes / 2;
    let first_due = match schedule.last_run {
        0 => 0,
        last if schedule.every_minutes <= policy.every_minutes => last + 1,
        last => last + u64::from(gap),
    };
    let history = RunHistory::load(state, policy);
    if history.number.max(policy.last.0) < first_due {
        return None;
    }
    let candidates = |volume: &Volume| {
        let mut kept = retention::retained(state, policy, &history, volume);
        kept.retain(|it| it.number >= first_due && it.snapshot.frozen);
        kept
    };
    let volumes: Vec<_> = state.volumes_on_policy(policy.id).map(candidates).collect();
    volumes.first()?.iter().find_map(|first| {
        let snapshots =
            volumes.iter().map(|kept| Some(kept.iter().find(|it| it.number == first.number)?.snapshot.id.get()));
        let snapshot_ids = snapshots.collect::<Option<_>>()?;
        let (policy_id, target_id) = (policy.id.0, schedule.target.0);
        Some(proto::RunBackupSchedule { policy_id, target_id, run: first.number, snapshot_ids })
    })
}
