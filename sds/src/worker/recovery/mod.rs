//! What a device persists so that lost MDMs can be rebuilt from the servers (S19).

pub(super) mod persisted_configs;
pub(super) mod persisted_trees;
