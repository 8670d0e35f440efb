//! Reads the metrics of backups and replication from the rows that the leader's API lists.

use pflex_common::{clock::wall_ms, telemetry::metrics::Readings};
use pflex_mdm_core::state::State;
use pflex_proto::pb::{
    BackupJob, BackupJobKind, BackupJobState, BackupTarget, Peer, PeerState, Replication, ReplicationRole,
    ReplicationState,
};

use super::{
    BACKUP_FAILED, BACKUP_JOBS, BACKUP_METADATA_AGE, BACKUP_METADATA_OVERDUE, BACKUP_SCHEDULE_AGE,
    BACKUP_SCHEDULE_INTERVAL, BACKUP_SCHEDULE_OVERDUE, BACKUP_TARGET_USABLE, BACKUP_VERIFICATION_AGE,
    BACKUP_VOLUME_AGE, PEER_REACHABLE, REPLICATION_LAG, REPLICATION_OBJECTIVE, REPLICATION_PRIMARY, REPLICATION_STATE,
    REPLICATION_TRANSFER_DURATION, REPLICATION_TRANSFER_SIZE, to_gauge_value,
};
use crate::api::{BackupService, ReplicationService};

/// How long a failed job is counted. A counter would restart with each leader, and could lose a failure.
const FAILURE_WINDOW_MS: u64 = 3_600_000;

/// Each value and its label. All are exported, because a store keeps a pushed series for minutes after it ends.
const REPLICATION_STATES: [(ReplicationState, &str); 8] = [
    (ReplicationState::InitialSync, "initial_sync"),
    (ReplicationState::Replicating, "replicating"),
    (ReplicationState::Behind, "behind"),
    (ReplicationState::Paused, "paused"),
    (ReplicationState::SwitchingOver, "switching_over"),
    (ReplicationState::SplitBrain, "split_brain"),
    (ReplicationState::FailedOver, "failed_over"),
    (ReplicationState::NoPrimary, "no_primary"),
];
const JOB_STATES: [(BackupJobState, &str); 2] =
    [(BackupJobState::Queued, "queued"), (BackupJobState::Running, "running")];
const JOB_KINDS: [(BackupJobKind, &str); 6] = [
    (BackupJobKind::Backup, "backup"),
    (BackupJobKind::Metadata, "metadata"),
    (BackupJobKind::Restore, "restore"),
    (BackupJobKind::Verify, "verify"),
    (BackupJobKind::Delete, "delete"),
    (BackupJobKind::Prune, "prune"),
];

pub(super) fn read(
    readings: &mut Readings<'_>,
    backups: &BackupService,
    replications: &ReplicationService,
    state: &State,
) {
    let now_ms = wall_ms();
    let jobs = backups.backup_job_rows(state);
    for row in backups.backup_target_rows(state) {
        target(readings, &row, now_ms);
        target_jobs(readings, &row.name, &jobs, now_ms);
    }
    for row in backups.backup_schedule_rows(state) {
        readings.put(&BACKUP_SCHEDULE_INTERVAL, [&row.target, &row.schedule], f64::from(row.every_minutes) * 60.0);
        readings.put(&BACKUP_SCHEDULE_OVERDUE, [&row.target, &row.schedule], i64::from(row.overdue));
        if let Some(age) = age(row.newest_at_ms, now_ms) {
            readings.put(&BACKUP_SCHEDULE_AGE, [&row.target, &row.schedule], age);
        }
    }
    for row in backups.newest_backup_rows(state, None) {
        readings.put(&BACKUP_VOLUME_AGE, [&row.target, &row.volume_id], seconds(row.age_ms));
    }
    replications.peer_rows(state).iter().for_each(|row| peer(readings, row));
    replications.replication_rows(state).iter().for_each(|row| replication(readings, row));
}

fn target(readings: &mut Readings<'_>, row: &BackupTarget, now_ms: u64) {
    readings.put(&BACKUP_TARGET_USABLE, [&row.name], i64::from(row.problem.is_empty()));
    readings.put(&BACKUP_METADATA_OVERDUE, [&row.name], i64::from(row.metadata_overdue));
    if let Some(age) = age(row.newest_metadata_at_ms, now_ms) {
        readings.put(&BACKUP_METADATA_AGE, [&row.name], age);
    }
    if let Some(age) = age(row.verified_at_ms, now_ms) {
        readings.put(&BACKUP_VERIFICATION_AGE, [&row.name], age);
    }
}

fn target_jobs(readings: &mut Readings<'_>, target: &str, jobs: &[BackupJob], now_ms: u64) {
    let in_state = |state| jobs.iter().filter(move |job| job.target == target && job.state() == state);
    for (state, label) in JOB_STATES {
        readings.put(&BACKUP_JOBS, [&target, &label], to_gauge_value(in_state(state).count()));
    }
    for (kind, label) in JOB_KINDS {
        let is_recent = |job: &&BackupJob| now_ms.saturating_sub(job.finished_at_ms) < FAILURE_WINDOW_MS;
        let failed = in_state(BackupJobState::Failed).filter(|job| job.kind() == kind).filter(is_recent);
        readings.put(&BACKUP_FAILED, [&target, &label], to_gauge_value(failed.count()));
    }
}

fn peer(readings: &mut Readings<'_>, row: &Peer) {
    let is_reachable = match row.state() {
        PeerState::Unspecified | PeerState::Invited => return,
        PeerState::Connected => true,
        PeerState::Pairing | PeerState::Unreachable | PeerState::Unpaired => false,
    };
    readings.put(&PEER_REACHABLE, [&row.name], i64::from(is_reachable));
}

fn replication(readings: &mut Readings<'_>, row: &Replication) {
    for (state, label) in REPLICATION_STATES {
        readings.put(&REPLICATION_STATE, [&row.name, &label], i64::from(row.state() == state));
    }
    readings.put(&REPLICATION_PRIMARY, [&row.name], i64::from(row.role() == ReplicationRole::Primary));
    readings.put(&REPLICATION_OBJECTIVE, [&row.name], seconds(row.rpo_ms));
    if let Some(lag_ms) = row.lag_ms {
        readings.put(&REPLICATION_LAG, [&row.name], seconds(lag_ms));
    }
    readings.put(&REPLICATION_TRANSFER_SIZE, [&row.name], row.last_transfer_bytes as f64);
    readings.put(&REPLICATION_TRANSFER_DURATION, [&row.name], seconds(row.last_transfer_ms));
}

/// Returns the seconds since `at_ms`; `None` if that is 0, which stands for never.
fn age(at_ms: u64, now_ms: u64) -> Option<f64> {
    (at_ms != 0).then(|| seconds(now_ms.saturating_sub(at_ms)))
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}
