//! Heartbeats, health reports, metric samples, stall detection and diagnostics.

pub(super) mod diagnostics;
pub(super) mod heartbeats;
pub(super) mod metric_samples;
pub(super) mod stalls;
