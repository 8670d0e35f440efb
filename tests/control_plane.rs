//! The quorum, the command line, security and the repository.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cli;
mod kit;
mod project;
mod quorum;
mod remote_access;
mod security;
