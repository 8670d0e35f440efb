//! Disaster recovery: metadata backups, recovery after a restore, former MDMs, forced promotion and rollback
//! detection.

mod device_adoption;
pub(super) mod former_mdms;
pub(super) mod generation;
mod losses;
pub(super) mod metadata_backup;
pub(super) mod promotion;
pub(super) mod rollback_detection;
pub(super) mod service;
