//! Integration tests of the MDM API, against in-process clusters on real ports.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "the channels that are read here belong to simulated clients")]

mod auth;
mod barrier_stream;
mod erasure;
mod health;
mod layer_support;
mod maintenance;
mod map_watch;
mod membership;
mod pg_split;
mod quorum;
mod rebuild;
mod recovery;
mod registration;
mod replication;
mod requests;
mod testing;
mod topology;
