//! Missing replicas, their targets, replica moves, and the jobs that track them.

pub(super) mod job_progress_tracking;
pub(super) mod missing_replicas;
pub(super) mod moves_in_progress;
pub(super) mod replica_targets;
