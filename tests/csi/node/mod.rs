//! The node plugin, with real devices and mounts. Without root, FUSE or loop devices the tests are skipped.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod encryption;
mod faults;
mod fixture;
mod formatting;
#[allow(dead_code, reason = "only a part of it is needed here")]
#[path = "../../attach/host.rs"]
mod host;
mod usage;
