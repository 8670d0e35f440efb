//! What a server persists and reports so that lost MDMs can be rebuilt from the servers (safety rule S19).

pub(super) mod map_catalog;
pub(super) mod report_pg_configs;
