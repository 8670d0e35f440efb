//! The `pflex` binary. Its code is a library, which cargo can compile while it still optimises the daemons' crates.

use std::process::ExitCode;

/// The daemons constantly allocate and free small messages on many threads. jemalloc returns memory to the OS after it
/// has been free for ten seconds.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// By default, each block of 4 KiB has a slab of its own, which takes thousands of instructions to allocate and to free.
#[cfg(feature = "jemalloc")]
#[expect(unsafe_code, reason = "jemalloc reads its options from this C string")]
// SAFETY: jemalloc declares the symbol as a weak `const char *`, and the string ends in a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 37] = b"slab_sizes:4096-4096:16|8192-8192:16\0";

fn main() -> ExitCode {
    pflex_cli::main()
}
