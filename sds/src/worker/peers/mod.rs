//! Other devices that share PGs with this one: links, wire format, read leases and proof of death.

pub(super) mod dead_peer_detection;
pub(super) mod dial_and_accept_links;
pub(super) mod lease_renewal;
pub(super) mod progress;
pub(super) mod wire;
