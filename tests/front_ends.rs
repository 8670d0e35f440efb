//! The ways to a cluster other than the command line and NBD.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attach;
mod console;
mod csi;
mod kit;
mod library;
mod nvme;
mod powerflex;
