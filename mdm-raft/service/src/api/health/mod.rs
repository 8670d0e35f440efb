//! Heartbeats, health reports, metric samples, stall detection and diagnostics.

mod attesters;
mod client_limits;
pub(super) mod comparisons;
mod device_problems;
mod disks;
pub(super) mod events;
pub(super) mod findings;
pub(super) mod heartbeats;
pub(super) mod insight;
mod limits;
pub(super) mod links;
mod paths;
pub(super) mod stalls;
mod status;
mod telemetry;
pub(super) mod vitals;
