//! Restoring the MDMs from a backup, and detecting MDMs whose files were rolled back.

pub(super) mod log_lineage;
pub mod replica_choice;
pub(super) mod restore_backup;
