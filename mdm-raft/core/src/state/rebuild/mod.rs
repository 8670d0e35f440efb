//! Missing replicas, their targets, replica moves, and the jobs that track them.

mod colocation;
mod duration;
pub(super) mod jobs;
pub(super) mod missing_replicas;
pub(super) mod moves;
pub(super) mod replacement;
