//! Backups of volumes, with their targets, schedules and jobs.

use pflex_proto::pb::{BackupLocation, BackupRetention, BackupSchedule};

operations! {
    create_backup = Backups.create(CreateBackupRequest) -> BackupJob;
    restore_backup = Backups.restore(RestoreBackupRequest) -> BackupJob;
    verify_backup = Backups.verify(BackupReference) -> BackupJob;
    delete_backup = Backups.delete(BackupReference) -> BackupJob;
    cancel_backup_job = Backups.cancel_job(CancelBackupJobRequest) -> BackupJob;
    set_backup_target = Backups.set_target(SetBackupTargetRequest) -> BackupTarget;
    remove_backup_target = Backups.remove_target(RemoveBackupTargetRequest) -> DeleteReply;
    set_backup_schedule = Backups.set_schedule(SetBackupScheduleRequest) -> BackupSchedule;
    remove_backup_schedule = Backups.remove_schedule(RemoveBackupScheduleRequest) -> DeleteReply;
}

/// Warns if `keep` has fewer backups under any rule than the schedule has kept so far.
pub fn retention_warning(old: &BackupSchedule, keep: BackupRetention) -> Option<String> {
    let counts = |keep: BackupRetention| [keep.last, keep.daily, keep.weekly, keep.monthly];
    let is_shorter = counts(old.keep?).into_iter().zip(counts(keep)).any(|(before, after)| after < before);
    is_shorter.then(|| {
        format!("the shorter retention deletes older backups of schedule {} from target {}", old.schedule, old.target)
    })
}

/// Returns the location to send when a target is changed: none if it stays. A worker checks each location that is sent,
/// and the other settings must be changeable while the target is unreachable.
pub fn changed_location(old: &BackupLocation, new: BackupLocation) -> Option<BackupLocation> {
    (new != *old).then_some(new)
}
