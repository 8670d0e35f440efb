//! Backup jobs, their history, and the newest backup of each volume.

use pflex_proto::{
    ids::{Revision, SdcId, VolumeId},
    pb::{LostRange, VolumeSettings},
};

use super::TargetId;
use crate::state::model::{BarrierId, JobId, PolicyId, TokenMode};

/// What a backup job does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupJobKind {
    /// Backs up volumes.
    Backup,
    /// Backs up the metadata.
    Metadata,
    /// Creates volumes from a backup.
    Restore,
    /// Reads a backup and checks it.
    Verify,
    /// Deletes one backup.
    Delete,
    /// Deletes the backups of a schedule that its retention does not keep.
    Prune,
}

impl BackupJobKind {
    /// Returns whether the job adds a backup to its target.
    pub const fn writes(self) -> bool {
        matches!(self, Self::Backup | Self::Metadata)
    }

    /// Returns whether the job removes objects from its target.
    pub const fn removes(self) -> bool {
        matches!(self, Self::Delete | Self::Prune)
    }
}

/// A job that is queued or running.
#[derive(Clone, PartialEq, Debug)]
pub struct BackupJob {
    /// The job's id, from the same id space as rebuild jobs. Ids give the order of the queue.
    pub id: JobId,
    /// What the job does.
    pub kind: BackupJobKind,
    /// The target that the job reads or changes.
    pub target: TargetId,
    /// The id of the backup that the job makes, reads or deletes; empty for a prune.
    pub backup: String,
    /// The schedule name that this backup carries, or whose backups are pruned; empty if none.
    pub schedule: String,
    /// The snapshot schedule, if one of its backup schedules started the job.
    pub policy: Option<PolicyId>,
    /// The run of the snapshot schedule that is backed up; 0 if none.
    pub run: u64,
    /// The backup must not build on an earlier one.
    pub full: bool,
    /// The restore skips what is damaged.
    pub salvage: bool,
    /// The snapshot barrier that takes or took the backup's snapshots.
    pub barrier: Option<BarrierId>,
    /// The client that runs the job; `None` while it is queued.
    pub worker: Option<SdcId>,
    /// When the job was created, by the wall clock.
    pub created_wall_ms: u64,
    /// The point in time of the backup that the job makes, by the wall clock.
    pub taken_wall_ms: u64,
    /// The volumes that the job reads or restores.
    pub volumes: Vec<BackupJobVolume>,
    /// The project of all the job's volumes; empty if they have none, or several.
    pub project: String,
}

impl BackupJob {
    /// Returns the suffix of the job's internal volumes.
    pub fn suffix(&self) -> String {
        let purpose = if self.kind == BackupJobKind::Restore { "restore" } else { "backup" };
        format!("{purpose}-{}", self.id.0)
    }

    /// Returns the job whose internal volumes have this suffix; the inverse of [`Self::suffix`].
    pub fn id_in(suffix: &str) -> Option<JobId> {
        suffix.rsplit_once('-')?.1.parse().ok().map(JobId)
    }
}

/// One volume of a job.
#[derive(Clone, PartialEq, Debug)]
pub struct BackupJobVolume {
    /// The volume's name in the backup.
    pub name: String,
    /// The volume that is or was backed up. It may have been deleted, or belong to another cluster.
    pub origin: VolumeId,
    /// The snapshot to read or the staging volume to write. For a snapshot from a barrier it is recorded when the job
    /// is first assigned.
    pub internal: Option<VolumeId>,
    /// The token mode of the volume in the backup.
    pub token_mode: TokenMode,
    /// What an incremental backup builds on; chosen when the job is first assigned.
    pub base: Option<BackupBase>,
    /// What a restore gives the new volume.
    pub settings: Option<VolumeSettings>,
    /// The job reads what was the volume's newest backup when the job was created.
    pub is_newest: bool,
}

/// An earlier backup of a volume, and the internal snapshot with the same content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupBase {
    /// The backup's id.
    pub backup: String,
    /// The volume's name in that backup.
    pub name: String,
    /// The schedule name that the backup carries; empty if none.
    pub schedule: String,
    /// The internal snapshot.
    pub snapshot: VolumeId,
}

/// How a job ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupJobResult {
    /// The job did all of its work.
    Succeeded,
    /// The job failed for this reason.
    Failed(String),
    /// A user cancelled the job.
    Cancelled,
}

/// An entry of the job history. It names objects, because it outlives them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FinishedBackupJob {
    /// The job's id.
    pub id: JobId,
    /// What the job did.
    pub kind: BackupJobKind,
    /// How the job ended.
    pub result: BackupJobResult,
    /// The name of the job's target.
    pub target: String,
    /// As in [`BackupJob`].
    pub backup: String,
    /// As in [`BackupJob`].
    pub schedule: String,
    /// The names of the volumes that the job read or created.
    pub volumes: Vec<String>,
    /// The name of the last worker; empty if the job never ran.
    pub worker: String,
    /// When the job was created, by the wall clock.
    pub created_wall_ms: u64,
    /// When the job ended, by the wall clock.
    pub finished_wall_ms: u64,
    /// The revision at which the job ended. The history drops the oldest first.
    pub revision: Revision,
    /// The volume data that the job read or wrote.
    pub done_bytes: u64,
    /// What a backup added to the target.
    pub stored_bytes: u64,
    /// What a salvage could not read.
    pub lost: Vec<LostRange>,
    /// As in [`BackupJob`].
    pub project: String,
}

/// What the cluster knows of the backups of one existing volume in one target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeBackups {
    /// The volume.
    pub volume: VolumeId,
    /// The target.
    pub target: TargetId,
    /// The newest backup, unless it was deleted or found damaged.
    pub newest: Option<NewestBackup>,
    /// Why the last manual backup failed; empty after any successful one.
    pub failure: String,
    /// When the then newest backup last passed a verification, by the wall clock; 0 if never.
    pub verified_wall_ms: u64,
}

/// The newest backup of a volume in a target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewestBackup {
    /// The backup as the base of the next one. Its snapshot may no longer exist.
    pub base: BackupBase,
    /// The backup's point in time, by the wall clock.
    pub taken_wall_ms: u64,
}
