//! Restoring from a backup, MDMs that restart with outdated files, and disks that move.

mod device_adoption;
mod former_mdms;
pub(super) mod restore;
pub(super) mod rollback_detection;
