//! Logging to stderr, and to a collector if one is configured. The log filter can be changed at run time.
//!
//! A line that belongs to a request carries its trace id. A call site that floods the log is rate-limited, and the
//! suppressed lines are counted ([`rate_limit`]).

mod filter_service;
mod line_with_trace_id;
mod metrics;
pub(super) mod otlp_bridge;
mod rate_limit;
mod report_filter_change_to_mdm;
mod writer;

use std::{
    fs::File,
    io,
    os::fd::AsFd as _,
    sync::{Arc, OnceLock},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::{LevelFilter, filter_fn},
    fmt::{self, writer::BoxMakeWriter},
    layer::SubscriberExt as _,
    reload,
    util::SubscriberInitExt as _,
};

use super::{
    export::{Queue, Record},
    metrics::Table,
};
pub use filter_service::{ThisProcess, answer, service};
use line_with_trace_id::WithTrace;
use rate_limit::RateLimit;
pub use report_filter_change_to_mdm::Reporter;
use writer::LogWriter;

/// The log target of the cluster's events. They are never rate-limited, and go only to the collector.
pub const AUDIT_TARGET: &str = "pflex_audit";

/// The default log filter. A member that misses heartbeats is a health finding; openraft would warn of each one.
const DEFAULT: &str = "info,openraft=warn,openraft::core::heartbeat::failure_log=error";

/// The logging subsystem's own metrics.
pub(super) static TABLE: Table = metrics::TABLE;

static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();
static WRITER: OnceLock<LogWriter> = OnceLock::new();

/// How long an ending process waits for its log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the log filter cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum FilterError {
    /// The requested log filter does not parse.
    #[error("invalid log filter `{filter}`: {why}; write one like `debug` or `info,pflex_sds=debug`")]
    Invalid {
        /// The invalid log filter, as the user gave it.
        filter: String,
        /// Why the log filter does not parse.
        why: String,
    },
    /// The log filter is out of reach, because this process uses a logger that pflex did not install.
    #[error("the log filter of this process cannot be changed at run time")]
    Fixed,
}

/// Installs the logger, unless the process already has one.
pub(super) fn start(records: Option<Arc<Queue<Record>>>) {
    let (filter, refused) = from_environment();
    let (filter, handle) = reload::Layer::new(filter);
    let json = std::env::var("PFLEX_LOG_FORMAT").is_ok_and(|format| format == "json");
    let writer = WRITER.get().cloned().map_or_else(|| BoxMakeWriter::new(io::stderr), BoxMakeWriter::new);
    let lines = fmt::layer().with_writer(writer).with_ansi(false);
    let lines = if json {
        lines.json().event_format(WithTrace::json(fmt::format().with_ansi(false).json())).boxed()
    } else {
        lines.event_format(WithTrace::text(fmt::format().with_ansi(false))).boxed()
    };
    let lines = lines.with_filter(filter_fn(|line| line.target() != AUDIT_TARGET)).boxed();
    let outputs = [lines].into_iter().chain(records.map(otlp_bridge::layer)).collect::<Vec<_>>();
    if tracing_subscriber::registry().with(filter).with(RateLimit::default()).with(outputs).try_init().is_ok() {
        drop(FILTER.set(handle));
    }
    if let Some(refused) = refused {
        tracing::warn!("ignoring PFLEX_LOG: {refused}");
    }
}

/// Gives the log a thread, before [`start`]. Without one, each caller writes its own lines.
pub(super) fn start_writer() {
    // With a descriptor of its own, a blocked write does not hold the lock of `io::stderr`.
    let writer = io::stderr().as_fd().try_clone_to_owned().and_then(|stderr| LogWriter::start(File::from(stderr)));
    if let Ok(writer) = writer {
        drop(WRITER.set(writer));
    }
}

/// Writes the queued lines of a process that is about to end. If nothing reads them, later output to stderr is
/// discarded, so that the last message cannot keep the process alive.
pub fn flush() {
    let Some(writer) = WRITER.get() else { return };
    let stderr = io::stderr();
    let timeout = Timespec { tv_sec: FLUSH_TIMEOUT.as_secs().cast_signed(), tv_nsec: 0 };
    let is_writable = || poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], Some(&timeout)) != Ok(0);
    if !(writer.wait_until_written(FLUSH_TIMEOUT) && is_writable())
        && let Ok(null) = File::options().write(true).open("/dev/null")
    {
        let _ = rustix::stdio::dup2_stderr(null);
    }
}

/// Returns the filter from `PFLEX_LOG`; if that is invalid, the default filter and the error.
fn from_environment() -> (EnvFilter, Option<FilterError>) {
    let requested = std::env::var("PFLEX_LOG").unwrap_or_default();
    match parse(if requested.is_empty() { DEFAULT } else { &requested }) {
        Ok(filter) => (filter, None),
        Err(refused) => (EnvFilter::new(DEFAULT), Some(refused)),
    }
}

fn parse(filter: &str) -> Result<EnvFilter, FilterError> {
    let refused = |why: String| FilterError::Invalid { filter: filter.to_owned(), why };
    for part in filter.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        // A bare word that is not a level would be taken as a module name, and would silence all other lines.
        if !part.contains(['=', '[', ':', '_']) && part.parse::<LevelFilter>().is_err() {
            return Err(refused(format!("`{part}` is not a log level (error, warn, info, debug, trace or off)")));
        }
    }
    EnvFilter::try_new(filter).map_err(|error| refused(error.to_string()))
}

/// Returns the current log filter.
///
/// # Errors
/// [`FilterError::Fixed`].
pub fn filter() -> Result<String, FilterError> {
    let handle = FILTER.get().ok_or(FilterError::Fixed)?;
    handle.with_current(ToString::to_string).map_err(|_gone| FilterError::Fixed)
}

/// Installs a filter and returns its normalised text. An empty filter restores the startup filter.
fn set_filter(filter: &str, requested_by: &str) -> Result<String, FilterError> {
    let handle = FILTER.get().ok_or(FilterError::Fixed)?;
    let parsed = if filter.is_empty() { from_environment().0 } else { parse(filter)? };
    let normalized = parsed.to_string();
    let announce = || tracing::warn!(filter = normalized, requested_by, "log filter changed");
    // Log before the change if possible, because the new filter may be `off`.
    let is_logging = tracing::enabled!(tracing::Level::WARN);
    if is_logging {
        announce();
    }
    handle.reload(parsed).map_err(|_gone| FilterError::Fixed)?;
    if !is_logging {
        announce();
    }
    Ok(normalized)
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
            assert!(refused.contains("is not a log level (error, warn"), "{refused}");
        }
    }
}
