//! Tests of rebuilds, drains and rebalances.

pub(super) mod concurrent_drains;
pub(super) mod jobs;
pub(super) mod out_of_space;
pub(super) mod rate_and_spare_policy;
pub(super) mod replica_moves;
pub(super) mod replica_targets;
