//! Commands that move replicas: rebuilds, drains and rebalances.

pub(super) mod rate_and_spare_policy;
pub(super) mod start_and_cancel_drain;
pub(super) mod start_replica_moves;
