//! NVMe/TCP against a real cluster, with the initiator of `pflex_jepsen::nvme`. `make test-kernel` uses that of Linux.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../kit/mod.rs"]
mod kit;

mod bad_input;
mod commands;
mod fabric;
mod limits;
mod other_features;
mod paths;
mod restore;
