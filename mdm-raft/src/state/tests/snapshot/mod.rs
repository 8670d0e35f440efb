//! Tests of snapshots, clones, snapshot barriers and schedules.

pub(super) mod barrier;
pub(super) mod barrier_attempts;
pub(super) mod barrier_simulation;
pub(super) mod operations;
pub(super) mod restore_and_shrink;
pub(super) mod schedule_commands;
pub(super) mod scheduler;
pub(super) mod undelete;
