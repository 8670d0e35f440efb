//! The audit events of volume backups. Their object is the target or the schedule, so that its history can be listed.

use pflex_base::display::{format_ms, size::format_size};

use crate::{
    command::proto::{self, backup_command::Action},
    state::{
        apply::{
            audit::{AuditEvent, object_names::counted},
            pg::split::listed,
            snapshot::barrier::merge_events,
        },
        feature,
        model::{BackupJobKind, BackupJobResult, BackupSchedule, FinishedBackupJob, Severity},
    },
};

impl feature::Backups {
    /// Returns the event of a backup command that has changed the state. Assignments are routine and have none.
    pub(in crate::state::apply) fn backup_event(&self, command: &proto::BackupCommand) -> Option<AuditEvent> {
        match command.action.as_ref()? {
            Action::SetTarget(set) => self.set_target_event(set),
            Action::RemoveTarget(_) => {
                let target = self.backups.targets.changes().find_map(|(_, before, _)| before)?;
                Some(AuditEvent::new(
                    "backup.remove-target",
                    target.object(),
                    "removed; its backups stay where they are",
                ))
            }
            Action::SetSchedule(_) | Action::RemoveSchedule(_) => self.backup_schedule_event(),
            Action::StartBackup(_)
            | Action::StartRestore(_)
            | Action::StartVerifyOrDelete(_)
            | Action::RunMetadata(_) => self.job_start_event(),
            Action::RunSchedule(_) => self.job_start_event().or_else(|| {
                let schedule = self.backups.schedules.changes().find_map(|(.., now)| now)?;
                let event = AuditEvent::new("backup.fail", self.schedule_object(schedule), &schedule.runs.failure);
                Some(event.with_severity(Severity::Warning))
            }),
            Action::CancelJob(_) => self.job_end_event(0),
            Action::FinishJob(finish) => self.job_end_event(finish.deleted_backups.len()),
            Action::AssignJob(_) => None,
        }
    }

    fn set_target_event(&self, set: &proto::SetBackupTarget) -> Option<AuditEvent> {
        let target = self.target_or_only(&set.name).ok()?;
        if set.must_be_new {
            let encrypted = if target.encrypted { ", encrypted" } else { "" };
            let what = format!("added at {}{encrypted}", target.location.url);
            return Some(AuditEvent::new("backup.add-target", target.object(), what));
        }
        let secrets = set.secrets.as_ref();
        let fields = [
            ("connection", set.location.is_some()),
            ("credentials", secrets.is_some_and(|it| !it.access_key_id.is_empty())),
            ("encryption key", secrets.is_some_and(|it| !it.encryption_key.is_empty())),
            ("workers", set.workers.is_some()),
            ("bandwidth limit", set.bandwidth_limit.is_some()),
            ("metadata backups", set.metadata_every_minutes.or(set.metadata_keep).is_some()),
            ("verification", set.verify_every_minutes.is_some()),
        ];
        let changed: Vec<&str> = fields.into_iter().filter(|(_, is_set)| *is_set).map(|(field, _)| field).collect();
        Some(AuditEvent::new("backup.set-target", target.object(), format!("changed: {}", changed.join(", "))))
    }

    fn backup_schedule_event(&self) -> Option<AuditEvent> {
        let (_, before, now) = self.backups.schedules.changes().next()?;
        let schedule = now.or(before)?;
        let object = self.schedule_object(schedule);
        let target = &self.backup_target(schedule.target)?.name;
        if now.is_none() {
            let what = format!("no longer backs up to {target}; its backups stay");
            return Some(AuditEvent::new("backup.remove-schedule", object, what));
        }
        let every = format_ms(u64::from(schedule.interval_minutes(self.snapshots().policy(schedule.policy)?)) * 60_000);
        let proto::BackupRetention { last, daily, weekly, monthly } = schedule.keep;
        let what = format!(
            "backs up to {target} every {every}, and keeps the last {last}, {daily} daily, {weekly} weekly and {monthly} monthly backups"
        );
        Some(AuditEvent::new("backup.set-schedule", object, what))
    }

    fn job_start_event(&self) -> Option<AuditEvent> {
        let job = self.backups.jobs.changes().find_map(|(.., now)| now)?;
        let volumes: Vec<String> = self.job_volume_names(job).map(str::to_owned).collect();
        let what = format!("job {} started: {}", job.id.0, describe(job.kind, &job.backup, &job.schedule, &volumes));
        Some(AuditEvent::new("backup.start", self.backup_target(job.target)?.object(), what).for_project(&job.project))
    }

    /// A verification that finds damage ends other jobs too. A prune that deletes nothing is routine.
    pub(in crate::state::apply) fn job_end_event(&self, deleted: usize) -> Option<AuditEvent> {
        let event = |job: &FinishedBackupJob| {
            let id = job.id.0;
            let work = describe(job.kind, &job.backup, &job.schedule, &job.volumes);
            let object = format!("backup target {}", job.target);
            Some(match &job.result {
                BackupJobResult::Succeeded => {
                    let detail = match job.kind {
                        BackupJobKind::Prune if deleted == 0 => return None,
                        BackupJobKind::Prune => format!("; {} deleted", counted(deleted, "backup")),
                        BackupJobKind::Backup | BackupJobKind::Metadata => {
                            format!("; {} stored", format_size(job.stored_bytes))
                        }
                        BackupJobKind::Restore | BackupJobKind::Verify | BackupJobKind::Delete => String::new(),
                    };
                    AuditEvent::new("backup.succeed", object, format!("job {id} succeeded: {work}{detail}"))
                }
                BackupJobResult::Failed(why) => {
                    AuditEvent::new("backup.fail", object, format!("job {id} failed: {work}: {why}"))
                        .with_severity(Severity::Warning)
                }
                BackupJobResult::Cancelled => {
                    AuditEvent::new("backup.cancel", object, format!("job {id} was cancelled: {work}"))
                }
            })
        };
        let events: Vec<_> = self
            .backups
            .history
            .changes()
            .filter_map(|(.., now)| Some(event(now?)?.for_project(&now?.project)))
            .collect();
        (!events.is_empty()).then(|| merge_events("backup.fail", events))
    }

    fn schedule_object(&self, schedule: &BackupSchedule) -> String {
        format!(
            "backup schedule {}",
            self.snapshots().policy(schedule.policy).map_or(&schedule.label, |policy| &policy.name)
        )
    }
}

fn describe(kind: BackupJobKind, backup: &str, schedule: &str, volumes: &[String]) -> String {
    match kind {
        BackupJobKind::Backup => format!("backup {backup} of {}", listed(volumes)),
        BackupJobKind::Metadata => format!("backup {backup} of the metadata"),
        BackupJobKind::Restore => format!("restore of backup {backup} to {}", listed(volumes)),
        BackupJobKind::Verify => format!("verification of backup {backup}"),
        BackupJobKind::Delete => format!("deletion of backup {backup}"),
        BackupJobKind::Prune => format!("prune of the backups of schedule {schedule}"),
    }
}
