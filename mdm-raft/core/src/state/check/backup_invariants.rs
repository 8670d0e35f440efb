//! The invariants of volume backups.

use std::collections::BTreeSet;

use crate::state::{
    feature,
    limits::{MAX_BACKUP_JOBS, MAX_BACKUP_JOBS_KEPT, MAX_BACKUP_TARGETS},
    model::{BackupJob, BackupJobKind},
};

impl feature::Invariants {
    /// Checks that backup rows refer to existing objects, and that running jobs do not conflict.
    pub(super) fn check_backups(&self) -> Result<(), String> {
        let tables = &self.backups;
        hold!(
            tables.targets().len() <= MAX_BACKUP_TARGETS
                && tables.jobs().len() <= MAX_BACKUP_JOBS
                && tables.history().len() <= MAX_BACKUP_JOBS_KEPT,
            "a table of backups exceeds its limit"
        );
        let mut names = BTreeSet::new();
        for target in tables.targets().values() {
            hold!(names.insert(&target.name), "two backup targets are called {}", target.name);
            hold!(
                target.workers.iter().all(|sdc| self.sdcs.contains(*sdc)),
                "{} has a removed worker",
                target.object()
            );
        }
        for row in tables.secrets().values() {
            let has_key = !row.secrets.encryption_key.is_empty();
            hold!(
                tables.targets().get(row.target).is_some_and(|target| target.encrypted || !has_key),
                "the secrets of backup target {} do not match it",
                row.target.0
            );
        }
        let mut labels = BTreeSet::new();
        for row in tables.schedules().values() {
            hold!(
                self.policies.contains(row.policy) && tables.targets().contains(row.target),
                "backup schedule {} has no snapshot schedule or no target",
                row.label
            );
            hold!(labels.insert((row.target, &row.label)), "two backup schedules prune the backups of {}", row.label);
        }
        for row in tables.volumes().values() {
            hold!(
                self.volumes.contains(row.volume) && tables.targets().contains(row.target),
                "the backups of volume {} are recorded without the volume or the target",
                row.volume
            );
        }
        tables.jobs().values().try_for_each(|job| self.check_backup_job(job))
    }

    fn check_backup_job(&self, job: &BackupJob) -> Result<(), String> {
        let id = job.id.0;
        hold!(job.id <= self.counters().job, "backup job {id} was never created");
        hold!(!self.backups.history().contains(job.id), "backup job {id} is both finished and unfinished");
        let target =
            self.backups().backup_target(job.target).ok_or_else(|| format!("backup job {id} has no target"))?;
        let Some(worker) = job.worker else { return Ok(()) };
        hold!(target.workers.contains(&worker), "backup job {id} runs on a client that is not a worker of its target");
        hold!(
            self.backups().backup_target_problem(target).is_none(),
            "backup job {id} runs without its target's secrets"
        );
        hold!(
            !matches!(job.kind, BackupJobKind::Backup | BackupJobKind::Restore)
                || job.volumes.iter().all(|volume| volume.internal.is_some()),
            "backup job {id} runs without its internal volumes"
        );
        let origins = job.volumes.iter().map(|volume| volume.origin).collect();
        for other in
            self.backups().backup_jobs_of(job.target).filter(|other| other.id < job.id && other.worker.is_some())
        {
            hold!(
                !self.backups().conflicts(job, &origins, other),
                "backup jobs {} and {id} conflict, and both run",
                other.id.0
            );
        }
        Ok(())
    }
}
