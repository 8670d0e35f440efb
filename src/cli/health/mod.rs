//! Commands that show and explain the cluster's health: status, components, alerts, events, limits and links.

pub(super) mod alert;
pub(super) mod audit_events;
mod bottleneck;
pub(super) mod component_columns;
pub(super) mod component_status;
mod fault_sets;
pub(super) mod limit_usage;
pub(super) mod links;
mod outage;
pub(super) mod status;
mod transfer_status;
pub(super) mod why;
