//! Queries about volume backups. `queue` decides which jobs may run.

mod queue;

use pflex_proto::ids::{SdcId, VolumeId};

pub use self::queue::JobWait;
use super::{
    feature,
    model::{
        BackupJob, BackupJobKind, BackupSchedule, BackupTarget, FinishedBackupJob, JobId, Policy, PolicyId, TargetId,
        Volume, VolumeBackups,
    },
};
use crate::command::proto::{BackupRetention, BackupSecrets};

impl feature::Backups {
    /// Returns the backup target with this id.
    pub fn backup_target(&self, id: TargetId) -> Option<&BackupTarget> {
        self.backups.targets().get(id)
    }

    /// Returns all backup targets, oldest first.
    pub fn all_backup_targets(&self) -> impl ExactSizeIterator<Item = &BackupTarget> {
        self.backups.targets().values()
    }

    /// Returns the secrets of a target, which only its workers may see.
    pub fn backup_secrets(&self, target: TargetId) -> BackupSecrets {
        self.backups.secrets().get(target).map(|row| row.secrets.clone()).unwrap_or_default()
    }

    /// Returns why a target cannot be used until an administrator changes it, with the remedy.
    pub fn backup_target_problem(&self, target: &BackupTarget) -> Option<String> {
        let set = format!("pflex backup target set {}", target.name);
        if let Some(options) = target.missing_secrets(&self.backup_secrets(target.id)) {
            return Some(format!("its secrets were not restored with the metadata; run `{set} {options}`"));
        }
        target.workers.is_empty().then(|| format!("all its workers were removed; run `{set} --worker CLIENT`"))
    }

    /// Returns whether any backup target names this client as a worker.
    pub fn is_backup_worker(&self, sdc: SdcId) -> bool {
        self.all_backup_targets().any(|target| target.workers.contains(&sdc))
    }

    /// Returns the backup schedule of a snapshot schedule and a target.
    pub fn backup_schedule(&self, policy: PolicyId, target: TargetId) -> Option<&BackupSchedule> {
        self.backups.schedules().get((policy, target))
    }

    /// Returns all backup schedules.
    pub fn all_backup_schedules(&self) -> impl ExactSizeIterator<Item = &BackupSchedule> {
        self.backups.schedules().values()
    }

    /// Returns the schedule that backs a volume up while it is writable.
    pub fn backup_policy_of(&self, volume: &Volume) -> Option<&Policy> {
        self.snapshots().policy(volume.policy?).filter(|policy| self.is_backed_up(policy))
    }

    pub(crate) fn is_backed_up(&self, policy: &Policy) -> bool {
        self.all_backup_targets().any(|target| self.backup_schedule(policy.id, target.id).is_some())
    }

    /// Returns the newest backup and the last failure of each volume in each target.
    pub fn all_volume_backups(&self) -> impl ExactSizeIterator<Item = &VolumeBackups> {
        self.backups.volumes().values()
    }

    /// Returns what is recorded of one volume in each target.
    pub fn backups_of_volume(&self, volume: VolumeId) -> impl Iterator<Item = &VolumeBackups> {
        self.backups.volumes().range((volume, TargetId(0))..=(volume, TargetId(u64::MAX)))
    }

    /// Returns the id that the next job will get.
    pub fn next_job_id(&self) -> JobId {
        JobId(self.counters().job.0 + 1)
    }

    /// Returns the unfinished backup job with this id.
    pub fn backup_job(&self, id: JobId) -> Option<&BackupJob> {
        self.backups.jobs().get(id)
    }

    /// Returns the unfinished backup jobs, oldest first.
    pub fn all_backup_jobs(&self) -> impl ExactSizeIterator<Item = &BackupJob> {
        self.backups.jobs().values()
    }

    /// Returns the unfinished jobs of one target, oldest first.
    pub fn backup_jobs_of(&self, target: TargetId) -> impl Iterator<Item = &BackupJob> {
        self.all_backup_jobs().filter(move |job| job.target == target)
    }

    /// Returns whether a backup schedule has an unfinished backup; without `policy`, the schedule of metadata backups.
    pub fn has_scheduled_backup(&self, policy: Option<PolicyId>, target: TargetId) -> bool {
        let kind = if policy.is_some() { BackupJobKind::Backup } else { BackupJobKind::Metadata };
        self.backup_jobs_of(target).any(|job| job.kind == kind && job.policy == policy)
    }

    /// Returns the finished backup job with this id, while the history has it.
    pub fn finished_backup_job(&self, id: JobId) -> Option<&FinishedBackupJob> {
        self.backups.history().get(id)
    }

    /// Returns the job history, in the order in which the jobs were created.
    pub fn finished_backup_jobs(&self) -> impl Iterator<Item = &FinishedBackupJob> {
        self.backups.history().values()
    }

    /// Returns the retention that a prune applies: the present one, which may have changed while the job was queued.
    /// `None` means that its schedule was removed, or that the retention is held.
    pub fn retention_of(&self, prune: &BackupJob) -> Option<BackupRetention> {
        let (keep, runs) = match prune.policy {
            Some(policy) => self.backup_schedule(policy, prune.target).map(|it| (it.keep, &it.runs))?,
            None => {
                let target = self.backup_target(prune.target)?;
                (BackupRetention { last: target.metadata_keep, ..Default::default() }, &target.metadata)
            }
        };
        (!runs.is_retention_held).then_some(keep)
    }
}
