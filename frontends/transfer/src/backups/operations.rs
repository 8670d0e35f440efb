//! One attempt of each kind of backup job. All are idempotent, and continue an earlier attempt where they can.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use pflex_backup::{Base, Cleanup, Deleted, Error, Position, Progress, Repository, Result, VolumeInput};
use pflex_common::mdm::CallTimeouts;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::backup_workers_client::BackupWorkersClient;
use pflex_proto::pb::{AssignedVolume, Backup, BackupJobKind, BackupVolume, LostRange, ReadMetadataRequest};
use tracing::warn;

use super::{
    job::Job,
    volume_io::{BandwidthSink, VolumeIo},
};

/// The leader writes a snapshot of its state before it answers.
const METADATA_TIMEOUT: Duration = Duration::from_secs(60);
/// The job history keeps the lost ranges. Each damaged volume has at least one.
const MAX_LOST_RANGES: usize = 256;

/// The result of a successful job.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) done_bytes: u64,
    pub(super) stored_bytes: u64,
    pub(super) deleted_backups: Vec<String>,
    pub(super) lost: Vec<LostRange>,
}

impl Job {
    pub(super) async fn attempt(&self, verified: &Mutex<Position>) -> Result<Outcome> {
        let repository = self.repositories.get(self.assignment.target.as_ref())?;
        let backup = self.assignment.backup.clone().unwrap_or_default();
        match self.assignment.kind() {
            BackupJobKind::Backup => self.back_up_volumes(&repository, &backup).await.map(Outcome::of_backup),
            BackupJobKind::Metadata => self.back_up_metadata(&repository, &backup).await.map(Outcome::of_backup),
            BackupJobKind::Restore => self.restore(&repository, &backup.id).await,
            BackupJobKind::Verify => self.verify(&repository, &backup.id, verified).await,
            BackupJobKind::Delete => repository.delete(&backup.id, &self.cleanup()).await.map(Outcome::of_deletion),
            BackupJobKind::Prune => {
                let keep = self.assignment.keep.unwrap_or_default();
                repository.prune(&backup, &keep, &self.cleanup()).await.map(Outcome::of_deletion)
            }
            BackupJobKind::Unspecified => {
                Err(Error::permanent("the worker does not know this kind of job; upgrade it"))
            }
        }
    }

    async fn back_up_volumes(&self, repository: &Repository, backup: &Backup) -> Result<Backup> {
        let mut inputs = Vec::new();
        for assigned in &self.assignment.volumes {
            let mut source = self.open(assigned, backup).await?;
            let is_incremental =
                !assigned.base_backup.is_empty() && source.set_base(VolumeId(assigned.base_volume_id)).await?;
            let base =
                is_incremental.then(|| Base { backup: assigned.base_backup.clone(), name: assigned.base_name.clone() });
            inputs.push(VolumeInput { name: assigned.name.clone(), source: Arc::new(source), base });
        }
        let progress = |progress: Progress| self.record_progress(progress.done_bytes, progress.total_bytes);
        repository.backup(backup, self.assignment.job_id, inputs, &progress).await
    }

    async fn back_up_metadata(&self, repository: &Repository, backup: &Backup) -> Result<Backup> {
        let failed = |why: &str| Error::transient(format!("cannot read the metadata from the MDM: {why}"));
        let request = ReadMetadataRequest { sdc_id: self.context.sdc.0, job_id: self.assignment.job_id };
        let call = |connection| async move { BackupWorkersClient::new(connection).read_metadata(request).await };
        let timeouts = CallTimeouts { deadline: METADATA_TIMEOUT, attempt: METADATA_TIMEOUT };
        let parts = self.context.mdm.read(timeouts, call).await.map_err(|error| failed(&error.to_string()))?;
        let data = stream::try_unfold(parts, async |mut parts| {
            let part = tokio::time::timeout(METADATA_TIMEOUT, parts.message()).await;
            let part = part.map_err(|_elapsed| failed("it stopped sending"))?;
            let Some(part) = part.map_err(|status| failed(status.message()))? else { return Ok(None) };
            self.pacer.spend_bandwidth(part.data.len() as u64).await;
            Ok(Some((Bytes::from(part.data), parts)))
        });
        let progress = |progress: Progress| self.record_progress(progress.done_bytes, progress.total_bytes);
        repository.backup_metadata(backup, self.assignment.job_id, data.boxed(), &progress).await
    }

