//! The columns and rows of the lists of backups, their targets, jobs and schedules. Pure.

use pflex_proto::pb::{Backup, BackupJob, BackupJobKind, BackupJobState, BackupSchedule, BackupTarget, NewestBackup};

use super::{bandwidth_limit, progress_cells};
use crate::{
    cluster::is_unfinished,
    web::lists::{
        List,
        rows::{bytes_if_known, link, yes_or_no},
        table::{Cell, Column, Tone},
    },
};

const MINUTE_MS: u64 = 60_000;

pub(super) const BACKUP_COLUMNS: &[Column] = &[
    ("id", "Backup"),
    ("kind", "Kind"),
    ("target", "Target"),
    ("volumes", "Volumes"),
    ("taken_at", "Taken"),
    ("schedule", "Schedule"),
    ("data_bytes", "Data"),
    ("stored_bytes", "Added to target"),
    ("encrypted", "Encrypted"),
    ("problem", "Problem"),
];

pub(super) fn backup(backup: &Backup, target: &str) -> Vec<Cell> {
    let (kind, tone) = match (backup.damage.is_empty(), backup.metadata) {
        (false, _) => ("damaged", Tone::Bad),
        (true, true) => ("metadata", Tone::Quiet),
        (true, false) => ("volumes", Tone::Quiet),
    };
    vec![
        Cell::Id(backup.id.clone()),
        Cell::State(kind.to_owned(), tone),
        link(List::BACKUP_TARGETS, target),
        Cell::Names(backup.volumes.iter().map(|volume| volume.name.clone()).collect()),
        Cell::Time(backup.taken_at_ms),
        Cell::Text(backup.schedule.clone()),
        Cell::Bytes(backup.volumes.iter().fold(0, |sum, volume| volume.data_bytes.saturating_add(sum))),
        Cell::Bytes(backup.stored_bytes),
        yes_or_no(backup.encrypted),
        Cell::Text(backup.damage.clone()),
    ]
}

pub(super) const TARGET_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("url", "URL"),
    ("endpoint", "Endpoint"),
    ("region", "Region"),
    ("workers", "Workers"),
    ("encrypted", "Encrypted"),
    ("bandwidth_limit", "Bandwidth"),
    ("metadata_every_ms", "Metadata interval"),
    ("metadata_keep", "Metadata backups kept"),
    ("newest_metadata_at", "Newest metadata backup"),
    ("problem", "Problem"),
];

pub(super) fn target(target: BackupTarget) -> Vec<Cell> {
    let location = target.location.unwrap_or_default();
    let every_ms = u64::from(target.metadata_every_minutes) * MINUTE_MS;
    vec![
        link(List::BACKUP_TARGETS, &target.name),
        health(&target.problem, target.metadata_overdue),
        Cell::Text(location.url),
        Cell::Text(location.endpoint),
        Cell::Text(location.region),
        Cell::Names(target.workers),
        yes_or_no(target.encrypted),
        bandwidth_limit(target.bandwidth_limit),
        Cell::Duration(Some(every_ms).filter(|ms| *ms != 0)),
        Cell::Number(target.metadata_keep.into()),
        Cell::Time(target.newest_metadata_at_ms),
        Cell::Text(target.problem),
    ]
}

pub(super) const JOB_COLUMNS: &[Column] = &[
    ("id", "Job"),
    ("kind", "Kind"),
    ("state", "State"),
    ("target", "Target"),
    ("backup", "Backup"),
    ("volumes", "Volumes"),
    ("schedule", "Schedule"),
    ("worker", "Worker"),
    ("created_at", "Created"),
    ("finished_at", "Finished"),
    ("stored_bytes", "Added to target"),
    ("problem", "Problem"),
    ("done_bytes", "Progress"),
    ("total_bytes", "Total"),
    ("bytes_per_second", "Rate"),
];

pub(super) fn job(job: BackupJob) -> Vec<Cell> {
    let (state, tone) = match job.state() {
        BackupJobState::Unspecified => ("unknown", Tone::Quiet),
        BackupJobState::Queued => ("queued", Tone::Quiet),
        BackupJobState::Running if job.problem.is_empty() => ("running", Tone::Busy),
        BackupJobState::Running => ("running", Tone::Warning),
        BackupJobState::Succeeded => ("succeeded", Tone::Good),
        BackupJobState::Failed => ("failed", Tone::Bad),
        BackupJobState::Cancelled => ("cancelled", Tone::Quiet),
    };
    let progress = progress_cells(job.progress.filter(|_| is_unfinished(&job)));
    let mut row = vec![
        Cell::Number(job.id),
        Cell::Text(job_kind(job.kind()).to_owned()),
        Cell::State(state.to_owned(), tone),
        link(List::BACKUP_TARGETS, &job.target),
        Cell::Id(job.backup),
        Cell::Names(job.volumes),
        Cell::Text(job.schedule),
        Cell::Text(job.worker),
        Cell::Time(job.created_at_ms),
        Cell::Time(job.finished_at_ms),
        bytes_if_known(Some(job.stored_bytes).filter(|bytes| *bytes != 0)),
        Cell::Text(job.problem),
    ];
    row.extend(progress);
    row
}

