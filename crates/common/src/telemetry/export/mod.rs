//! Sends spans, log records and metrics to OTLP collectors, from a dedicated thread.
//!
//! No other thread waits for the exporter: it drains bounded queues and reads the metrics itself. Each message has a
//! timeout and is dropped if the collector does not accept it. Losses are counted, and the start and end of an outage
//! are logged. At process exit the exporter gets a short time to flush.

mod collector_connection;
mod delivery_counters;
mod partial_success;
mod queue;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{Arc, mpsc},
    time::Duration,
};

use opentelemetry::InstrumentationScope;
use opentelemetry_otlp::{Compression, LogExporter, SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsServiceRequest, metrics_service_client::MetricsServiceClient,
};
use opentelemetry_sdk::{
    Resource,
    logs::{LogBatch, LogExporter as _, SdkLogRecord},
    trace::{SpanData, SpanExporter as _},
};
use tokio_util::sync::CancellationToken;
use tonic::{codec::CompressionEncoding, metadata::KeyAndValueRef};

pub(super) use self::queue::Queue;
use self::{
    collector_connection::headers,
    delivery_counters::Delivery,
    partial_success::{Listener, Rejected},
};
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
        let dropped = |signal: Signal| delivery_counters::LOST.series([&signal.name(), &"queue is full"]);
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
        let (stopped, ended) = (stop.clone(), mpsc::sync_channel(1));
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
    let mut delivery = Delivery::new(Signal::Traces, &collector);
    let Some(channel) = delivery.ok_or_log(collector_connection::connect_lazily(&collector)) else { return };
    let builder = SpanExporter::builder().with_tonic().with_channel(channel).with_metadata(headers(&collector));
    let builder = if collector.gzip { builder.with_compression(Compression::Gzip) } else { builder };
    let Some(mut exporter) = delivery.ok_or_log(builder.with_timeout(collector.timeout).build()) else { return };
    let listener = Listener::new();
    while let Some(batch) = queue.batch(stop).await {
        exporter.set_resource(&process_resource());
        let count = batch.len();
        delivery.track(count, listener.capture(exporter.export(batch))).await;
    }
}

async fn send_records(exports: Option<(Collector, Arc<Queue<Record>>)>, stop: &CancellationToken) {
    let Some((collector, queue)) = exports else { return };
    let mut delivery = Delivery::new(Signal::Logs, &collector);
    let Some(channel) = delivery.ok_or_log(collector_connection::connect_lazily(&collector)) else { return };
    let builder = LogExporter::builder().with_tonic().with_channel(channel).with_metadata(headers(&collector));
    let builder = if collector.gzip { builder.with_compression(Compression::Gzip) } else { builder };
    let Some(mut exporter) = delivery.ok_or_log(builder.with_timeout(collector.timeout).build()) else { return };
    let listener = Listener::new();
    while let Some(batch) = queue.batch(stop).await {
        exporter.set_resource(&process_resource());
        let batch = batch.iter().map(|(record, scope)| (record, scope)).collect::<Vec<_>>();
        delivery.track(batch.len(), listener.capture(exporter.export(LogBatch::new(&batch)))).await;
    }
}

/// Exports metrics with a plain gRPC client, because the SDK's exporter accepts only data from the SDK's instruments.
async fn send_metrics(exports: Option<(Collector, Duration)>, stop: &CancellationToken) {
    let Some((collector, every)) = exports else { return };
    let mut delivery = Delivery::new(Signal::Metrics, &collector);
    let Some(channel) = delivery.ok_or_log(collector_connection::connect_lazily(&collector)) else { return };
    let headers = headers(&collector);
    let mut client = MetricsServiceClient::with_interceptor(channel, move |mut request: tonic::Request<()>| {
        // Add to gRPC's own headers instead of replacing them: they say how the message is compressed.
        for header in headers.iter() {
            if let KeyAndValueRef::Ascii(name, value) = header {
                request.metadata_mut().insert(name, value.clone());
            }
        }
        Ok(request)
    });
    if collector.gzip {
        client = client.send_compressed(CompressionEncoding::Gzip);
    }
    let mut ending = false;
    while !ending {
        ending = tokio::select! {
            () = tokio::time::sleep(every) => false,
            // At shutdown, export metrics once more, to include what was measured since the last export.
            () = stop.cancelled() => true,
        };
        let snapshot = REGISTRY.snapshot().bounded(env_settings::every_volume());
        for (count, message) in metrics::otlp::messages(&snapshot, &otel_resource::attributes()) {
            let request = ExportMetricsServiceRequest { resource_metrics: vec![message] };
            let sending = async {
                let partial = client.export(request).await?.into_inner().partial_success.unwrap_or_default();
                Ok::<_, tonic::Status>(Rejected::new(partial.rejected_data_points, partial.error_message))
            };
            if !delivery.track(count, sending).await {
                // Metrics are cumulative, so the next export covers what is skipped here.
                break;
            }
        }
    }
}

fn process_resource() -> Resource {
    let attributes =
        otel_resource::attributes().into_iter().map(|(name, value)| opentelemetry::KeyValue::new(name, value));
    Resource::builder_empty().with_attributes(attributes).build()
}
