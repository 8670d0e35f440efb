//! The placement groups that have a replica on this device.

pub(super) mod configs_from_cluster_map;
pub(super) mod damage_report;
pub(super) mod local_replica_state;
pub(super) mod table;
pub(super) mod version_lister;
