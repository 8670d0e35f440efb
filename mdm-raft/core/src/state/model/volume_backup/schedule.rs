//! Backup schedules, which send the snapshots of a snapshot schedule to a target.

use pflex_proto::ids::LogTime;

use super::TargetId;
use crate::{
    command::proto::BackupRetention,
    state::model::{Policy, PolicyId},
};

/// The schedule name that scheduled metadata backups carry. It keeps their retention away from manual ones.
pub const METADATA_SCHEDULE: &str = "metadata";
/// The delay after the first failure of a scheduled backup. It doubles with each further one.
const FIRST_RETRY_MS: u64 = 30_000;
/// The longest delay after a failed scheduled backup.
const MAX_RETRY_MS: u64 = 30 * 60_000;

/// The backups of one snapshot schedule to one target.
#[derive(Clone, PartialEq, Debug)]
pub struct BackupSchedule {
    /// The snapshot schedule whose snapshots are backed up.
    pub policy: PolicyId,
    /// The target that receives the backups.
    pub target: TargetId,
    /// The schedule name in the backups, by which the retention selects them. Unique per target. It does not follow a
    /// rename of the snapshot schedule, because the earlier backups would then be kept for ever.
    pub label: String,
    /// The requested interval; 0 for every run of the snapshot schedule.
    pub every_minutes: u32,
    /// Which backups are kept.
    pub keep: BackupRetention,
    /// The newest run of the snapshot schedule that was backed up, or whose backup was cancelled; 0 if none.
    pub last_run: u64,
    /// The results of the schedule's backups.
    pub runs: BackupRuns,
}

impl BackupSchedule {
    /// Returns the effective interval, which is never below that of the snapshot schedule.
    pub fn interval_minutes(&self, policy: &Policy) -> u32 {
        self.every_minutes.max(policy.every_minutes)
    }

    /// Returns the time between two backups as it really is: each takes the snapshot that is nearest to the interval.
    pub fn minutes_between(&self, policy: &Policy) -> u32 {
        (self.interval_minutes(policy) - policy.every_minutes / 2).next_multiple_of(policy.every_minutes.max(1))
    }
}

/// The results of a series of scheduled backups.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BackupRuns {
    /// When the series began, by the wall clock.
    pub since_wall_ms: u64,
    /// The point in time of the newest backup, by the wall clock; 0 if there is none.
    pub newest_wall_ms: u64,
    /// The number of consecutive failures.
    pub failures: u32,
    /// Why the last backup or prune failed; empty after a successful backup.
    pub failure: String,
    /// No backup is started before this time.
    pub not_before: LogTime,
    /// The retention came back with a restore of the MDMs, and deletes nothing until it is set again (S30).
    pub is_retention_held: bool,
}

impl BackupRuns {
    /// Records a successful backup of the point in time `taken_wall_ms`.
    pub fn succeed(&mut self, taken_wall_ms: u64) {
        let Self { since_wall_ms, is_retention_held, .. } = *self;
        *self = Self { since_wall_ms, is_retention_held, newest_wall_ms: taken_wall_ms, ..Self::default() };
    }

    /// Records a failed backup, and delays the next attempt.
    pub fn fail(&mut self, now: LogTime, failure: String) {
        let delay = (FIRST_RETRY_MS << self.failures.min(16)).min(MAX_RETRY_MS);
        self.not_before = LogTime(now.get().saturating_add(delay));
        self.failures = self.failures.saturating_add(1);
        self.failure = failure;
    }

    /// Returns whether there has been no backup for more than `allowed_ms`. A time far in the future, recorded while
    /// the leader's clock ran ahead, does not count as recent.
    pub fn is_overdue(&self, wall_ms: u64, allowed_ms: u64) -> bool {
        wall_ms.abs_diff(self.newest_wall_ms).min(wall_ms.abs_diff(self.since_wall_ms)) > allowed_ms
    }
}
