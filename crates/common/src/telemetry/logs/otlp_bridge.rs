//! Forwards log events to the exporter's queue, tagged with the ids of the current span.

use std::{fmt, sync::Arc};

use opentelemetry::{
    InstrumentationScope,
    logs::LogRecord as _,
    trace::{SpanId, TraceFlags},
};
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::{
    error::OTelSdkResult,
    logs::{LogProcessor, SdkLogRecord, SdkLoggerProvider},
};
use tracing::{Metadata, Subscriber};
use tracing_subscriber::{Layer, filter::filter_fn, registry::LookupSpan};

use crate::telemetry::{
    export::{Queue, Record},
    trace::Context,
};

/// The crates that the exporter itself uses. Exporting their log events would cause more of them, in a feedback loop.
const EXPORTER_CRATES: [&str; 7] = ["h2", "hyper", "hyper_util", "opentelemetry", "rustls", "tonic", "tower"];

/// Returns a `tracing` layer that puts log events into `queue`.
pub(in crate::telemetry) fn layer<S>(queue: Arc<Queue<Record>>) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let provider = SdkLoggerProvider::builder().with_log_processor(Enqueue(queue)).build();
    OpenTelemetryTracingBridge::new(&provider).with_filter(filter_fn(should_export)).boxed()
}

fn should_export(metadata: &Metadata<'_>) -> bool {
    let krate = metadata.target().split("::").next().unwrap_or_default();
    !EXPORTER_CRATES.contains(&krate) && !krate.starts_with("opentelemetry")
}

struct Enqueue(Arc<Queue<Record>>);

impl fmt::Debug for Enqueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Enqueue")
    }
}

impl LogProcessor for Enqueue {
    fn emit(&self, record: &mut SdkLogRecord, scope: &InstrumentationScope) {
        if let Some(context) = Context::current() {
            let flags = if context.is_sampled() { TraceFlags::SAMPLED } else { TraceFlags::default() };
            let trace = u128::from(context.trace()).into();
            record.set_trace_context(trace, SpanId::from(context.span()), Some(flags));
        }
        self.0.put((record.clone(), scope.clone()));
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    /// Nothing to do: the exporter thread flushes the queue.
    fn shutdown_with_timeout(&self, _timeout: std::time::Duration) -> OTelSdkResult {
        Ok(())
    }
}
