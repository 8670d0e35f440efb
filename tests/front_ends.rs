//! The ways to a cluster other than the command line and NBD, and coded pools, whose tests use them all.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod attach;
mod console;
mod csi;
mod erasure;
mod kit;
mod library;
mod nvme;
mod powerflex;
mod proxmox;
mod sharing;
