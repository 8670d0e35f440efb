//! Backups of volumes and of the metadata to a target. The backups themselves are known only to the target.

mod job;
mod schedule;
mod target;

pub use job::{
    BackupBase, BackupJob, BackupJobKind, BackupJobResult, BackupJobVolume, FinishedBackupJob, NewestBackup,
    VolumeBackups,
};
pub use schedule::{BackupRuns, BackupSchedule, METADATA_SCHEDULE};
pub use target::{BackupTarget, TargetId, TargetSecrets};
