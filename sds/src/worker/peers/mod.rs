//! Other devices that share PGs with this one: links, read leases, reports and proof of death.

pub(super) mod dead_peer_detection;
pub(super) mod dialer;
pub(super) mod lease_renewal;
pub(super) mod links;
pub(super) mod progress;
pub(super) mod space_report;
