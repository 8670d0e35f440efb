//! The `pflex` program: the daemons, a whole cluster on one host, and the command line.
//!
//! Reading order: [`cli`] (the commands), [`global_options`] and [`mdm_and_context_flags`] (shared flags),
//! [`contexts_and_cluster_selection`] and [`mdm_client`] (choosing and calling a cluster), [`console_client`] (calling
//! the console), [`output`] and [`error`] (results), [`attach_service`] (calling `attachd`), [`local`] (`up` and
//! `down`), [`setup`] (hosts and disks), [`daemon`] (`mdm`, `sds`, `sdc`, `mgmt`, `attachd`).

// Declared first, because its `eprintln!` macro is visible only to the modules below.
#[macro_use]
mod escaped_stderr;

mod attach_service;
mod cli;
mod confirm;
mod console_client;
mod contexts_and_cluster_selection;
mod daemon;
mod error;
mod global_options;
mod local;
mod mdm_address_cache;
mod mdm_and_context_flags;
mod mdm_client;
mod output;
mod password;
mod progress;
mod read_text_file;
mod saved_logins;
mod setup;
mod sudo_user;
mod trace_context;
mod units;

use std::process::ExitCode;

pub use cli::command;

/// Runs the command that the process's arguments name.
pub fn main() -> ExitCode {
    pflex_attach::run_if_helper().unwrap_or_else(cli::main)
}
