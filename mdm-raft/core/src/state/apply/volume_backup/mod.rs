//! The commands of volume backups, and how their rows follow changes to other objects.

mod audit_events;
mod in_place;
mod job_progress;
mod location;
mod schedule;
mod start_job;
mod target;

use pflex_proto::ids::{SdcId, VolumeId};

use super::{CommandRejection, Context, Effect, internal_volumes::InternalUse};
use crate::{
    command::{
        ErrorCode,
        proto::{self, backup_command::Action},
    },
    state::{
        Checksum, Tag, Tracked, feature,
        model::{
            BackupJob, BackupJobResult, BackupSchedule, BackupTarget, FinishedBackupJob, Policy, Sdc, TargetId,
            TargetSecrets, Volume, VolumeBackups,
        },
        tracked_table::owned_tables,
    },
};

owned_tables! {
    BackupTables {
        targets: BackupTarget,
        secrets: TargetSecrets,
        schedules: BackupSchedule,
        volumes: VolumeBackups,
        jobs: BackupJob,
        history: FinishedBackupJob,
    }
}

impl feature::Backups {
    pub(super) fn apply_backup(&mut self, context: Context, command: &proto::BackupCommand) -> Effect {
        match &command.action {
            Some(Action::SetTarget(set)) => self.set_backup_target(context, set),
            Some(Action::RemoveTarget(remove)) => self.remove_backup_target(remove),
            Some(Action::SetSchedule(set)) => self.set_backup_schedule(context, set),
            Some(Action::RemoveSchedule(remove)) => self.remove_backup_schedule(remove),
            Some(Action::StartBackup(start)) => self.start_backup(context, start),
            Some(Action::StartRestore(start)) => self.start_backup_restore(context, start),
            Some(Action::StartVerifyOrDelete(start)) => self.start_verify_or_delete(context, start),
            Some(Action::CancelJob(cancel)) => self.cancel_backup_job(context, cancel),
            Some(Action::RunSchedule(run)) => self.run_backup_schedule(context, run),
            Some(Action::RunMetadata(run)) => self.run_metadata_backup(context, run),
            Some(Action::AssignJob(assign)) => self.assign_backup_job(assign),
            Some(Action::FinishJob(finish)) => self.finish_backup_job(context, finish),
            None => Err(CommandRejection::new(ErrorCode::Invalid, "backup command", "it has no action")),
        }
    }

    /// Returns what the internal volume of a backup or restore is needed for.
    pub(super) fn backup_volume_use(&self, volume: &Volume, suffix: &str) -> InternalUse {
        if let Some(job) = BackupJob::id_in(suffix).and_then(|id| self.backup_job(id)) {
            return job.worker.map_or(InternalUse::Kept, InternalUse::Assigned);
        }
        let builds_on_it = |job: &&BackupJob| {
            job.worker.is_some() && job.volumes.iter().flat_map(|it| &it.base).any(|base| base.snapshot == volume.id)
        };
        if let Some(worker) = self.all_backup_jobs().find(builds_on_it).and_then(|job| job.worker) {
            return InternalUse::Assigned(worker);
        }
        let mut newest = volume.snapshot_of.into_iter().flat_map(|origin| self.backups_of_volume(origin));
        let is_base = newest.any(|row| row.newest.as_ref().is_some_and(|newest| newest.base.snapshot == volume.id));
        if is_base { InternalUse::Kept } else { InternalUse::Unused }
    }

