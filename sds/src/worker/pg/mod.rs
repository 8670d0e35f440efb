//! The placement groups that have a replica on this device.

pub(super) mod apply_configs;
pub(super) mod local_replica;
pub(super) mod table;
