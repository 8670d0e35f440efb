//! The columns and rows of the lists of backups, their targets, jobs and schedules. Pure.

use pflex_common::claim::Claim;
use pflex_proto::pb::{Backup, BackupJob, BackupJobKind, BackupJobState, BackupSchedule, BackupTarget, NewestBackup};

use super::{bandwidth_limit, progress_cells};
use crate::{
    cluster::is_unfinished,
    web::lists::{
        List,
        columns::rows,
        rows::{link, yes_or_no},
        table::{Integer, Text, Tone},
    },
};

const MINUTE_MS: u64 = 60_000;

rows! {
    pub(super) BACKUP_COLUMNS, fn backup(backup: &Backup, target: &str) {
        let (kind, tone) = match (backup.damage.is_empty(), backup.metadata) {
            (false, _) => ("damaged", Tone::Bad),
            (true, true) => ("metadata", Tone::Quiet),
            (true, false) => ("volumes", Tone::Quiet),
        };
        "id", "Backup": TEXT = Text::Id(backup.id.clone()),
        "kind", "Kind": TEXT = Text::State(kind.to_owned(), tone),
        "target", "Target": TEXT = link(List::BACKUP_TARGETS, target),
        "volumes", "Volumes": TEXT = Text::Names(backup.volumes.iter().map(|volume| volume.name.clone()).collect()),
        "claims", "Claims": TEXT =
            Text::Names(backup.volumes.iter().filter_map(Claim::of).map(|claim| claim.to_string()).collect()),
        "taken_at", "Taken": TIME = backup.taken_at_ms,
        "schedule", "Schedule": TEXT = &backup.schedule,
        "data_bytes", "Data": INTEGER =
            Integer::Bytes(backup.volumes.iter().fold(0, |sum, volume| volume.data_bytes.saturating_add(sum))),
        "stored_bytes", "Added to target": INTEGER = Integer::Bytes(backup.stored_bytes),
        "encrypted", "Encrypted": TEXT = yes_or_no(backup.encrypted),
        "problem", "Problem": TEXT = &backup.damage,
    }

    pub(super) TARGET_COLUMNS, fn target(target: BackupTarget) {
        let location = target.location.unwrap_or_default();
        let every_ms = u64::from(target.metadata_every_minutes) * MINUTE_MS;
        "name", "Name": TEXT = link(List::BACKUP_TARGETS, &target.name),
        "state", "State": TEXT = health(&target.problem, target.metadata_overdue),
        "url", "URL": TEXT = location.url,
        "endpoint", "Endpoint": TEXT = location.endpoint,
        "region", "Region": TEXT = location.region,
        "workers", "Workers": TEXT = Text::Names(target.workers),
        "encrypted", "Encrypted": TEXT = yes_or_no(target.encrypted),
        "bandwidth_limit", "Bandwidth": INTEGER = bandwidth_limit(target.bandwidth_limit),
        "metadata_every_ms", "Metadata interval": DURATION = Some(every_ms).filter(|ms| *ms != 0),
        "metadata_keep", "Metadata backups kept": INTEGER = target.metadata_keep,
        "newest_metadata_at", "Newest metadata backup": TIME = target.newest_metadata_at_ms,
        "problem", "Problem": TEXT = target.problem,
        "verified_at", "Last verified": TIME = target.verified_at_ms,
    }

    pub(super) JOB_COLUMNS, fn job(job: BackupJob) {
        let (state, tone) = match job.state() {
            BackupJobState::Unspecified => ("unknown", Tone::Quiet),
            BackupJobState::Queued => ("queued", Tone::Quiet),
            BackupJobState::Running if job.problem.is_empty() => ("running", Tone::Busy),
            BackupJobState::Running => ("running", Tone::Warning),
            BackupJobState::Succeeded => ("succeeded", Tone::Good),
            BackupJobState::Failed => ("failed", Tone::Bad),
            BackupJobState::Cancelled => ("cancelled", Tone::Quiet),
        };
        let [done, total, rate] = progress_cells(job.progress.filter(|_| is_unfinished(&job)));
        "id", "Job": INTEGER = job.id,
        "kind", "Kind": TEXT = job_kind(job.kind()),
        "state", "State": TEXT = Text::State(state.to_owned(), tone),
        "target", "Target": TEXT = link(List::BACKUP_TARGETS, &job.target),
        "backup", "Backup": TEXT = Text::Id(job.backup),
        "volumes", "Volumes": TEXT = Text::Names(job.volumes),
        "schedule", "Schedule": TEXT = job.schedule,
        "worker", "Worker": TEXT = job.worker,
        "created_at", "Created": TIME = job.created_at_ms,
        "finished_at", "Finished": TIME = job.finished_at_ms,
        "stored_bytes", "Added to target": IF_KNOWN =
            Some(job.stored_bytes).filter(|bytes| *bytes != 0).map(Integer::Bytes),
        "problem", "Problem": TEXT = job.problem,
        "done_bytes", "Progress": IF_KNOWN = done,
        "total_bytes", "Total": IF_KNOWN = total,
        "bytes_per_second", "Rate": IF_KNOWN = rate,
    }

    pub(super) SCHEDULE_COLUMNS, fn schedule(schedule: BackupSchedule) {
        let keep = schedule.keep.unwrap_or_default();
        "schedule", "Schedule": TEXT = link(List::Schedules, &schedule.schedule),
        "state", "State": TEXT = health(&schedule.problem, schedule.overdue),
        "target", "Target": TEXT = link(List::BACKUP_TARGETS, &schedule.target),
        "every_ms", "Interval": INTEGER = Integer::Millis(u64::from(schedule.every_minutes) * MINUTE_MS),
        "keep_last", "Keep last": INTEGER = keep.last,
        "keep_daily", "Daily": INTEGER = keep.daily,
        "keep_weekly", "Weekly": INTEGER = keep.weekly,
        "keep_monthly", "Monthly": INTEGER = keep.monthly,
        "newest_at", "Newest backup": TIME = schedule.newest_at_ms,
        "problem", "Problem": TEXT = schedule.problem,
    }

    pub(super) NEWEST_COLUMNS, fn newest(newest: NewestBackup) {
        "volume", "Volume": TEXT = link(List::Volumes, &newest.volume),
        "age_ms", "Age": INTEGER = Integer::Millis(newest.age_ms),
        "target", "Target": TEXT = link(List::BACKUP_TARGETS, &newest.target),
        "backup", "Backup": TEXT = Text::Id(newest.backup),
        "taken_at", "Taken": TIME = newest.taken_at_ms,
        "verified_at", "Last verified": TIME = newest.verified_at_ms,
    }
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

fn health(problem: &str, is_overdue: bool) -> Text {
    let state = match (is_overdue, problem.is_empty()) {
        (true, _) => "overdue",
        (false, false) => "failing",
        (false, true) => "ok",
    };
    Text::State(state.to_owned(), Tone::from_state(state))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::TransferProgress;
    use serde_json::{Value, json};

    use super::*;
    use crate::web::lists::{
        columns::Column,
        table::{Cell, Table},
    };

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
