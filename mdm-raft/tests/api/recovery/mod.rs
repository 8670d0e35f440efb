//! Restoring from a backup, and MDMs that restart with outdated files.

pub(super) mod backup_and_restore;
pub(super) mod rollback_detection;
