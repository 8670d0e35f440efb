//! Failure detection, health reports, diagnostics and metrics.

pub(super) mod failure_detection;
pub(super) mod health_reports;
pub(super) mod insight;
pub(super) mod links;
pub(super) mod metrics;
pub(super) mod partitioned_leader;
pub(super) mod slow_disk;
