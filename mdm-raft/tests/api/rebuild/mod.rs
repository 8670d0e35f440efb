//! Rebuilds after a server failure.

pub(super) mod progress;
pub(super) mod replica_targets;
