//! What a data thread measures for heartbeats and metrics.

pub(super) mod counters;
pub(super) mod space_usage;
