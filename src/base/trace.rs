//! Gives each command a W3C trace context (<https://www.w3.org/TR/trace-context/>), sent with every call so that server
//! logs can be correlated. `-v` prints the trace id with an error. If the environment names an OTLP collector, the
//! command's own span is exported too.

use std::fmt;

use pflex_common::telemetry::{
    self,
    trace::{ActiveSpan, Context},
};
use tonic::{Request, metadata::MetadataValue};

use crate::base::error::Failure;

/// The OpenTelemetry trace of one `pflex` command. All its calls are children of one span: the command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Trace(pub(crate) Context);

impl Trace {
    /// Creates a trace from random ids. Every command's trace is sampled, because users ask about individual commands.
    pub(crate) fn new(trace: u128, span: u64) -> Self {
        Self(Context::from_ids(trace, span).with_sampling())
    }

    /// Wraps a message in a gRPC request that carries the command's OpenTelemetry trace context.
    pub(crate) fn attach<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let value = MetadataValue::try_from(self.0.to_string()).expect("hexadecimal digits and dashes are ASCII");
        request.metadata_mut().insert(Context::HEADER, value);
        request
    }

    /// Runs the command, and exports its span and outcome if a collector is configured.
    pub(crate) fn run_traced<T>(
        self,
        commands: fn() -> clap::Command,
        command: impl FnOnce() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _sent_at_the_end = telemetry::start_command("pflex");
        let span = ActiveSpan::root(self.0);
        let outcome = command();
        let failure = outcome.as_ref().err().map(ToString::to_string);
        span.end(failure, || (name(&commands(), std::env::args().skip(1)), Vec::new()));
        outcome
    }
}

/// Returns the span name, like `pflex volume create`: without flags and object names, so that like commands group
/// together.
fn name(mut command: &clap::Command, arguments: impl Iterator<Item = String>) -> String {
    let mut name = command.get_name().to_owned();
    for argument in arguments {
        if let Some(verb) = command.find_subcommand(&argument) {
            name = format!("{name} {}", verb.get_name());
            command = verb;
        }
    }
    name
}

/// Displays the trace id, for searching a trace store.
impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.trace().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_follows_w3c_trace_context() {
        let request = Trace::new(0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736, 0x00f0_67aa_0ba9_02b7).attach(());
        let sent = request.metadata().get("traceparent").expect("it is there").to_str().expect("it is ASCII");
        assert_eq!(sent, "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01");
    }

    #[test]
    fn there_is_no_zero_id() {
        assert_eq!(Trace::new(0, 0), Trace::new(1, 1));
    }

    #[test]
    fn a_command_is_called_by_its_noun_and_verb() {
        let volume = clap::Command::new("volume").subcommand(clap::Command::new("create"));
        let pflex = clap::Command::new("pflex").subcommand(volume).subcommand(clap::Command::new("why"));
        let name = |line: &str| name(&pflex, line.split(' ').map(ToOwned::to_owned));
        assert_eq!(name("--mdm a:1 volume create demo --size 1G"), "pflex volume create");
        assert_eq!(name("why demo"), "pflex why");
    }
}
