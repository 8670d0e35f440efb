//! Heartbeats, health reports, metric samples, stall detection and diagnostics.

mod client_limits;
pub(super) mod events_why_settings;
pub(super) mod findings;
pub(super) mod heartbeats_and_reports;
pub(super) mod metric_history_service;
pub(super) mod stalls;
mod status;
