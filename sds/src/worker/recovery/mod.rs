//! What a device persists so that lost MDMs can be rebuilt from the servers (safety rule S19).

pub(super) mod configs;
pub(super) mod trees;
