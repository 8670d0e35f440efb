//! The `pflex` binary. Its code is a library, which cargo can compile while it still optimises the daemons' crates.

use std::process::ExitCode;

/// The daemons constantly allocate and free small messages on many threads. jemalloc returns memory to the OS after it
/// has been free for ten seconds.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    pflex_cli::main()
}
