//! Failure detection, health reports, diagnostics and metrics.

pub(super) mod events_why_settings;
pub(super) mod failure_detection;
pub(super) mod health_reports;
pub(super) mod metrics;
pub(super) mod partitioned_leader;
