//! Volumes on real clusters, and what faults do to them.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod faults;
mod kit;
mod volumes;
