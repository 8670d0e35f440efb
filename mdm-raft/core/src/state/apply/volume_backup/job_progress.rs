//! Gives backup jobs to workers, and records how they end.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::{escape, size::format_size};
use pflex_proto::{
    ids::{LogTime, SdcId, VolumeId},
    internal_volume,
};

use super::BackupTables;
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, done},
        feature,
        limits::{MAX_BACKUP_JOBS_KEPT, MAX_DAMAGED_BACKUPS, MAX_TEXT_BYTES},
        model::{
            BackupBase, BackupJob, BackupJobKind, BackupJobResult, BackupJobVolume, BackupRuns, BarrierId,
            FinishedBackupJob, JobId, NewestBackup, TokenMode, VolumeBackups,
        },
    },
};

impl feature::Backups {
    /// Starts a queued job, or moves a running one to another worker. A moved backup keeps its bases, so that it
    /// resumes.
    pub(super) fn assign_backup_job(&mut self, assign: &proto::AssignBackupJob) -> Effect {
        let mut job = self.unfinished_job(assign.job_id)?.clone();
        let worker = SdcId(assign.sdc_id);
        let target = self.backup_target(job.target).filter(|target| self.backup_target_problem(target).is_none());
        if job.worker.map_or(0, SdcId::get) != assign.previous_sdc_id
            || !target.is_some_and(|target| target.workers.contains(&worker))
            || job.worker.is_none() && self.backup_job_wait(&job).is_some()
        {
            return Err(CommandRejection::new(ErrorCode::Stale, job_object(job.id), "it cannot be assigned now"));
        }
        if job.kind == BackupJobKind::Backup && job.worker.is_none() {
            let with_base = |volume: &BackupJobVolume| {
                let snapshot = self.job_volume(&job, volume);
                let is_usable = |base: &&BackupBase| snapshot.is_some_and(|it| self.is_usable_base(base, it));
                let base = self.base_of(&job, volume).filter(is_usable).cloned();
                BackupJobVolume { internal: snapshot.map(|it| it.id), base, ..volume.clone() }
            };
            job.volumes = job.volumes.iter().map(with_base).collect();
        }
        self.tables().jobs.put(BackupJob { worker: Some(worker), ..job });
        done(assign.job_id)
    }

    pub(super) fn cancel_backup_job(&mut self, context: Context, cancel: &proto::CancelBackupJob) -> Effect {
        let job = self.unfinished_job(cancel.job_id)?.clone();
        self.move_to_history(context, &job, BackupJobResult::Cancelled);
        // A scheduled backup would start again at once.
        match (job.kind, job.policy) {
            (BackupJobKind::Backup, Some(policy)) => {
                self.tables().schedules.update((policy, job.target), |schedule| schedule.last_run = job.run);
            }
            (BackupJobKind::Metadata, _) if !job.schedule.is_empty() => {
                self.tables().targets.update(job.target, |target| {
                    let interval_ms = u64::from(target.metadata_every_minutes) * 60_000;
                    target.metadata.not_before = LogTime(context.log_time.get() + interval_ms);
                })
            }
            _not_scheduled => {}
        }
        self.tables().forget_possibly_deleted(&job);
        done(cancel.job_id)
    }

    pub(super) fn finish_backup_job(&mut self, context: Context, finish: &proto::FinishBackupJob) -> Effect {
        let job = self.unfinished_job(finish.job_id)?.clone();
        let is_capturing = job.barrier.is_some_and(|barrier| self.barriers.contains(barrier));
        let impossible = self.why_impossible(&job).filter(|_| !is_capturing);
        let is_allowed = match finish.sdc_id {
            0 => impossible.is_some(),
            sdc => job.worker == Some(SdcId(sdc)),
        };
        if !is_allowed {
            let what = "it is not assigned to this client";
            return Err(CommandRejection::new(ErrorCode::Precondition, job_object(job.id), what));
        }
        let failure = (!finish.failure.is_empty()).then(|| bounded(&finish.failure));
        match failure.or(impossible.filter(|_| finish.sdc_id == 0 || job.kind != BackupJobKind::Prune)) {
            Some(why) => self.fail_job(context, &job, why),
            None => {
                self.finish_in_place(&job)?;
                self.complete_job(context, &job);
            }
        }
        let finish = &self.tables().record_losses(&job, finish);
        self.tables().history.update(job.id, |finished| {
            finished.done_bytes = finish.done_bytes;
            finished.stored_bytes = finish.stored_bytes;
        });
        self.tables().update_known_damage(&job, finish);
        if job.kind.removes() {
            finish.deleted_backups.iter().for_each(|backup| self.tables().forget_backup(job.target, backup));
            self.tables().forget_possibly_deleted(&job);
        } else if matches!(job.kind, BackupJobKind::Verify | BackupJobKind::Restore) {
            self.stop_building_on_damage(context, &job, &finish.damaged_volumes);
        }
        done(finish.job_id)
    }

