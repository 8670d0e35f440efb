//! Disaster recovery: metadata backups, recovery after a restore, forced promotion and rollback detection.

pub(super) mod forced_promotion_safety_check;
pub(super) mod metadata_backup;
pub(super) mod rollback_detection;
pub(super) mod service;
