//! The life cycle of a span, from its start to the exporter's queue.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use opentelemetry::{
    InstrumentationScope, KeyValue,
    trace::{SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState},
};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks};

use super::{Context, Sampler};
use crate::telemetry::export::Queue;

/// The destination of exported spans; unset if there is no collector for traces.
static SINK: OnceLock<Sink> = OnceLock::new();

/// The exporter's span queue, and the rules for which spans go into it.
pub(in crate::telemetry) struct Sink {
    pub(in crate::telemetry) spans: Arc<Queue<SpanData>>,
    pub(in crate::telemetry) sampler: Sampler,
    /// Trace spans that took at least this long are exported even if they were not sampled.
    pub(in crate::telemetry) slow: Duration,
}

/// Enables the export of trace spans. A second call has no effect.
pub(in crate::telemetry) fn install(sink: Sink) {
    drop(SINK.set(sink));
}

/// Returns whether a trace is sampled, given its parent's decision if there is one.
pub(super) fn samples(trace: u128, parent: Option<bool>) -> bool {
    // A process without a collector still propagates the parent span's sampling decision.
    SINK.get().map_or(parent == Some(true), |sink| sink.sampler.samples(trace, parent))
}

/// Returns whether this process exports trace spans.
pub fn is_enabled() -> bool {
    SINK.get().is_some()
}

/// Returns whether a span would be exported: its trace is sampled, or it was slow, or it failed. Check this before
/// allocating anything for the span.
pub fn should_export(context: Context, took: Duration, failed: bool) -> bool {
    SINK.get().is_some_and(|sink| context.is_sampled() || failed || took >= sink.slow)
}

/// Whether a trace span covers the server side of a call, the client side, or local work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The trace span covers serving an incoming request.
    Server,
    /// The trace span covers waiting for the response to an outgoing request.
    Client,
    /// The trace span covers work within this process.
    Internal,
}

/// A trace span that has ended, with its start time and duration.
#[derive(Clone, Debug)]
pub struct FinishedSpan {
    /// The finished span's own trace and span ids.
    pub context: Context,
    /// The parent span; `None` for the root of a trace.
    pub parent: Option<Context>,
    /// The span's operation, from a small set of names. What it operates on belongs in an attribute.
    pub name: Cow<'static, str>,
    /// Whether the trace span covers the server side of a call, the client side, or local work.
    pub kind: Kind,
    /// When the traced operation started.
    pub began: Instant,
    /// How long the traced operation took.
    pub took: Duration,
    /// The error message, if the traced operation failed.
    pub failure: Option<String>,
    /// Further attributes of the trace span, as (name, value) pairs.
    pub attributes: Vec<(&'static str, String)>,
}

/// Queues a span for export if `should_export` says so. Never blocks: if the exporter is behind, the span is dropped
/// and counted.
pub fn export_span(span: FinishedSpan) {
    let Some(sink) = SINK.get() else { return };
    if should_export(span.context, span.took, span.failure.is_some()) {
        sink.spans.put(span.into());
    }
}

/// A trace span that has started and not yet ended.
#[derive(Clone, Copy, Debug)]
pub struct ActiveSpan {
    context: Context,
    parent: Option<Context>,
    kind: Kind,
    at: Instant,
}

impl ActiveSpan {
    /// Starts the trace span of an incoming request that carried the trace context `parent`, if any.
    pub fn server(parent: Option<Context>) -> Self {
        Self::server_since(parent, Instant::now())
    }

    /// Starts the trace span of an incoming request, backdated to its arrival at `at`.
    pub fn server_since(parent: Option<Context>, at: Instant) -> Self {
        Self { context: Context::for_request(parent), parent, kind: Kind::Server, at }
    }

    /// Starts a child span of `parent`, for an outgoing call or for local work.
    pub fn child_of(parent: Context, kind: Kind) -> Self {
        Self { context: parent.child(), parent: Some(parent), kind, at: Instant::now() }
    }

    /// Starts a child span of `parent`, or the root of a new trace if there is none.
    pub fn child_or_root(parent: Option<Context>, kind: Kind) -> Self {
        parent.map_or_else(|| Self { kind, ..Self::root(Context::root()) }, |parent| Self::child_of(parent, kind))
    }

    /// Starts the root span of a trace.
    pub fn root(context: Context) -> Self {
        Self { context, parent: None, kind: Kind::Internal, at: Instant::now() }
    }

    /// Returns the span's trace context, to pass on to child spans and outgoing requests.
    pub const fn context(&self) -> Context {
        self.context
    }

    /// Returns the time since the trace span started.
    pub fn elapsed(&self) -> Duration {
        self.at.elapsed()
    }

    /// Ends the span, with the error message if it failed. `describe` supplies the name and attributes, and is called
    /// only for export.
    pub fn end<N: Into<Cow<'static, str>>>(
        self,
        failure: Option<String>,
        describe: impl FnOnce() -> (N, Vec<(&'static str, String)>),
    ) {
        let took = self.elapsed();
        self.end_after(took, failure, describe);
    }

    /// Ends the trace span like `end`, with a duration that the caller has measured.
    pub fn end_after<N: Into<Cow<'static, str>>>(
        self,
        took: Duration,
        failure: Option<String>,
        describe: impl FnOnce() -> (N, Vec<(&'static str, String)>),
    ) {
        let Self { context, parent, kind, at } = self;
        if !should_export(context, took, failure.is_some()) {
            return;
        }
        let (name, attributes) = describe();
        export_span(FinishedSpan { context, parent, name: name.into(), kind, began: at, took, failure, attributes });
    }
}

impl From<FinishedSpan> for SpanData {
    fn from(span: FinishedSpan) -> Self {
        let FinishedSpan { context, parent, name, kind, began, took, failure, attributes } = span;
        let now = SystemTime::now();
        let start_time = now.checked_sub(began.elapsed()).unwrap_or(now);
        let trace = u128::from(context.trace()).into();
        Self {
            span_context: SpanContext::new(
                trace,
                SpanId::from(context.span()),
                TraceFlags::SAMPLED,
                false,
                TraceState::NONE,
            ),
            parent_span_id: parent.map_or(SpanId::INVALID, |parent| SpanId::from(parent.span())),
            parent_span_is_remote: kind == Kind::Server && parent.is_some(),
            span_kind: match kind {
                Kind::Server => SpanKind::Server,
                Kind::Client => SpanKind::Client,
                Kind::Internal => SpanKind::Internal,
            },
            name,
            start_time,
            end_time: start_time + took,
            attributes: attributes.into_iter().map(|(name, value)| KeyValue::new(name, value)).collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: failure.map_or(Status::Unset, Status::error),
            instrumentation_scope: InstrumentationScope::builder("pflex")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        }
    }
}
