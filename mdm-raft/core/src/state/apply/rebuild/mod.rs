//! Commands that move replicas: rebuilds, drains and rebalances.

pub(super) mod drain;
pub(super) mod moves;
pub(super) mod policy;
