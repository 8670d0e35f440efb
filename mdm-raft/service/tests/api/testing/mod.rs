//! Test harness: an in-process MDM cluster, a fake SDS, port allocation and a checker for map watches.

pub(super) mod fake_sds;
pub(super) mod mdm_cluster;
pub(super) mod ports;
pub(super) mod watch_history;
