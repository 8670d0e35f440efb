//! Commands for snapshots, clones and snapshot schedules.

pub(super) mod barrier;
mod change_schedule;
pub(super) mod clone_protect_delete;
pub(super) mod restore_and_shrink;
pub(super) mod schedule;
pub(super) mod undelete_from_snapshot;
