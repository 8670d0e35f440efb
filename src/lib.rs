//! The `pflex` program: the daemons, a whole cluster on one host, and the command line.
//!
//! The modules are layers, declared from the bottom up. Each imports only from those before it;
//! `tests/project/layers.rs` checks that.

#[macro_use]
mod base;

mod output;

mod args;

mod terminal;

mod connection;

mod steps;

mod daemon;

mod host;

mod setup;

mod local;

mod cli;

use std::process::ExitCode;

pub use cli::command;

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    pflex_attach::run_if_helper().unwrap_or_else(cli::main)
}
