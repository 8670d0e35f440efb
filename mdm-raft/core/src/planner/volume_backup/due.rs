//! When scheduled backups are due, and when they are overdue.
//!
//! A schedule has at most one unfinished backup. When that ends it takes the newest snapshots, so a slow target gets
//! fewer backups rather than a growing queue.

use std::collections::BTreeSet;

use crate::{
    command::proto::{self, backup_command::Action},
    planner::schedules::{Clocks, RunHistory, retention},
    state::{
        State,
        model::{
            BackupJobKind, BackupJobResult, BackupSchedule, BackupTarget, FinishedBackupJob, Policy, Volume,
            VolumeBackups,
        },
    },
};

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;
/// The longest that a backup waits for a late snapshot, so that its volumes stay together.
const MAX_SNAPSHOT_WAIT_MS: u64 = 15 * MINUTE_MS;
/// The longest delay after a verification that failed or was cancelled.
const MAX_VERIFY_RETRY_MS: u64 = 60 * MINUTE_MS;

/// Returns the commands that start the scheduled backups which are due.
pub fn due_backups(state: &State, clocks: Clocks) -> Vec<Action> {
    if state.is_recovering() {
        return Vec::new();
    }
    let mut due = Vec::new();
    for target in
        state.backups().all_backup_targets().filter(|target| state.backups().backup_target_problem(target).is_none())
    {
        if is_metadata_due(target, clocks) && !state.backups().has_scheduled_backup(None, target.id) {
            let target_id = target.id.0;
            let newest_at_ms = target.metadata.newest_wall_ms;
            due.push(Action::RunMetadata(proto::RunMetadataBackup { target_id, newest_at_ms }));
        }
        let schedules = state.backups().all_backup_schedules().filter(|schedule| schedule.target == target.id);
        due.extend(schedules.filter_map(|schedule| due_run(state, schedule, clocks)).map(Action::RunSchedule));
        due.extend(due_verification(state, target, clocks.wall_ms).map(Action::StartVerifyOrDelete));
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
    !policy.paused
        && schedule.runs.is_overdue(wall_ms, allowed_age_ms(schedule, policy))
        && state.snapshots().volumes_on_policy(policy.id).next().is_some()
}

pub(crate) fn allowed_age_ms(schedule: &BackupSchedule, policy: &Policy) -> u64 {
    let days_off = policy.calendar.as_ref().map_or(0, |calendar| 7 - calendar.weekdays.count_ones());
    2 * u64::from(schedule.interval_minutes(policy)) * MINUTE_MS + u64::from(days_off) * DAY_MS
}

/// Returns the verification that is most overdue. A target runs one at a time.
fn due_verification(state: &State, target: &BackupTarget, wall_ms: u64) -> Option<proto::StartVerifyOrDelete> {
    let interval_ms = u64::from(target.verify_every_minutes) * MINUTE_MS;
    if interval_ms == 0 || state.backups().backup_jobs_of(target.id).any(|job| job.kind == BackupJobKind::Verify) {
        return None;
    }
    let has_just_failed = |job: &&FinishedBackupJob| {
        job.kind == BackupJobKind::Verify
            && job.result != BackupJobResult::Succeeded
            && wall_ms.abs_diff(job.finished_wall_ms) < interval_ms.min(MAX_VERIFY_RETRY_MS)
    };
    let skipped: BTreeSet<_> = state
        .backups()
        .finished_backup_jobs()
        .filter(has_just_failed)
        .map(|job| &job.backup)
        .chain(target.damaged.keys())
        .collect();
    let rows = || {
        state
            .backups()
            .all_volume_backups()
            .filter(|row| row.target == target.id)
            .filter_map(|row| Some((row, &row.newest.as_ref()?.base)))
    };
    let age_ms = |row: &VolumeBackups| wall_ms.abs_diff(row.verified_wall_ms);
    let due = rows().filter(|(row, newest)| age_ms(row) >= interval_ms && !skipped.contains(&newest.backup));
    let id = &due.max_by_key(|(row, _)| age_ms(row))?.1.backup;
    let volumes = rows().filter(|(_, newest)| newest.backup == *id).map(|(row, newest)| proto::BackupManifestVolume {
        name: newest.name.clone(),
        volume_id: row.volume.get(),
        ..Default::default()
    });
    // Without a schedule's name it holds up no prune, and so no backup. A prune spares what is being read.
    let manifest = proto::BackupManifest { id: id.clone(), schedule: String::new(), volumes: volumes.collect() };
    Some(proto::StartVerifyOrDelete { target: target.name.clone(), manifest: Some(manifest), delete: false })
}

fn is_metadata_due(target: &BackupTarget, clocks: Clocks) -> bool {
    let interval_ms = u64::from(target.metadata_every_minutes) * MINUTE_MS;
    // The difference is absolute, so that a backup made under a clock that ran ahead does not stop the schedule.
    interval_ms != 0
        && clocks.log >= target.metadata.not_before
        && clocks.wall_ms.abs_diff(target.metadata.newest_wall_ms) >= interval_ms
}

/// Returns the newest run of the snapshot schedule that is due, and that no volume is expected to join (S35).
fn due_run(state: &State, schedule: &BackupSchedule, clocks: Clocks) -> Option<proto::RunBackupSchedule> {
    let policy = state.snapshots().policy(schedule.policy).filter(|policy| !policy.paused)?;
    if clocks.log < schedule.runs.not_before || state.backups().has_scheduled_backup(Some(policy.id), schedule.target) {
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
        kept.retain(|it| {
            it.number >= first_due
                && it.snapshot.frozen
                && state.volumes().move_of(it.snapshot).is_none_or(|moving| moving.background)
        });
        let is_stuck = kept.is_empty()
            && state.snapshots().snapshot_obstacle(volume, &policy.name).is_some_and(|it| it.is_persistent);
        (!is_stuck).then_some(kept)
    };
    let volumes: Vec<_> = state.snapshots().volumes_on_policy(policy.id).filter_map(candidates).collect();
    let wait_ms = (u64::from(policy.every_minutes) * MINUTE_MS / 2).min(MAX_SNAPSHOT_WAIT_MS);
    let runs: BTreeSet<u64> = volumes.iter().flatten().map(|it| it.number).collect();
    runs.into_iter().rev().find_map(|run| {
        let snapshots: Vec<_> = volumes.iter().flatten().filter(|it| it.number == run).map(|it| it.snapshot).collect();
        let has_waited = snapshots.iter().any(|it| clocks.wall_ms.abs_diff(it.created_wall_ms) >= wait_ms);
        let policy_id = policy.id.0;
        let target_id = schedule.target.0;
        let snapshot_ids = snapshots.iter().map(|it| it.id.get()).collect();
        (snapshots.len() == volumes.len() || has_waited).then_some(proto::RunBackupSchedule {
            policy_id,
            target_id,
            run,
            snapshot_ids,
        })
    })
}
