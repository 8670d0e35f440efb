//! Restoring from a backup, and MDMs that restart with outdated files.

mod former_mdms;
pub(super) mod restore;
pub(super) mod rollback_detection;
