//! Restoring the MDMs from a backup, and detecting MDMs whose files were rolled back.

pub mod choose_in_sync_replicas;
pub(super) mod leadership_history;
pub(super) mod restore_backup;
