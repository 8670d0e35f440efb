//! Tests of snapshots, clones, snapshot barriers and schedules.

pub(super) mod attempts;
pub(super) mod barrier;
pub(super) mod barrier_simulation;
pub(super) mod lifecycle;
pub(super) mod rewind;
pub(super) mod schedule_commands;
pub(super) mod scheduler;
pub(super) mod undelete;
