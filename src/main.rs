//! The `pflex` binary: the daemons, a whole cluster on one host, and the command line.
//!
//! Reading order: [`cli`] (the commands), [`global_options`] and [`cluster_selection`] (shared flags), [`context`] and
//! [`mdm_client`] (choosing and calling a cluster), [`daemon_probe`] (calling a server or client directly),
//! [`console_client`] (calling the console), [`output`] and [`error`] (results), [`local`] (`up` and `down`),
//! [`daemon`] (`mdm`, `sds`, `sdc`, `mgmt`).

// Declared first, because its `eprintln!` macro is visible only to the modules below.
#[macro_use]
mod stderr;

mod cli;
mod cluster_selection;
mod confirm;
mod console_client;
mod context;
mod daemon;
mod daemon_probe;
mod error;
mod global_options;
mod local;
mod logins;
mod mdm_address_cache;
mod mdm_client;
mod output;
mod password;
mod setup;
mod text_file;
mod trace;
mod units;

use std::process::ExitCode;

/// The daemons constantly allocate and free small messages on many threads. jemalloc returns memory to the OS after it
/// has been free for ten seconds.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    cli::main()
}
