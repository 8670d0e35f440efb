//! Converts between the state of volume backups and the API's messages.

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::proto,
    health::backups::held,
    planner::volume_backup::due,
    state::{
        JobWait, State,
        model::{BackupJob, BackupSchedule, BackupTarget, FinishedBackupJob, JobId},
    },
};
use pflex_proto::{ids::VolumeId, pb};

use super::BackupService;

/// The volumes that a job names in the list of all jobs, which must stay below gRPC's 4 MiB limit.
const MAX_LISTED_VOLUMES: usize = 32;

impl BackupService {
    pub(crate) fn backup_target_rows(&self, state: &State) -> Vec<pb::BackupTarget> {
        state.backups().all_backup_targets().map(|target| self.backup_target_row(state, target)).collect()
    }

    pub(crate) fn backup_schedule_rows(&self, state: &State) -> Vec<pb::BackupSchedule> {
        state.backups().all_backup_schedules().filter_map(|schedule| schedule_row(state, schedule)).collect()
    }

    /// Returns the unfinished jobs and the history, oldest first.
    pub(crate) fn backup_job_rows(&self, state: &State) -> Vec<pb::BackupJob> {
        let unfinished = state.backups().all_backup_jobs().map(|job| self.unfinished_job_row(state, job));
        let mut rows: Vec<_> = unfinished.chain(state.backups().finished_backup_jobs().map(finished_job_row)).collect();
        rows.iter_mut().for_each(|row| row.volumes.truncate(MAX_LISTED_VOLUMES));
        rows.sort_by_key(|row| row.id);
        rows
    }

    pub(crate) fn newest_backup_rows(&self, state: &State, only: Option<VolumeId>) -> Vec<pb::NewestBackup> {
        let now_ms = wall_ms();
        let mut rows = Vec::new();
        for target in state.backups().all_backup_targets() {
            let inventory = self.leading.probes().inventory(target.id);
            for (id, (backup, taken_at_ms)) in held(state, target, inventory.as_deref(), only) {
                let recorded = state.backups().backups_of_volume(id).find(|row| row.target == target.id);
                rows.extend(state.volume(id).map(|volume| pb::NewestBackup {
                    volume_id: id.get(),
                    volume: volume.name.clone(),
                    target: target.name.clone(),
                    backup: backup.to_owned(),
                    taken_at_ms,
                    age_ms: now_ms.abs_diff(taken_at_ms),
                    verified_at_ms: recorded.map_or(0, |row| row.verified_wall_ms),
                }));
            }
        }
        rows.sort_by_key(|row| row.volume_id);
        rows
    }

    pub(super) fn backup_target_row(&self, state: &State, target: &BackupTarget) -> pb::BackupTarget {
        pb::BackupTarget {
            id: target.id.0,
            name: target.name.clone(),
            location: Some(location(target)),
            workers: worker_names(state, target),
            bandwidth_limit: target.bandwidth_limit,
            encrypted: target.encrypted,
            metadata_every_minutes: target.metadata_every_minutes,
            metadata_keep: target.metadata_keep,
            verify_every_minutes: target.verify_every_minutes,
            verified_at_ms: state
                .backups()
                .all_volume_backups()
                .filter(|row| row.target == target.id)
                .map(|row| row.verified_wall_ms)
                .filter(|ms| *ms != 0)
                .min()
                .unwrap_or(0),
            newest_metadata_at_ms: target.metadata.newest_wall_ms,
            problem: self.target_problem(state, target).unwrap_or_default(),
            metadata_overdue: due::is_metadata_overdue(target, wall_ms()),
        }
    }

    pub(super) fn backup_job_row(&self, state: &State, id: JobId) -> Option<pb::BackupJob> {
        let unfinished = state.backups().backup_job(id).map(|job| self.unfinished_job_row(state, job));
        unfinished.or_else(|| {
            state
                .backups()
                .finished_backup_job(id)
                .map(|job| pb::BackupJob { lost: job.lost.clone(), ..finished_job_row(job) })
        })
    }

    fn unfinished_job_row(&self, state: &State, job: &BackupJob) -> pb::BackupJob {
        let target = state.backups().backup_target(job.target);
        let reported = job.worker.and_then(|sdc| self.workers.job_status(sdc, job.id.0)).unwrap_or_default();
        let problem = match job.worker.is_none().then(|| state.backups().backup_job_wait(job)) {
            None => reported.problem,
            Some(Some(JobWait::Snapshots)) => "waiting for its snapshots".to_owned(),
            Some(Some(JobWait::Job(other))) => format!("waiting for job {}", other.0),
            Some(Some(JobWait::Impossible(why))) => why,
            Some(None) => "waiting for a free worker".to_owned(),
        };
        let job_state = if job.worker.is_some() { pb::BackupJobState::Running } else { pb::BackupJobState::Queued };
        pb::BackupJob {
            id: job.id.0,
            kind: pb::BackupJobKind::from(job.kind).into(),
            state: job_state.into(),
            target: target.map(|target| target.name.clone()).unwrap_or_default(),
            backup: job.backup.clone(),
            volumes: state.backups().job_volume_names(job).map(str::to_owned).collect(),
            schedule: job.schedule.clone(),
            worker: job.worker.and_then(|sdc| state.sdc(sdc)).map(|sdc| sdc.name.clone()).unwrap_or_default(),
            created_at_ms: job.created_wall_ms,
            finished_at_ms: 0,
            progress: reported.progress,
            problem: target.and_then(|target| self.why_unusable(state, target)).unwrap_or(problem),
            stored_bytes: 0,
            lost: Vec::new(),
            project: job.project.clone(),
        }
    }
}

