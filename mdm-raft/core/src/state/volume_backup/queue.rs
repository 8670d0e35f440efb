//! Which backup jobs may run at the same time. Jobs wait for one another and never fail because of a conflict.
//!
//! Within one target:
//!
//! - backups of the same volume run in order, so that each builds on the previous one; so do metadata backups;
//! - deletes and prunes run one at a time, and never beside a job that reads or builds on a backup that they may remove;
//! - no backup starts during a delete or prune, whose worker would take it for an abandoned one.
//!
//! A job also waits for an older queued job with which it conflicts, so none starves.

use std::collections::BTreeSet;

use pflex_proto::{ids::VolumeId, internal_volume};

use crate::state::{
    feature,
    model::{BackupBase, BackupJob, BackupJobKind, BackupJobVolume, JobId, TargetId, Volume},
};

/// Why a queued job cannot be given to a worker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobWait {
    /// Its snapshot barrier is still open.
    Snapshots,
    /// It conflicts with this job.
    Job(JobId),
    /// It can never run, for this reason.
    Impossible(String),
}

impl feature::Backups {
    /// Returns why a queued job cannot start now.
    pub fn backup_job_wait(&self, job: &BackupJob) -> Option<JobWait> {
        if job.barrier.is_some_and(|barrier| self.barriers.contains(barrier)) {
            return Some(JobWait::Snapshots);
        }
        if let Some(why) = self.why_impossible(job) {
            return Some(JobWait::Impossible(why));
        }
        let origins: BTreeSet<VolumeId> = job.volumes.iter().map(|volume| volume.origin).collect();
        let blocks = |other: &&BackupJob| match other.worker {
            Some(_) if job.kind.writes() && other.kind.removes() => true,
            Some(_) => self.conflicts(job, &origins, other),
            None => other.id < job.id && self.conflicts(job, &origins, other),
        };
        self.backup_jobs_of(job.target).find(blocks).map(|other| JobWait::Job(other.id))
    }

    /// Returns the backups that a delete or prune must spare: those being made, and those that running jobs read or build
    /// on.
    pub fn active_backups(&self, target: TargetId) -> Vec<String> {
        let is_active = |job: &&BackupJob| job.kind.writes() || job.worker.is_some() && !job.kind.removes();
        let mut active = BTreeSet::new();
        for job in self.backup_jobs_of(target).filter(is_active) {
            active.insert(&job.backup);
            active.extend(job.volumes.iter().flat_map(|volume| &volume.base).map(|base| &base.backup));
        }
        active.into_iter().cloned().collect()
    }

    /// Returns why a job whose snapshot barrier has ended can never succeed.
    pub fn why_impossible(&self, job: &BackupJob) -> Option<String> {
        let is_rewritten = |volume| self.job_volume(job, volume).is_some_and(|it| it.is_rewritten);
        match job.kind {
            BackupJobKind::Restore if job.volumes.iter().any(is_rewritten) => {
                Some("its pool may have lost what was already restored; start the restore again".to_owned())
            }
            BackupJobKind::Backup | BackupJobKind::Restore => {
                // A restore in place also needs the volume that it replaces.
                let is_usable = |it: &Volume| it.frozen || it.snapshot_of.is_none_or(|id| self.volumes.contains(id));
                let missing = job.volumes.iter().find(|volume| !self.job_volume(job, volume).is_some_and(is_usable))?;
                Some(if missing.internal.is_none() && self.volumes.contains(missing.origin) {
                    format!("the snapshot of volume {} could not be taken; check `pflex status`", missing.name)
                } else {
                    format!("volume {} was deleted", missing.name)
                })
            }
            BackupJobKind::Prune => self.retention_of(job).is_none().then(|| "its schedule was removed".to_owned()),
            BackupJobKind::Metadata | BackupJobKind::Verify | BackupJobKind::Delete => None,
        }
    }

    /// Returns the internal snapshot that a backup reads, or the staging volume that a restore writes.
    pub fn job_volume(&self, job: &BackupJob, volume: &BackupJobVolume) -> Option<&Volume> {
        match volume.internal {
            Some(id) => self.volumes.get(id),
            None if job.kind == BackupJobKind::Backup => {
                let origin = self.volumes.get(volume.origin)?;
                let name = internal_volume::name(&origin.name, &job.suffix());
                self.snapshots().volumes_of_tree(origin.vtree).find(|snapshot| snapshot.name == name)
            }
            None => None,
        }
    }

    /// Returns whether the changes between a base and `snapshot` can be listed. Both must be in one volume tree, and
    /// the base must still have the bytes that were backed up.
    pub fn is_usable_base(&self, base: &BackupBase, snapshot: &Volume) -> bool {
        self.volumes.get(base.snapshot).is_some_and(|kept| kept.lineage() == snapshot.lineage())
    }

    /// Returns what a backup builds on for this volume, or would build on if it started now.
    pub(in crate::state) fn base_of<'a>(
        &'a self,
        job: &BackupJob,
        volume: &'a BackupJobVolume,
    ) -> Option<&'a BackupBase> {
        if job.full || job.worker.is_some() {
            return volume.base.as_ref();
        }
        Some(&self.backups.volumes().get((volume.origin, job.target))?.newest.as_ref()?.base)
    }

    /// Returns whether two jobs of one target exclude one another. `origins` are the volumes of `job`.
    pub(in crate::state) fn conflicts(&self, job: &BackupJob, origins: &BTreeSet<VolumeId>, other: &BackupJob) -> bool {
        match (job.kind.removes(), other.kind.removes()) {
            (true, true) => true,
            (true, false) => self.may_remove_input(job, other),
            (false, true) => self.may_remove_input(other, job),
            (false, false) => match (job.kind, other.kind) {
                (BackupJobKind::Metadata, BackupJobKind::Metadata) => true,
                (BackupJobKind::Backup, BackupJobKind::Backup) => {
                    other.volumes.iter().any(|volume| origins.contains(&volume.origin))
                }
                _independent => false,
            },
        }
    }

    /// Returns whether a delete or prune may remove a backup that `job` makes, reads or builds on.
    fn may_remove_input(&self, remover: &BackupJob, job: &BackupJob) -> bool {
        let may_remove = |backup: &str, schedule: &str| match remover.kind {
            BackupJobKind::Prune => schedule == remover.schedule,
            _delete => backup == remover.backup,
        };
        let mut bases = job.volumes.iter().filter_map(|volume| self.base_of(job, volume));
        may_remove(&job.backup, &job.schedule)
            || job.kind == BackupJobKind::Backup && bases.any(|base| may_remove(&base.backup, &base.schedule))
    }
}
