//! The `pflex` binary: the daemons, a whole cluster on one host, and the command line.
//!
//! Reading order: [`cli`] (what can be typed, one noun per file), [`options`] and [`target`] (flags that commands share),
//! [`context`] and [`client`] (which cluster, and talking to it), [`probe`] (talking to a storage process), [`console`] (talking
//! to the console), [`output`] and [`error`] (what comes back), [`local`] (`up` and `down`), [`daemon`] (`mdm`, `sds`, `sdc`).

// First, because a macro is visible only below its definition.
#[macro_use]
mod stderr;

mod cli;
mod client;
mod confirm;
mod console;
mod context;
mod daemon;
mod error;
mod local;
mod logins;
mod members;
mod options;
mod output;
mod password;
mod probe;
mod setup;
mod target;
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
