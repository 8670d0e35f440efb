//! Tests of rebuilds, drains and rebalances.

pub(super) mod drain_target;
mod drains;
pub(super) mod jobs;
pub(super) mod out_of_space;
pub(super) mod policy;
mod rebalances;
pub(super) mod replacement;
pub(super) mod replica_moves;
