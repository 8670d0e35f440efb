//! The cluster as a whole: status, MDM membership, component registration and log filters.

pub(super) mod autopilot;
pub(super) mod component_registry;
pub(super) mod log_filter;
mod member_probe;
pub(super) mod membership;
pub(super) mod sds_loopback_address_check;
pub(super) mod status_and_admin_service;
mod survivor;
