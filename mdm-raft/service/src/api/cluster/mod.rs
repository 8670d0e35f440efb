//! The cluster as a whole: status, MDM membership, component registration and log filters.

pub(super) mod autopilot;
pub(super) mod chores;
pub(super) mod component_registry;
pub(super) mod content_checks;
pub(super) mod log_filter;
pub(super) mod loopback;
pub(super) mod member_probe;
pub(super) mod membership;
pub(super) mod nodes;
pub(super) mod service;
mod survivor;
