//! Commands that show and explain the cluster's health: status, components, alerts, events and limits.

pub(super) mod alert;
pub(super) mod component_columns;
pub(super) mod components;
pub(super) mod event;
pub(super) mod limits;
pub(super) mod status;
pub(super) mod why;