/// Adds the damage that this cluster's jobs have found, which the target does not record.
pub(super) fn mark_damaged(state: &State, reply: &mut pb::ListBackupsReply) {
    let Some(target) = state.backups().all_backup_targets().find(|target| target.name == reply.target) else { return };
    for backup in reply.backups.iter_mut().filter(|backup| backup.damage.is_empty()) {
        backup.damage = target.damaged.get(&backup.id).cloned().unwrap_or_default();
    }
}

pub(super) fn schedule_row(state: &State, schedule: &BackupSchedule) -> Option<pb::BackupSchedule> {
    let policy = state.snapshots().policy(schedule.policy)?;
    let target = state.backups().backup_target(schedule.target)?;
    let problem = if policy.paused {
        format!("its snapshot schedule is paused; run `pflex schedule resume {}`", policy.name)
    } else if state.snapshots().volumes_on_policy(policy.id).next().is_none() {
        "no volume is assigned; add one with `pflex schedule assign`".to_owned()
    } else if schedule.runs.is_retention_held && schedule.runs.failure.is_empty() {
        "it was restored with the MDMs; no backup expires until it is set again".to_owned()
    } else {
        state
            .backups()
            .backup_target_problem(target)
            .map_or_else(|| schedule.runs.failure.clone(), |why| format!("{}: {why}", target.object()))
    };
    Some(pb::BackupSchedule {
        schedule: policy.name.clone(),
        target: target.name.clone(),
        every_minutes: schedule.interval_minutes(policy),
        keep: Some(retention(schedule.keep)),
        newest_at_ms: schedule.runs.newest_wall_ms,
        overdue: due::is_overdue(state, schedule, policy, wall_ms()),
        problem,
    })
}

pub(super) fn worker_names(state: &State, target: &BackupTarget) -> Vec<String> {
    target.workers.iter().filter_map(|sdc| Some(state.sdc(*sdc)?.name.clone())).collect()
}

pub(super) const fn retention(keep: proto::BackupRetention) -> pb::BackupRetention {
    pb::BackupRetention { last: keep.last, daily: keep.daily, weekly: keep.weekly, monthly: keep.monthly }
}

pub(super) fn stored_access(state: &State, target: &BackupTarget) -> pb::TargetAccess {
    access(target, state.backups().backup_secrets(target.id))
}

pub(super) fn access(target: &BackupTarget, secrets: proto::BackupSecrets) -> pb::TargetAccess {
    let proto::BackupSecrets { access_key_id, secret_access_key, session_token, encryption_key } = secrets;
    let secrets = pb::BackupSecrets { access_key_id, secret_access_key, session_token, encryption_key };
    pb::TargetAccess { location: Some(location(target)), secrets: Some(secrets) }
}

pub(super) fn set_target_command(request: pb::SetBackupTargetRequest) -> proto::SetBackupTarget {
    let location =
        |pb::BackupLocation { url, endpoint, region, virtual_hosted, ca_pem, proxy, lock_days, as_of_ms }| {
            proto::BackupLocation { url, endpoint, region, virtual_hosted, ca_pem, proxy, lock_days, as_of_ms }
        };
    let secrets = |pb::BackupSecrets { access_key_id, secret_access_key, session_token, encryption_key }| {
        proto::BackupSecrets { access_key_id, secret_access_key, session_token, encryption_key }
    };
    proto::SetBackupTarget {
        name: request.target,
        must_be_new: request.must_be_new,
        location: request.location.map(location),
        secrets: request.secrets.map(secrets),
        workers: request.workers.map(|workers| proto::BackupWorkerNames { names: workers.names }),
        bandwidth_limit: request.bandwidth_limit,
        metadata_every_minutes: request.metadata_every_minutes,
        metadata_keep: request.metadata_keep,
        verify_every_minutes: request.verify_every_minutes,
    }
}

pub(super) fn manifest(backup: pb::Backup) -> proto::BackupManifest {
    let volume = |volume: pb::BackupVolume| proto::BackupManifestVolume {
        per_io_tokens: volume.token_mode() == pb::TokenMode::PerIo,
        name: volume.name,
        volume_id: volume.volume_id,
        size_bytes: volume.size_bytes,
        wrapped_key: volume.wrapped_key,
        settings: volume.settings,
        project: volume.project,
    };
    proto::BackupManifest {
        id: backup.id,
        schedule: backup.schedule,
        volumes: backup.volumes.into_iter().map(volume).collect(),
    }
}

fn location(target: &BackupTarget) -> pb::BackupLocation {
    let proto::BackupLocation { url, endpoint, region, virtual_hosted, ca_pem, proxy, lock_days, as_of_ms } =
        target.location.clone();
    pb::BackupLocation { url, endpoint, region, virtual_hosted, ca_pem, proxy, lock_days, as_of_ms }
}

fn finished_job_row(job: &FinishedBackupJob) -> pb::BackupJob {
    let (state, problem) = job.result.to_message();
    let total_bytes = (state == pb::BackupJobState::Succeeded).then_some(job.done_bytes);
    pb::BackupJob {
        id: job.id.0,
        kind: pb::BackupJobKind::from(job.kind).into(),
        state: state.into(),
        target: job.target.clone(),
        backup: job.backup.clone(),
        volumes: job.volumes.clone(),
        schedule: job.schedule.clone(),
        worker: job.worker.clone(),
        created_at_ms: job.created_wall_ms,
        finished_at_ms: job.finished_wall_ms,
        progress: Some(pb::TransferProgress { done_bytes: job.done_bytes, total_bytes, bytes_per_second: 0 }),
        problem,
        stored_bytes: job.stored_bytes,
        project: job.project.clone(),
        lost: Vec::new(),
    }
}
