//! Replication between two real clusters on this host.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../kit/mod.rs"]
mod kit;

mod consistency;
mod outages;
mod pairing;
mod role_changes;
mod sites;
mod volume_changes;
