//! A log line as `tracing` writes it, with the id of the trace that it belongs to.
//!
//! Control characters are escaped, so that a path or a name can neither drive a terminal nor forge a line.

use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::{
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    registry::LookupSpan,
};

use crate::{display::escape, telemetry::trace::Context};

/// An event formatter that wraps `F`, escapes its output and appends the current trace id.
pub(super) struct WithTrace<F> {
    line: F,
    json: bool,
}

impl<F> WithTrace<F> {
    pub(super) const fn text(line: F) -> Self {
        Self { line, json: false }
    }

    pub(super) const fn json(line: F) -> Self {
        Self { line, json: true }
    }
}

impl<S, N, F> FormatEvent<S, N> for WithTrace<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut line = String::new();
        self.line.format_event(context, Writer::new(&mut line), event)?;
        let line = escape::line(line.trim_end_matches('\n'));
        let Some(trace) = Context::current().map(Context::trace) else { return writeln!(writer, "{line}") };
        match line.strip_suffix('}').filter(|_| self.json) {
            Some(open) => writeln!(writer, "{open},\"trace_id\":\"{trace}\"}}"),
            None => writeln!(writer, "{line} trace_id={trace}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_record_is_one_line_without_control_characters() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let format = WithTrace::text(tracing_subscriber::fmt::format().with_ansi(false));
        let logger = tracing_subscriber::fmt().with_ansi(false).with_writer(Arc::new(file.reopen().unwrap()));
        let path = "/\x1b[31mred\nERROR forged";
        tracing::subscriber::with_default(logger.event_format(format).finish(), || tracing::warn!(%path, "at {path}"));
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert!(log.contains("red\\nERROR forged") && !log.trim_end().contains(char::is_control), "{log:?}");
    }
}
