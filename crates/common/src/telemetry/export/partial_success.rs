//! Detects OTLP partial successes, in which a collector accepts a message but rejects some of its items.
//!
//! The reply says how many items were rejected, but the SDK's exporters return success and only log that number with
//! `tracing`. This module therefore captures their log events during an export.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    field::{Field, Visit},
    instrument::WithSubscriber as _,
    level_filters::LevelFilter,
    span,
};

/// The `tracing` target of the events that the OpenTelemetry SDK's exporters log.
const EXPORTERS: &str = "opentelemetry-otlp";

/// How many spans, log records or data points of a message the OTLP collector rejected, and why.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rejected {
    pub(super) items: u64,
    pub(super) why: String,
}

impl Rejected {
    /// Records how many telemetry items an OpenTelemetry collector rejected, and why.
    pub(super) fn new(items: i64, why: String) -> Self {
        Self { items: items.try_into().unwrap_or(0), why }
    }
}

impl Visit for Rejected {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name().starts_with("rejected_") {
            self.items += u64::try_from(value).unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "error_message" {
            value.clone_into(&mut self.why);
        }
    }

    fn record_debug(&mut self, _field: &Field, _value: &dyn fmt::Debug) {}
}

/// Captures the collector's rejections that one OTLP exporter logs.
pub(super) struct Listener {
    captured: Arc<Mutex<Rejected>>,
    dispatch: Dispatch,
}

impl Listener {
    pub(super) fn new() -> Self {
        let captured = Arc::default();
        let dispatch = Dispatch::new(RejectionSubscriber(Arc::clone(&captured)));
        Self { captured, dispatch }
    }

    /// Runs a telemetry export and returns the collector's rejections that it logged.
    pub(super) async fn capture(&self, sending: impl Future<Output = OTelSdkResult>) -> Result<Rejected, OTelSdkError> {
        sending.with_subscriber(self.dispatch.clone()).await?;
        Ok(std::mem::take(&mut *self.captured.lock().unwrap_or_else(PoisonError::into_inner)))
    }
}

/// A subscriber that enables only the exporters' warnings, so that it adds no cost to the process's other log events.
struct RejectionSubscriber(Arc<Mutex<Rejected>>);

impl Subscriber for RejectionSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == EXPORTERS && metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn new_span(&self, _span: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _span: &span::Id, _values: &span::Record<'_>) {}

    fn record_follows_from(&self, _span: &span::Id, _follows: &span::Id) {}

    fn enter(&self, _span: &span::Id) {}

    fn exit(&self, _span: &span::Id) {}
}
