//! Backups of real clusters to a real S3 server, through the command line.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod bad_input_and_secrets;
mod helpers;
mod interrupted_jobs;
#[path = "../kit/mod.rs"]
mod kit;
mod round_trip;
mod volume_model;
