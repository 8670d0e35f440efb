//! Commands that move replicas: rebuilds, drains and rebalances.

pub(super) mod drain;
pub(super) mod policy;
pub(super) mod replica_moves;
