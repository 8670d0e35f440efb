//! What a data thread measures for heartbeats and metrics.

pub(super) mod io_rates;
pub(super) mod publish_counters;
pub(super) mod space_usage;