    /// Fails the backup job, if any, whose snapshots the abandoned `barrier` should have taken.
    pub(in crate::state::apply) fn fail_backup_of_barrier(&mut self, context: Context, barrier: BarrierId, why: &str) {
        let waiting = self.all_backup_jobs().find(|job| job.barrier == Some(barrier)).cloned();
        if let Some(job) = waiting {
            self.fail_job(context, &job, bounded(&format!("its snapshot could not be taken: {why}")));
        }
    }

    /// Ends a job without any other effect.
    pub(super) fn move_to_history(&mut self, context: Context, job: &BackupJob, result: BackupJobResult) {
        let finished = FinishedBackupJob {
            id: job.id,
            kind: job.kind,
            result,
            target: self.backup_target(job.target).map(|target| target.name.clone()).unwrap_or_default(),
            backup: job.backup.clone(),
            schedule: job.schedule.clone(),
            volumes: self.job_volume_names(job).map(str::to_owned).collect(),
            worker: job.worker.and_then(|sdc| self.sdc(sdc)).map(|sdc| sdc.name.clone()).unwrap_or_default(),
            created_wall_ms: job.created_wall_ms,
            finished_wall_ms: context.wall_time_ms,
            revision: context.revision,
            done_bytes: 0,
            stored_bytes: 0,
            lost: Vec::new(),
            project: job.project.clone(),
        };
        if self.backups.history.len() >= MAX_BACKUP_JOBS_KEPT
            && let Some(oldest) = self.job_to_forget(&job.project)
        {
            self.tables().history.remove(oldest);
        }
        self.tables().jobs.remove(job.id);
        self.tables().history.put(finished);
    }

    /// Returns the job that leaves the full history for a further one of `project`, which may be empty.
    fn job_to_forget(&self, project: &str) -> Option<JobId> {
        let own = self.finished_backup_jobs().filter(|job| job.project == project).count();
        let drops_own = self.projects().drops_own_rows(project, own + 1, MAX_BACKUP_JOBS_KEPT);
        let candidates = self.finished_backup_jobs().filter(|job| !drops_own || job.project == project);
        candidates.min_by_key(|job| job.revision).map(|job| job.id)
    }

    /// Returns the project of a job, finished or not; `None` if there is no such job.
    pub fn project_of_job(&self, id: JobId) -> Option<&str> {
        self.backup_job(id).map(|job| job.project.as_str()).or_else(|| Some(&self.finished_backup_job(id)?.project))
    }

    /// Returns the names of the volumes that a job reads, or that a restore creates.
    pub fn job_volume_names<'a>(&'a self, job: &'a BackupJob) -> impl Iterator<Item = &'a str> {
        job.volumes.iter().map(|volume| {
            let staging = volume.internal.filter(|_| job.kind == BackupJobKind::Restore).and_then(|id| self.volume(id));
            staging.and_then(|it| internal_volume::split(&it.name)).map_or(volume.name.as_str(), |(name, _)| name)
        })
    }

    fn complete_job(&mut self, context: Context, job: &BackupJob) {
        self.move_to_history(context, job, BackupJobResult::Succeeded);
        match job.kind {
            BackupJobKind::Backup => job.volumes.iter().for_each(|volume| self.record_newest_backup(job, volume)),
            BackupJobKind::Restore => {
                for volume in &job.volumes {
                    let new = self.job_volume(job, volume).filter(|staging| staging.snapshot_of.is_none());
                    let Some(id) = new.map(|staging| staging.id) else { continue };
                    self.volumes_mut().publish_staging(id, volume.token_mode);
                    volume.settings.iter().for_each(|settings| self.volumes_mut().adopt_settings(id, settings));
                }
            }
            BackupJobKind::Verify => {
                for volume in job.volumes.iter().filter(|volume| volume.is_newest) {
                    self.tables()
                        .volumes
                        .update((volume.origin, job.target), |row| row.verified_wall_ms = context.wall_time_ms);
                }
            }
            BackupJobKind::Metadata | BackupJobKind::Delete | BackupJobKind::Prune => {}
        }
        if !job.kind.writes() {
            return;
        }
        self.tables().update_runs(job, |runs| runs.succeed(job.taken_wall_ms));
        if let Some(policy) = job.policy {
            self.tables().schedules.update((policy, job.target), |schedule| schedule.last_run = job.run);
        }
        self.queue_prune(context, job);
    }

