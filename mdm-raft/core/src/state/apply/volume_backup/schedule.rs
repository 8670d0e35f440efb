//! Backup schedules and scheduled metadata backups. `planner::volume_backup::due` decides when they run.

use pflex_proto::{
    ids::{LogTime, VolumeId},
    pb::EntityKind,
    pb::ErrorCause,
};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, created, done, validate},
        feature,
        limits::MAX_BACKUP_SCHEDULES,
        model::{BackupJob, BackupJobKind, BackupRuns, BackupSchedule, METADATA_SCHEDULE, PolicyId, TargetId, Volume},
    },
};

/// The longest interval between scheduled backups: a year.
const MAX_EVERY_MINUTES: u32 = 366 * 24 * 60;

impl feature::Backups {
    pub(super) fn set_backup_schedule(&mut self, context: Context, set: &proto::SetBackupSchedule) -> Effect {
        let policy = self.snapshots().named_policy(&self.resolve(EntityKind::Schedule, &set.schedule))?;
        let target = self.target_or_only(&set.target)?.id;
        let object = format!("backup schedule {}", policy.name);
        check_interval(&object, set.every_minutes)?;
        let keep = set.keep.filter(|keep| *keep != proto::BackupRetention::default()).ok_or_else(|| {
            validate::invalid(
                &object,
                "it must keep backups; give --keep-last, --keep-daily, --keep-weekly or --keep-monthly",
            )
        })?;
        let mut schedule = match self.backup_schedule(policy.id, target) {
            Some(old) => BackupSchedule { every_minutes: set.every_minutes, keep, ..old.clone() },
            None if self.backups.schedules.len() >= MAX_BACKUP_SCHEDULES => {
                return Err(validate::limit(object, MAX_BACKUP_SCHEDULES, "backup schedules"));
            }
            None => {
                // A renamed schedule may still use this name for its backups.
                let is_free =
                    |label: &String| !self.all_backup_schedules().any(|it| it.target == target && it.label == *label);
                let numbered = (2_u32..).map(|number| format!("{}.{number}", policy.name));
                BackupSchedule {
                    policy: policy.id,
                    target,
                    label: [policy.name.clone()].into_iter().chain(numbered).find(is_free).expect("labels are limited"),
                    every_minutes: set.every_minutes,
                    keep,
                    last_run: 0,
                    runs: BackupRuns { since_wall_ms: context.wall_time_ms, ..BackupRuns::default() },
                }
            }
        };
        schedule.runs.not_before = LogTime(0);
        schedule.runs.is_retention_held = false;
        if self.has_attributes() {
            // One that was made while the clock ran ahead prunes nothing until it is set again.
            schedule.runs.since_wall_ms = schedule.runs.since_wall_ms.min(context.wall_time_ms);
        }
        self.tables().schedules.put(schedule);
        done(target.0)
    }

    pub(super) fn remove_backup_schedule(&mut self, remove: &proto::RemoveBackupSchedule) -> Effect {
        let policy = self.snapshots().named_policy(&self.resolve(EntityKind::Schedule, &remove.schedule))?;
        let object = format!("backup schedule {}", policy.name);
        let target = Some(&remove.target).filter(|name| !name.is_empty());
        let target = target.map(|name| self.target_or_only(name)).transpose()?;
        let matches = |key: &(PolicyId, TargetId)| key.0 == policy.id && target.is_none_or(|target| key.1 == target.id);
        let key = match self.backups.schedules.keys().filter(matches).collect::<Vec<_>>()[..] {
            [only] => only,
            [] => return Err(validate::not_found("backup schedule", &policy.name)),
            [..] => return Err(validate::invalid(object, "it has several targets; name one with --target")),
        };
        self.tables().schedules.remove(key);
        done(key.1.0)
    }

    /// Starts the backup of one run of a snapshot schedule. If it cannot start, that counts as a failed backup.
    pub(super) fn run_backup_schedule(&mut self, context: Context, run: &proto::RunBackupSchedule) -> Effect {
        let key = (PolicyId(run.policy_id), TargetId(run.target_id));
        let is_due = |it: &&BackupSchedule| it.last_run < run.run && !self.has_scheduled_backup(Some(key.0), key.1);
        let schedule = self.backups.schedules.get(key).filter(is_due).ok_or_else(not_due)?;
        let snapshot = |id: &u64| self.volumes.get(VolumeId(*id)).filter(|snapshot| snapshot.frozen).cloned();
        let snapshots: Vec<Volume> =
            run.snapshot_ids.iter().map(snapshot).collect::<Option<_>>().ok_or_else(not_due)?;
        let job = BackupJob {
            schedule: schedule.label.clone(),
            policy: Some(key.0),
            run: run.run,
            ..self.draft_job(context, BackupJobKind::Backup, key.1)
        };
        self.queue_backup(context, job, &snapshots).or_else(|refusal| {
            if refusal.cause == ErrorCause::Flattening {
                return Err(not_due());
            }
            let why = format!("the backup could not start: {}", refusal.into_error());
            self.tables().schedules.update(key, |schedule| schedule.runs.fail(context.log_time, why));
            done(0_u64)
        })
    }

    pub(super) fn run_metadata_backup(&mut self, context: Context, run: &proto::RunMetadataBackup) -> Effect {
        let target = self.backup_target(TargetId(run.target_id)).ok_or_else(not_due)?;
        if target.metadata.newest_wall_ms != run.newest_at_ms || self.has_scheduled_backup(None, target.id) {
            return Err(not_due());
        }
        let job = self.draft_job(context, BackupJobKind::Metadata, target.id);
        self.check_can_queue()?;
        created(self.enqueue(BackupJob { schedule: METADATA_SCHEDULE.to_owned(), ..job }).0, false)
    }
}

pub(super) fn check_interval(object: &str, minutes: u32) -> Result<(), CommandRejection> {
    if minutes > MAX_EVERY_MINUTES {
        return Err(validate::invalid(object, "the interval between backups must be at most 366 days"));
    }
    Ok(())
}

fn not_due() -> CommandRejection {
    CommandRejection::new(ErrorCode::Stale, "backup schedule", "this backup is no longer due")
}
