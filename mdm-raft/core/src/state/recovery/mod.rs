//! Restoring the MDMs from a backup, and detecting MDMs whose files were rolled back.

mod former_mdms;
pub mod in_sync;
pub(super) mod leadership_history;
pub(super) mod restore_backup;
