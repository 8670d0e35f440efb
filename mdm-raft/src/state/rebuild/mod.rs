//! Missing replicas, their targets, replica moves, and the jobs that track them.

pub(super) mod jobs;
pub(super) mod missing_replicas;
pub(super) mod replica_moves;
pub(super) mod replica_targets;