    fn queue_prune(&mut self, context: Context, job: &BackupJob) {
        let draft = self.draft_job(context, BackupJobKind::Prune, job.target);
        let prune = BackupJob { schedule: job.schedule.clone(), policy: job.policy, ..draft };
        let is_same = |it: &BackupJob| it.kind == prune.kind && it.policy == prune.policy && it.worker.is_none();
        // The prune takes the place of the finished job, so the queue stays within its limit.
        if !job.schedule.is_empty()
            && self.retention_of(&prune).is_some()
            && !self.backup_jobs_of(job.target).any(is_same)
        {
            self.enqueue(prune);
        }
    }

    fn fail_job(&mut self, context: Context, job: &BackupJob, why: String) {
        let failure = format!("job {} failed: {why}", job.id.0);
        // A prune that follows a failed backup must not hide that backup's cause.
        let keeps_cause = self.has_attributes();
        self.move_to_history(context, job, BackupJobResult::Failed(why));
        match job.kind {
            BackupJobKind::Backup if job.policy.is_none() => {
                for volume in &job.volumes {
                    self.update_volume_backups(job, volume.origin, |row| row.failure.clone_from(&failure));
                }
            }
            BackupJobKind::Backup | BackupJobKind::Metadata if !job.schedule.is_empty() => {
                self.tables().update_runs(job, |runs| runs.fail(context.log_time, format!("backup {failure}")));
                // The target may be full, and the retention may have been lowered to make room.
                if self.has_attributes() && job.worker.is_some() {
                    self.queue_prune(context, job);
                }
            }
            BackupJobKind::Prune => self.tables().update_runs(job, |runs| {
                if !keeps_cause || runs.failures == 0 {
                    runs.failure = format!("prune {failure}");
                }
            }),
            _reported_to_its_user => {}
        }
    }

    /// Keeps the job's snapshot as the next base, unless the job backed up an older snapshot than the present base.
    fn record_newest_backup(&mut self, job: &BackupJob, volume: &BackupJobVolume) {
        let Some(snapshot) = volume.internal else { return };
        let base = BackupBase {
            backup: job.backup.clone(),
            name: volume.name.clone(),
            schedule: job.schedule.clone(),
            snapshot,
        };
        self.update_volume_backups(job, volume.origin, |row| {
            row.failure.clear();
            // A base from after the job's creation was recorded while the leader's clock ran ahead.
            let is_newer = |ms: u64| job.taken_wall_ms < ms && ms <= job.created_wall_ms;
            if job.barrier.is_some() || !row.newest.as_ref().is_some_and(|it| is_newer(it.taken_wall_ms)) {
                row.newest = Some(NewestBackup { base, taken_wall_ms: job.taken_wall_ms });
            }
        });
    }

    fn update_volume_backups(&mut self, job: &BackupJob, volume: VolumeId, change: impl FnOnce(&mut VolumeBackups)) {
        if !self.volumes.contains(volume) {
            return;
        }
        let new =
            || VolumeBackups { volume, target: job.target, newest: None, failure: String::new(), verified_wall_ms: 0 };
        let mut row = self.backups.volumes.get((volume, job.target)).cloned().unwrap_or_else(new);
        change(&mut row);
        self.tables().volumes.put(row);
    }

    /// Any later backup of a damaged volume may share the damaged objects. So the next one must be full, and a running
    /// incremental one must not be called good.
    fn stop_building_on_damage(&mut self, context: Context, job: &BackupJob, names: &[String]) {
        let damaged = job.volumes.iter().filter(|volume| names.contains(&volume.name));
        let damaged: BTreeSet<VolumeId> = damaged.map(|volume| volume.origin).collect();
        if self.has_attributes() {
            self.verify_successors(context, job, &damaged);
        }
        self.tables().forget_newest_backups(job.target, damaged.iter().copied());
        let builds_on_damage =
            |other: &&BackupJob| other.volumes.iter().any(|it| it.base.is_some() && damaged.contains(&it.origin));
        for other in self.backup_jobs_of(job.target).filter(builds_on_damage).cloned().collect::<Vec<_>>() {
            let why =
                format!("it may share objects with the damaged backup {}; the next backup will be full", job.backup);
            self.fail_job(context, &other, why);
        }
    }

