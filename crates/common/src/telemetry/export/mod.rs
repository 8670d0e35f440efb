//! Sends spans, log records and metrics to OTLP collectors, from a dedicated thread.
//!
//! No other thread waits for the exporter: it drains bounded queues and reads the metrics itself. A message is retried
//! until its timeout, and dropped if the collector does not accept it. Losses are counted, and the start and end of an
//! outage are logged. At process exit the exporter gets a short time to flush.
//!
//! `opentelemetry-otlp` 0.33 cannot replace this module. It takes only metrics that the SDK has aggregated, returns a
//! partial success as a full one, reports failures only as text, and does not carry a requested wait over to the next
//! message. The SDK's batch processors count dropped items only in the SDK's own metrics.

mod client;
mod delivery_counters;
mod endpoint_check;
mod failure;
mod grpc;
mod http;
mod payload;
mod queue;
#[cfg(test)]
mod tests;
mod tls_files;

use std::{
    io,
    sync::{Arc, mpsc},
    time::Duration,
};

use opentelemetry::InstrumentationScope;
use opentelemetry_proto::{
    tonic::collector::{
        logs::v1::ExportLogsServiceRequest, metrics::v1::ExportMetricsServiceRequest,
        trace::v1::ExportTraceServiceRequest,
    },
    transform::{
        common::tonic::ResourceAttributesWithSchema, logs::tonic::group_logs_by_resource_and_scope,
        trace::tonic::group_spans_by_resource_and_scope,
    },
};
use opentelemetry_sdk::{
    Resource,
    logs::{LogBatch, SdkLogRecord},
    trace::SpanData,
};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use self::delivery_counters::Delivery;
pub(super) use self::queue::Queue;
pub use self::{delivery_counters::export_failure, endpoint_check::check_endpoint};
use super::{
    env_settings::{self, Collector, Settings, Signal},
    metrics::{self, REGISTRY, Table},
    otel_resource,
};

/// A log record from the `tracing` bridge, with its instrumentation scope.
pub(super) type Record = (SdkLogRecord, InstrumentationScope);

/// The metrics that the telemetry exporter keeps about its own deliveries.
pub(super) static TABLE: Table = delivery_counters::TABLE;

/// The telemetry signals (traces, metrics, logs) to export, each with its OTLP collector.
pub(super) struct Exports {
    pub(super) spans: Option<(Collector, Arc<Queue<SpanData>>)>,
    pub(super) records: Option<(Collector, Arc<Queue<Record>>)>,
    metrics: Option<(Collector, Duration)>,
}

impl Exports {
    /// Creates a queue for each of traces and logs that has a collector.
    pub(super) fn new(settings: &Settings) -> Self {
        let Settings { traces, metrics, logs, spans, records, metrics_interval, .. } = settings;
        let dropped = |signal: Signal| delivery_counters::LOST.series([&signal.as_str(), &"queue is full"]);
        Self {
            spans: traces.clone().map(|to| (to, Arc::new(Queue::new(*spans, dropped(Signal::Traces))))),
            records: logs.clone().map(|to| (to, Arc::new(Queue::new(*records, dropped(Signal::Logs))))),
            metrics: metrics.clone().map(|to| (to, *metrics_interval)),
        }
    }

    /// Starts the thread that exports telemetry to the OpenTelemetry collectors.
    pub(super) fn start(self) -> io::Result<Exporter> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let ended = mpsc::sync_channel(1);
        let work = move || {
            runtime.block_on(async {
                tokio::join!(send_spans(self.spans, &stopped), send_records(self.records, &stopped), async {
                    send_metrics(self.metrics, &stopped).await;
                })
            });
            // Report that the exporter has ended; the shutdown may have stopped waiting for that.
            let _ = ended.0.try_send(());
        };
        std::thread::Builder::new().name("telemetry".to_owned()).spawn(work)?;
        Ok(Exporter { stop, ended: ended.1 })
    }
}

/// A handle to the thread that exports telemetry to the OpenTelemetry collectors.
#[derive(Debug)]
pub(super) struct Exporter {
    stop: CancellationToken,
    ended: mpsc::Receiver<()>,
}

impl Exporter {
    /// Flushes and stops the exporter, waiting at most `max`. A hung thread ends with the process.
    pub(super) fn shut_down(self, max: Duration) {
        self.stop.cancel();
        let _ = self.ended.recv_timeout(max);
    }
}

async fn send_spans(exports: Option<(Collector, Arc<Queue<SpanData>>)>, stop: &CancellationToken) {
    let Some((collector, queue)) = exports else { return };
    let Some(mut delivery) = Delivery::new(collector) else { return };
    while let Some(batch) = delivery.recheck_during(queue.batch(stop)).await {
        let count = batch.len();
        let resource_spans = group_spans_by_resource_and_scope(batch, &process_resource());
        delivery.send(count, &ExportTraceServiceRequest { resource_spans }).await;
    }
}

async fn send_records(exports: Option<(Collector, Arc<Queue<Record>>)>, stop: &CancellationToken) {
    let Some((collector, queue)) = exports else { return };
    let Some(mut delivery) = Delivery::new(collector) else { return };
    while let Some(batch) = delivery.recheck_during(queue.batch(stop)).await {
        let batch = batch.iter().map(|(record, scope)| (record, scope)).collect::<Vec<_>>();
        let resource_logs = group_logs_by_resource_and_scope(&LogBatch::new(&batch), &process_resource());
        delivery.send(batch.len(), &ExportLogsServiceRequest { resource_logs }).await;
    }
}

async fn send_metrics(exports: Option<(Collector, Duration)>, stop: &CancellationToken) {
    let Some((collector, every)) = exports else { return };
    let Some(mut delivery) = Delivery::new(collector) else { return };
    // A fixed rate, so that a slow export does not widen the gaps between samples, on which query windows depend.
    let mut ticks = tokio::time::interval_at(Instant::now() + every, every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut ending = false;
    while !ending {
        ending = tokio::select! {
            _ = ticks.tick() => false,
            // At shutdown, export metrics once more, to include what was measured since the last export.
            () = stop.cancelled() => true,
        };
        let snapshot = REGISTRY.snapshot().bounded(env_settings::every_volume());
        for (count, message) in metrics::otlp::messages(&snapshot, &otel_resource::attributes()) {
            if !delivery.send(count, &ExportMetricsServiceRequest { resource_metrics: vec![message] }).await {
                // Metrics are cumulative, so the next export covers what is skipped here.
                break;
            }
        }
    }
}

fn process_resource() -> ResourceAttributesWithSchema {
    let attributes =
        otel_resource::attributes().into_iter().map(|(name, value)| opentelemetry::KeyValue::new(name, value));
    (&Resource::builder_empty().with_attributes(attributes).build()).into()
}
