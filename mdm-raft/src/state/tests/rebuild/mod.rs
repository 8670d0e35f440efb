//! Tests of rebuilds, drains and rebalances.

pub(super) mod jobs;
pub(super) mod lost_replica_replacement;
pub(super) mod out_of_space;
pub(super) mod rate_and_spare_policy;
pub(super) mod remove_drain_target;
pub(super) mod replica_moves;
