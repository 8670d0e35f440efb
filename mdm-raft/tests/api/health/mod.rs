//! Failure detection, health reports, diagnostics and metrics.

pub(super) mod events_why_and_mass_failure;
pub(super) mod failure_detection;
pub(super) mod health_reports;
pub(super) mod metrics;
pub(super) mod partitioned_leader;
pub(super) mod slow_disk;
