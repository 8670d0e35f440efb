//! What every layer needs: the error type, units, the trace, input files, signals and the roles of daemons.

// Declared first, because its `eprintln!` macro is visible only to the modules below.
#[macro_use]
mod stderr;

pub(crate) mod error;
pub(crate) mod role;
pub(crate) mod signals;
pub(crate) mod text_file;
pub(crate) mod trace;
pub(crate) mod units;
