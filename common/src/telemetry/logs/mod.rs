//! Logs: to stderr, and to a collector if there is one. Which lines are written can be changed while the process runs.
//!
//! A line that belongs to a request has the id of its trace. A place in the code that says the same all the time is cut short,
//! and what was left out is counted ([`limit`]).

mod audit;
pub(super) mod bridge;
mod format;
mod limit;
mod service;

use std::{io, sync::Arc, sync::OnceLock};

use tracing_subscriber::{
    EnvFilter, Layer, Registry, filter::LevelFilter, fmt, layer::SubscriberExt as _, reload,
    util::SubscriberInitExt as _,
};

use super::{
    export::{Queue, Record},
    metrics::Table,
};
pub use audit::report_changes_to;
use format::WithTrace;
use limit::Limit;
pub use service::{ThisProcess, answer, service};

/// What is written if nobody says anything else.
const DEFAULT: &str = "info,openraft=warn";

/// What logging says of itself.
pub(super) static TABLE: Table = limit::TABLE;

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// A filter that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// It does not parse.
    #[error("`{filter}` is no filter of log lines, such as `debug` or `info,pflex_sds=debug`: {why}")]
    Unreadable {
        /// As it was given.
        filter: String,
        /// What is wrong with it.
        why: String,
    },
    /// Somebody else's logger runs in this process.
    #[error("the log of this process cannot be changed while it runs")]
    Fixed,
}

/// Begins to log. A process that logs already keeps its logger.
pub(super) fn start(records: Option<Arc<Queue<Record>>>) {
    let (filter, refused) = from_environment();
    let (filter, handle) = reload::Layer::new(filter);
    let json = std::env::var("PFLEX_LOG_FORMAT").is_ok_and(|format| format == "json");
    let lines = fmt::layer().with_writer(io::stderr).with_ansi(false);
    let lines = if json {
        lines.json().event_format(WithTrace::json(fmt::format().with_ansi(false).json())).boxed()
    } else {
        lines.event_format(WithTrace::text(fmt::format().with_ansi(false))).boxed()
    };
    let outputs = [lines].into_iter().chain(records.map(bridge::to)).collect::<Vec<_>>();
    if tracing_subscriber::registry().with(filter).with(Limit::default()).with(outputs).try_init().is_ok() {
        drop(FILTER.set(handle));
    }
    if let Some(refused) = refused {
        tracing::warn!("PFLEX_LOG is not used: {refused}");
    }
}

/// The filter that the process was started with, and why it is not the one that was asked for.
fn from_environment() -> (EnvFilter, Option<FilterError>) {
    let asked = std::env::var("PFLEX_LOG").unwrap_or_default();
    match parse(if asked.is_empty() { DEFAULT } else { &asked }) {
        Ok(filter) => (filter, None),
        Err(refused) => (EnvFilter::new(DEFAULT), Some(refused)),
    }
}

fn parse(filter: &str) -> Result<EnvFilter, FilterError> {
    let refused = |why: String| FilterError::Unreadable { filter: filter.to_owned(), why };
    for part in filter.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        // A single word that is no level would be taken for the name of a module, and every other line would stop.
        if !part.contains(['=', '[', ':', '_']) && part.parse::<LevelFilter>().is_err() {
            return Err(refused(format!("`{part}` is none of error, warn, info, debug, trace and off")));
        }
    }
    EnvFilter::try_new(filter).map_err(|error| refused(error.to_string()))
}

/// Which lines are written.
///
/// # Errors
/// [`FilterError::Fixed`].
pub fn filter() -> Result<String, FilterError> {
    let handle = FILTER.get().ok_or(FilterError::Fixed)?;
    handle.with_current(ToString::to_string).map_err(|_gone| FilterError::Fixed)
}

/// Installs a filter and returns its normalised text. An empty filter is the one from the start.
fn set_filter(filter: &str, requested_by: &str) -> Result<String, FilterError> {
    let handle = FILTER.get().ok_or(FilterError::Fixed)?;
    let parsed = if filter.is_empty() { from_environment().0 } else { parse(filter)? };
    let said = parsed.to_string();
    let announce = || tracing::warn!(filter = said, requested_by, "the log filter is changed");
    // Before the change if possible, because the new filter may be `off`.
    let is_logging = tracing::enabled!(tracing::Level::WARN);
    if is_logging {
        announce();
    }
    handle.reload(parsed).map_err(|_gone| FilterError::Fixed)?;
    if !is_logging {
        announce();
    }
    Ok(said)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_that_is_no_level_is_refused_and_not_taken_for_a_module() {
        for filter in ["debug", "WARN", DEFAULT, "info,pflex_sds=debug", "pflex_sds", "off"] {
            assert!(parse(filter).is_ok(), "{filter}");
        }
        for filter in ["warning", "inof", "info, loud"] {
            let refused = parse(filter).unwrap_err().to_string();
            assert!(refused.contains("none of error, warn"), "{refused}");
        }
    }
}
