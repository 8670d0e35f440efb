//! Backups and replication.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backups;
mod kit;
mod replication;