    async fn restore(&self, repository: &Repository, id: &str) -> Result<Outcome> {
        let reader = repository.open_backup(id).await?;
        let data_bytes = |assigned| listed(reader.backup(), assigned).map(|volume| volume.data_bytes);
        let total = self.assignment.volumes.iter().map(data_bytes).sum::<Result<u64>>()?;
        let mut done_bytes = 0;
        let mut lost = Vec::new();
        for assigned in &self.assignment.volumes {
            let sink = self.open(assigned, reader.backup()).await?;
            let progress = |progress: Progress| self.record_progress(done_bytes + progress.done_bytes, Some(total));
            if self.assignment.salvage {
                // It starts again, because an earlier attempt's losses are not known.
                let losses = reader.salvage(&assigned.name, Arc::new(sink), &progress).await?;
                lost.extend(
                    losses.ranges(listed(reader.backup(), assigned)?, MAX_LOST_RANGES.saturating_sub(lost.len()) / 2),
                );
            } else {
                let from = sink.restored_offset().await?;
                reader.restore(&assigned.name, Arc::new(sink), from, &progress).await?;
            }
            done_bytes += data_bytes(assigned)?;
        }
        Ok(Outcome { done_bytes, lost, ..Outcome::default() })
    }

    /// `verified` carries the position from one attempt to the next. Another worker starts again.
    async fn verify(&self, repository: &Repository, id: &str, verified: &Mutex<Position>) -> Result<Outcome> {
        let reader = repository.open_backup(id).await?;
        let position = || verified.lock().unwrap_or_else(PoisonError::into_inner);
        let progress = |progress: Progress| {
            *position() = progress.resume;
            self.record_progress(progress.done_bytes, progress.total_bytes);
        };
        let from = *position();
        reader.verify(from, Some(Arc::new(BandwidthSink(self.pacer.clone()))), &progress).await?;
        let backup = reader.backup();
        let data_bytes = backup.volumes.iter().map(|volume| volume.data_bytes).sum();
        Ok(Outcome { done_bytes: if backup.metadata { backup.read_bytes } else { data_bytes }, ..Outcome::default() })
    }

    async fn open(&self, assigned: &AssignedVolume, backup: &Backup) -> Result<VolumeIo> {
        VolumeIo::open(&self.context.volumes, VolumeId(assigned.volume_id), listed(backup, assigned)?, &self.pacer)
            .await
    }

    /// Uses the newest lists of backups: a change of them does not restart the job.
    fn cleanup(&self) -> Cleanup {
        let job_id = self.assignment.job_id;
        let assignments = self.context.assignments.borrow();
        let newest = assignments.jobs.iter().find(|job| job.job_id == job_id).unwrap_or(&self.assignment);
        let cluster_id = self.context.cluster.as_bytes().to_vec();
        Cleanup {
            cluster_id,
            job_id,
            active_backups: newest.active_backups.clone(),
            damaged_backups: newest.damaged_backups.clone(),
            schedule_since_ms: newest.schedule_since_ms,
        }
    }
}

impl Outcome {
    fn of_backup(backup: Backup) -> Self {
        Self { done_bytes: backup.read_bytes, stored_bytes: backup.stored_bytes, ..Self::default() }
    }

    fn of_deletion(Deleted { backups, freed_bytes, warning }: Deleted) -> Self {
        if let Some(why) = warning {
            warn!(why, "cannot free the space of deleted backups");
        }
        Self { done_bytes: freed_bytes, deleted_backups: backups, ..Self::default() }
    }
}

fn listed<'a>(backup: &'a Backup, assigned: &AssignedVolume) -> Result<&'a BackupVolume> {
    let volume = backup.volumes.iter().find(|volume| volume.name == assigned.name);
    volume.ok_or_else(|| Error::permanent(format!("backup {} has no volume {}", backup.id, assigned.name)))
}
