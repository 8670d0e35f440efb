//! Global options: output format, timeout and error verbosity.

use std::time::Duration;

use crate::{base::units::parse_timeout, output::Format};

/// Options of every command.
#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Options {
    /// Output format [default: table].
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT")]
    pub(crate) output: Option<Format>,
    /// Time limit for the command, like 500ms, 5s or 2m [default: 15s; for up 2m].
    #[arg(long, global = true, value_parser = parse_timeout, value_name = "TIME")]
    pub(crate) timeout: Option<Duration>,
    /// On an error, also print its causes and the command's trace id.
    #[arg(short, long, global = true)]
    pub(crate) verbose: bool,
}