    /// Fails the jobs of a restored state and forgets its bases. Since the metadata backup, those jobs may have
    /// finished, the bases may have been deleted, and the retention may have been raised.
    pub(in crate::state) fn reset_backups_after_restore(&mut self, wall_ms: u64) {
        let revision = self.revision();
        let log_time = self.log_time();
        let context = Context { revision, previous: revision, log_time, wall_time_ms: wall_ms };
        for job in self.all_backup_jobs().cloned().collect::<Vec<_>>() {
            let why = "the cluster's metadata was restored from a backup in which this job was unfinished";
            self.move_to_history(context, &job, BackupJobResult::Failed(why.to_owned()));
        }
        self.backups
            .volumes
            .keys()
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|key| drop(self.tables().volumes.remove(key)));
        for key in self.backups.schedules.keys().collect::<Vec<_>>() {
            self.tables().schedules.update(key, |schedule| schedule.runs.is_retention_held = true);
        }
        for id in self.backups.targets.keys().collect::<Vec<_>>() {
            self.tables().targets.update(id, |target| target.metadata.is_retention_held = true);
        }
    }
}

impl BackupTables {
    /// Returns whether there are no rows. All others but the history belong to a target.
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.targets.is_empty() && self.history.is_empty()
    }

    /// Removes what refers to the clients, snapshot schedules and volumes that the current command has removed.
    pub(super) fn follow(&mut self, sdcs: &Tracked<Sdc>, policies: &Tracked<Policy>, volumes: &Tracked<Volume>) {
        if self.targets.is_empty() {
            return;
        }
        if sdcs.changes().any(|(.., now)| now.is_none()) {
            for id in self.targets.keys().collect::<Vec<_>>() {
                self.targets.update(id, |target| target.workers.retain(|sdc| sdcs.contains(*sdc)));
                self.requeue_jobs_of_former_workers(id);
            }
        }
        let deleted = policies.changes().filter(|(.., now)| now.is_none()).map(|(policy, ..)| policy);
        for policy in deleted {
            self.targets.keys().for_each(|target| drop(self.schedules.remove((policy, target))));
        }
        let deleted = volumes.changes().filter(|(.., now)| now.is_none()).map(|(volume, ..)| volume);
        for volume in deleted {
            self.targets.keys().for_each(|target| drop(self.volumes.remove((volume, target))));
        }
    }

    /// Takes a client off all targets.
    pub(super) fn dismiss_worker(&mut self, sdc: SdcId) {
        for id in self.targets.keys().collect::<Vec<_>>() {
            self.targets.update(id, |target| target.workers.retain(|worker| *worker != sdc));
            self.requeue_jobs_of_former_workers(id);
        }
    }

    /// Returns the records of the volumes whose newest backup in a target is `backup`.
    fn with_newest(&self, target: TargetId, backup: &str) -> Vec<&VolumeBackups> {
        let is_newest = |row: &&VolumeBackups| row.newest.as_ref().is_some_and(|it| it.base.backup == backup);
        let rows = self.volumes.tagged(Tag::NewestBackup(Checksum::of(backup)));
        rows.filter(|row| row.target == target).filter(is_newest).collect()
    }

    /// Forgets a backup, so that the next ones of its volumes are full backups.
    fn forget_backup(&mut self, target: TargetId, backup: &str) {
        let volumes: Vec<_> = self.with_newest(target, backup).into_iter().map(|row| row.volume).collect();
        self.forget_newest_backups(target, volumes);
    }

    /// Forgets the newest backups of these volumes in a target, so that the next ones are full backups.
    fn forget_newest_backups(&mut self, target: TargetId, volumes: impl IntoIterator<Item = VolumeId>) {
        let rows = volumes.into_iter().filter_map(|volume| self.volumes.get((volume, target)));
        for row in rows.filter(|row| row.newest.is_some()).cloned().collect::<Vec<_>>() {
            if row.failure.is_empty() {
                self.volumes.remove((row.volume, target));
            } else {
                self.volumes.put(VolumeBackups { newest: None, ..row });
            }
        }
    }
}

#[cfg(test)]
impl BackupTables {
    /// Lets a test plant a violation of an invariant.
    pub(in crate::state) fn jobs_mut(&mut self) -> &mut crate::state::Tracked<BackupJob> {
        &mut self.jobs
    }
}