const fn job_kind(kind: BackupJobKind) -> &'static str {
    match kind {
        BackupJobKind::Unspecified => "unknown",
        BackupJobKind::Backup => "backup",
        BackupJobKind::Metadata => "metadata",
        BackupJobKind::Restore => "restore",
        BackupJobKind::Verify => "verify",
        BackupJobKind::Delete => "delete",
        BackupJobKind::Prune => "prune",
    }
}

pub(super) const SCHEDULE_COLUMNS: &[Column] = &[
    ("schedule", "Schedule"),
    ("state", "State"),
    ("target", "Target"),
    ("every_ms", "Interval"),
    ("keep_last", "Keep last"),
    ("keep_daily", "Daily"),
    ("keep_weekly", "Weekly"),
    ("keep_monthly", "Monthly"),
    ("newest_at", "Newest backup"),
    ("problem", "Problem"),
];

pub(super) fn schedule(schedule: BackupSchedule) -> Vec<Cell> {
    let keep = schedule.keep.unwrap_or_default();
    vec![
        link(List::Schedules, &schedule.schedule),
        health(&schedule.problem, schedule.overdue),
        link(List::BACKUP_TARGETS, &schedule.target),
        Cell::Duration(Some(u64::from(schedule.every_minutes) * MINUTE_MS)),
        Cell::Number(keep.last.into()),
        Cell::Number(keep.daily.into()),
        Cell::Number(keep.weekly.into()),
        Cell::Number(keep.monthly.into()),
        Cell::Time(schedule.newest_at_ms),
        Cell::Text(schedule.problem),
    ]
}

pub(super) const NEWEST_COLUMNS: &[Column] =
    &[("volume", "Volume"), ("age_ms", "Age"), ("target", "Target"), ("backup", "Backup"), ("taken_at", "Taken")];

pub(super) fn newest(newest: NewestBackup) -> Vec<Cell> {
    vec![
        link(List::Volumes, &newest.volume),
        Cell::Duration(Some(newest.age_ms)),
        link(List::BACKUP_TARGETS, &newest.target),
        Cell::Id(newest.backup),
        Cell::Time(newest.taken_at_ms),
    ]
}

fn health(problem: &str, is_overdue: bool) -> Cell {
    let state = match (is_overdue, problem.is_empty()) {
        (true, _) => "overdue",
        (false, false) => "failing",
        (false, true) => "ok",
    };
    Cell::State(state.to_owned(), Tone::from_state(state))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::TransferProgress;
    use serde_json::{Value, json};

    use super::*;
    use crate::web::lists::table::Table;

    fn exported(columns: &'static [Column], row: Vec<Cell>) -> Value {
        assert_eq!(columns.len(), row.len());
        Table { columns, rows: vec![row], warning: None }.json()[0].take()
    }

    #[test]
    fn problems_show_in_the_state() {
        let damaged = Backup { id: "b".into(), damage: "bad checksum".into(), ..Default::default() };
        let row = exported(BACKUP_COLUMNS, backup(&damaged, "t"));
        assert_eq!(
            [&row["kind"], &row["problem"], &row["taken_at"]],
            [&json!("damaged"), &json!("bad checksum"), &Value::Null]
        );
        let unusable = BackupTarget { problem: "no worker".into(), ..Default::default() };
        assert_eq!(exported(TARGET_COLUMNS, target(unusable))["state"], "failing");
        let late = BackupSchedule { overdue: true, every_minutes: 2, ..Default::default() };
        let row = exported(SCHEDULE_COLUMNS, schedule(late));
        assert_eq!([&row["state"], &row["every_ms"]], [&json!("overdue"), &json!(120_000)]);
        assert_eq!(exported(NEWEST_COLUMNS, newest(NewestBackup { age_ms: 7, ..Default::default() }))["age_ms"], 7);
    }

    #[test]
    fn only_an_unfinished_job_has_progress() {
        let progress = Some(TransferProgress { done_bytes: 1, total_bytes: Some(4), bytes_per_second: 2 });
        let row = |state: BackupJobState| job(BackupJob { state: state.into(), progress, ..Default::default() });
        let running = row(BackupJobState::Running);
        assert!(running.iter().any(|cell| cell.content().into_string().contains("max=\"4\" value=\"1\"")));
        assert_eq!(exported(JOB_COLUMNS, running)["done_bytes"], 1);
        assert_eq!(exported(JOB_COLUMNS, row(BackupJobState::Failed))["done_bytes"], "");
    }
}
