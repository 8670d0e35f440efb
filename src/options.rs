//! Options of every command: how to print, how long to try, how much to say of an error.

use std::time::Duration;

use crate::{output::Format, units::parse_timeout};

/// Options of every command.
#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "Options of every command")]
pub(crate) struct Options {
    /// How to print [default: table].
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub(crate) output: Option<Format>,
    /// How long to try before giving up, like 500ms, 5s or 2m [default: 15s; for up 2m].
    #[arg(long, global = true, value_parser = parse_timeout, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// On an error, also print what caused it, and the trace id that went with every call.
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
}