    /// Queues a verification of the newest backups of `volumes`, which would otherwise pass for good.
    fn verify_successors(&mut self, context: Context, job: &BackupJob, volumes: &BTreeSet<VolumeId>) {
        let mut successors = BTreeMap::<_, Vec<_>>::new();
        let newest = volumes.iter().filter_map(|id| self.backups.volumes.get((*id, job.target))?.newest.as_ref());
        let backups: BTreeSet<&str> = newest.map(|newest| newest.base.backup.as_str()).collect();
        for row in backups.into_iter().flat_map(|backup| self.backups.with_newest(job.target, backup)) {
            let Some(BackupBase { backup, name, schedule, .. }) = row.newest.clone().map(|it| it.base) else {
                continue;
            };
            let volume = BackupJobVolume {
                name,
                origin: row.volume,
                internal: None,
                token_mode: TokenMode::Lease,
                base: None,
                settings: None,
                is_newest: true,
            };
            successors.entry((backup, schedule)).or_default().push(volume);
        }
        successors
            .retain(|(backup, _), all| *backup != job.backup && all.iter().any(|it| volumes.contains(&it.origin)));
        for ((backup, schedule), volumes) in successors {
            if self.check_can_queue().is_ok() {
                self.enqueue(BackupJob {
                    backup,
                    schedule,
                    volumes,
                    ..self.draft_job(context, BackupJobKind::Verify, job.target)
                });
            }
        }
    }

    fn unfinished_job(&self, id: u64) -> Result<&BackupJob, CommandRejection> {
        let id = JobId(id);
        self.backup_job(id).ok_or_else(|| match self.backups.history.contains(id) {
            true => CommandRejection::new(ErrorCode::Precondition, job_object(id), "it has already finished"),
            false => CommandRejection::new(
                ErrorCode::NotFound,
                job_object(id),
                "there is no such job; see `pflex backup job list`",
            ),
        })
    }
}

impl BackupTables {
    /// A salvage with losses keeps its volumes, but counts as failed. Returns the report as one of damage.
    fn record_losses(&mut self, job: &BackupJob, finish: &proto::FinishBackupJob) -> proto::FinishBackupJob {
        let is_restored = self.history.get(job.id).is_some_and(|it| it.result == BackupJobResult::Succeeded);
        if finish.lost.is_empty() || !is_restored {
            return finish.clone();
        }
        let bytes = finish.lost.iter().fold(0, |sum, range| range.length.saturating_add(sum));
        let failure = format!("{} could not be read", format_size(bytes));
        let why = format!("{failure}, and the rest is restored; `pflex backup job show {}` lists the ranges", job.id.0);
        self.history.update(job.id, |it| (it.result, it.lost) = (BackupJobResult::Failed(why), finish.lost.clone()));
        let damaged_volumes = finish.lost.iter().map(|range| range.volume.clone()).collect();
        proto::FinishBackupJob { failure, damaged: true, damaged_volumes, ..finish.clone() }
    }

    /// Updates the results of the schedule that a backup or prune belongs to. Every metadata backup counts for its
    /// target.
    fn update_runs(&mut self, job: &BackupJob, change: impl FnOnce(&mut BackupRuns)) {
        match job.policy {
            Some(policy) => self.schedules.update((policy, job.target), |schedule| change(&mut schedule.runs)),
            None if job.kind == BackupJobKind::Backup => {}
            None => self.targets.update(job.target, |target| change(&mut target.metadata)),
        }
    }

    /// A delete that has run may have removed its backup, however it ended.
    fn forget_possibly_deleted(&mut self, job: &BackupJob) {
        if job.kind == BackupJobKind::Delete && job.worker.is_some() {
            self.forget_backup(job.target, &job.backup);
        }
    }

    /// A backup counts as damaged until it is deleted or passes a verification.
    fn update_known_damage(&mut self, job: &BackupJob, finish: &proto::FinishBackupJob) {
        let has_succeeded = self.history.get(job.id).is_some_and(|it| it.result == BackupJobResult::Succeeded);
        let Some(target) = self.targets.get(job.target) else { return };
        let mut damaged = target.damaged.clone();
        match job.kind {
            BackupJobKind::Verify | BackupJobKind::Restore if finish.damaged => {
                damaged.insert(job.backup.clone(), bounded(&finish.failure));
            }
            BackupJobKind::Verify | BackupJobKind::Delete if has_succeeded => drop(damaged.remove(&job.backup)),
            _ => damaged.retain(|backup, _| !finish.deleted_backups.contains(backup)),
        }
        if damaged.len() > MAX_DAMAGED_BACKUPS {
            damaged.pop_first();
        }
        if damaged != target.damaged {
            self.targets.update(job.target, |target| target.damaged = damaged);
        }
    }
}

fn job_object(id: JobId) -> String {
    format!("backup job {}", id.0)
}

/// Makes a worker's message, which may quote a storage service, fit for rows and events.
fn bounded(text: &str) -> String {
    let mut line = escape::line(text).into_owned();
    while line.len() > MAX_TEXT_BYTES {
        line.pop();
    }
    line
}
