//! Trace context propagation by W3C Trace Context, <https://www.w3.org/TR/trace-context/>.

use std::{fmt, str::FromStr};

use pflex_proto::frame::TraceBytes;
use rand::RngExt as _;

use super::span;

tokio::task_local! {
    /// The current task's span, if it has one.
    static CURRENT: Option<Context>;
}

/// The propagated identity of a span: its trace id, its span id, and whether the trace is sampled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Context {
    trace: u128,
    span: u64,
    sampled: bool,
}

/// The id of a trace, by which it is looked up in a tracing backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TraceId(u128);

/// The error for text that is not a valid W3C `traceparent` header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid `traceparent`")]
pub struct ParseContextError;

impl Context {
    /// The name of the HTTP header and gRPC metadata key that carry a trace context.
    pub const HEADER: &str = "traceparent";

    /// Returns the root span of a new trace, sampled at the configured ratio.
    pub fn root() -> Self {
        let trace = rand::rng().random::<u128>().max(1);
        Self { trace, span: new_span(), sampled: span::samples(trace, None) }
    }

    /// Returns an unsampled trace context with the given trace and span ids.
    pub fn from_ids(trace: u128, span: u64) -> Self {
        Self { trace: trace.max(1), span: span.max(1), sampled: false }
    }

    /// Returns the context for serving a request: a child of `parent`, or a new root if the request carried none.
    pub fn for_request(parent: Option<Self>) -> Self {
        parent.map_or_else(Self::root, |parent| Self {
            sampled: span::samples(parent.trace, Some(parent.sampled)),
            ..parent.child()
        })
    }

    /// Returns the trace context of a new child of this span.
    #[must_use]
    pub fn child(self) -> Self {
        Self { span: new_span(), ..self }
    }

    /// Returns this trace context marked as sampled, so that its spans are exported.
    #[must_use]
    pub const fn with_sampling(self) -> Self {
        Self { sampled: true, ..self }
    }

    /// Returns the id of the distributed trace that this span belongs to.
    pub const fn trace(self) -> TraceId {
        TraceId(self.trace)
    }

    /// Returns the id of this span within its distributed trace.
    pub const fn span(self) -> u64 {
        self.span
    }

    /// Returns whether the distributed trace is sampled, so that its spans are exported.
    pub const fn is_sampled(self) -> bool {
        self.sampled
    }

    /// Encodes the context for a fixed-size header: trace id (16 bytes, big-endian), span id (8), flags (1: sampled).
    pub fn to_bytes(self) -> TraceBytes {
        let mut bytes = TraceBytes::default();
        bytes[..16].copy_from_slice(&self.trace.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.span.to_be_bytes());
        bytes[24] = self.sampled.into();
        bytes
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes); `None` if the trace or span id is zero.
    pub fn from_bytes(bytes: &TraceBytes) -> Option<Self> {
        let (trace, rest) = bytes.split_first_chunk::<16>()?;
        let (span, flags) = rest.split_first_chunk::<8>()?;
        let trace = u128::from_be_bytes(*trace);
        let span = u64::from_be_bytes(*span);
        (trace != 0 && span != 0).then_some(Self { trace, span, sampled: flags[0] & 1 == 1 })
    }

    /// Returns the trace context of the current async task, if it has one.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|context| *context).ok().flatten()
    }

    /// Runs `work` with this as the current context. Tasks that it spawns do not inherit the context.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> + use<F> {
        Self::scope_optional(Some(self), work)
    }

    /// Runs `work` with `context` as its current trace context, or without one if that is `None`.
    pub fn scope_optional<F: Future>(context: Option<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(context, work)
    }

    /// Runs synchronous `work` with this as the current trace context.
    pub fn sync_scope<T>(self, work: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(Some(self), work)
    }
}

fn new_span() -> u64 {
    rand::rng().random::<u64>().max(1)
}

/// Formats the trace context as the value of a W3C `traceparent` header.
impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// Parses a `traceparent` value. Versions after 00 may have further fields, which are ignored.
impl FromStr for Context {
    type Err = ParseContextError;

    fn from_str(text: &str) -> Result<Self, ParseContextError> {
        let mut parts = text.trim().split('-');
        let mut number = |digits| hexadecimal(parts.next().filter(|part| part.len() == digits)?);
        let numbers = (number(2), number(32), number(16), number(2));
        let (Some(version), Some(trace), Some(span), Some(flags)) = numbers else { return Err(ParseContextError) };
        let known = version != 0xff && (version != 0 || parts.next().is_none());
        match u64::try_from(span) {
            Ok(span) if known && trace != 0 && span != 0 => Ok(Self { trace, span, sampled: flags & 1 == 1 }),
            Ok(_) | Err(_) => Err(ParseContextError),
        }
    }
}

/// Parses hexadecimal digits: lower case only, as the W3C recommendation requires, and no sign.
fn hexadecimal(digits: &str) -> Option<u128> {
    let lower = digits.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    u128::from_str_radix(digits, 16).ok().filter(|_| lower)
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl From<TraceId> for u128 {
    fn from(id: TraceId) -> Self {
        id.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_context_round_trips_as_text_and_as_bytes() {
        let context: Context = EXAMPLE.parse().unwrap();
        assert_eq!((context.to_string().as_str(), context.is_sampled()), (EXAMPLE, true));
        assert_eq!(context.trace().to_string(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(Context::from_bytes(&context.to_bytes()), Some(context));
        let child = context.child();
        assert!(child.trace() == context.trace() && child.span() != context.span() && child.is_sampled());
        let later = EXAMPLE.replacen("00", "01", 1) + "-more";
        assert_eq!(later.parse(), Ok(context));
    }

    #[test]
    fn nonsense_is_refused() {
        for bad in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-x",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        ] {
            assert_eq!(bad.parse::<Context>(), Err(ParseContextError), "{bad}");
        }
        assert_eq!(Context::from_bytes(&TraceBytes::default()), None);
    }

    #[tokio::test]
    async fn a_task_has_its_scoped_context() {
        assert_eq!(Context::current(), None);
        let context = Context::root().with_sampling();
        let seen = context.scope(async { context.child().sync_scope(Context::current).map(Context::trace) }).await;
        assert_eq!(seen, Some(context.trace()));
    }
}
