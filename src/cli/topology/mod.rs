//! Commands for protection domains, fault sets, servers, devices and clients.

pub(super) mod convert;
pub(super) mod device;
pub(super) mod device_stats;
pub(super) mod domain;
pub(crate) mod drain;
pub(super) mod fault_set;
pub(super) mod maintenance;
pub(super) mod probe;
pub(super) mod sdc;
pub(super) mod sdc_stats;
pub(super) mod sds;
pub(super) mod tree_view;
