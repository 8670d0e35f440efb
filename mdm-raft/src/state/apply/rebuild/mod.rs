//! Commands that move replicas: rebuilds, drains and rebalances.

pub(super) mod drain;
pub(super) mod rate_and_spare_policy;
pub(super) mod replica_moves;
