//! Commands for snapshots, clones and snapshot schedules.

pub(super) mod barrier;
mod change_schedule;
pub(super) mod lifecycle;
pub(super) mod rewind;
pub(super) mod schedule;
pub(super) mod undelete;
