//! Missing replicas, their targets, replica moves, and the jobs that track them.

pub(super) mod job_progress_tracking;
pub(super) mod lost_replica_replacement;
pub(super) mod missing_replicas;
pub(super) mod move_and_drain_queries;
