//! What a device persists so that lost MDMs can be rebuilt from the servers (safety rule S19).

pub(super) mod persist_pg_configs;
pub(super) mod snapshot_trees_to_persist;
