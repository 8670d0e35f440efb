//! Tests of snapshots, clones, snapshot barriers and schedules.

pub(super) mod barrier;
pub(super) mod barrier_simulation;
pub(super) mod clone_protect_delete;
pub(super) mod leader_barrier_attempts;
pub(super) mod restore_and_shrink;
pub(super) mod schedule_commands;
pub(super) mod scheduler;
pub(super) mod undelete_from_snapshot;
