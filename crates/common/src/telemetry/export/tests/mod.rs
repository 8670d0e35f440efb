//! Tests that traces, metrics and logs reach an OTLP collector, and that a faulty collector does no harm.

mod protocols;
mod scripted_collector;

use std::{sync::Mutex, time::Instant};

use opentelemetry_proto::tonic::{
    collector::{
        logs::v1::{
            ExportLogsPartialSuccess, ExportLogsServiceRequest, ExportLogsServiceResponse,
            logs_service_server::{LogsService, LogsServiceServer},
        },
        metrics::v1::{
            ExportMetricsPartialSuccess, ExportMetricsServiceResponse,
            metrics_service_server::{MetricsService, MetricsServiceServer},
        },
        trace::v1::{
            ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
            trace_service_server::{TraceService, TraceServiceServer},
        },
    },
    resource::v1::Resource as SentResource,
};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, codec::CompressionEncoding::Gzip};
use tracing_subscriber::layer::SubscriberExt as _;

use super::{client::Client, payload::Rejected, *};
use crate::telemetry::{
    logs::otlp_bridge,
    trace::{Context, FinishedSpan, Kind},
};

crate::instruments! {
    /// Metrics used only by these tests.
    table TABLE of "test";

    /// Duration of a test operation.
    TOOK: Durations = "pflex.test.export.duration", "s", ["pflex.operation"];
}

fn settings(variables: &[(&str, &str)]) -> Settings {
    let settings = Settings::read(&|name| {
        variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
    });
    assert_eq!(settings.warnings, [""; 0]);
    settings
}

fn span(name: &'static str) -> SpanData {
    let parent = Context::root().with_sampling();
    let attributes = vec![("pflex.volume.name", "demo".to_owned())];
    let began = Instant::now();
    let took = Duration::from_millis(3);
    let failure = Some("no space left".to_owned());
    let context = parent.child();
    let parent = Some(parent);
    FinishedSpan { context, parent, name: name.into(), kind: Kind::Server, began, took, failure, attributes }.into()
}

/// A mock OpenTelemetry collector that stores every request.
#[derive(Clone, Default)]
struct RecordingCollector(Arc<Received>);

#[derive(Default)]
struct Received {
    traces: Mutex<Vec<ExportTraceServiceRequest>>,
    logs: Mutex<Vec<ExportLogsServiceRequest>>,
    metrics: Mutex<Vec<ExportMetricsServiceRequest>>,
}

/// Stores an export request in the mock collector if it has the configured authorization header.
fn store_request<T, R: Default>(stored: &Mutex<Vec<T>>, request: Request<T>) -> Result<Response<R>, Status> {
    let header = request.metadata().get("authorization").and_then(|value| value.to_str().ok());
    if header != Some("Bearer x") {
        return Err(Status::unauthenticated("no header"));
    }
    stored.lock().unwrap().push(request.into_inner());
    Ok(Response::new(R::default()))
}

#[tonic::async_trait]
impl TraceService for RecordingCollector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        store_request(&self.0.traces, request)
    }
}

#[tonic::async_trait]
impl LogsService for RecordingCollector {
    async fn export(
        &self,
        request: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        store_request(&self.0.logs, request)
    }
}

#[tonic::async_trait]
impl MetricsService for RecordingCollector {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        store_request(&self.0.metrics, request)
    }
}

fn is_of_this_process(resource: Option<&SentResource>) -> bool {
    resource.is_some_and(|resource| resource.attributes.iter().any(|attribute| attribute.key == "pflex.test.name"))
}

#[tokio::test(flavor = "multi_thread")]
async fn all_three_signals_arrive_with_resource_attributes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let collector = RecordingCollector::default();
    let server = tonic::transport::Server::builder()
        .add_service(TraceServiceServer::new(collector.clone()).accept_compressed(Gzip))
        .add_service(LogsServiceServer::new(collector.clone()).accept_compressed(Gzip))
        .add_service(MetricsServiceServer::new(collector.clone()).accept_compressed(Gzip));
    drop(tokio::spawn(
        server.serve_with_incoming(crate::net::incoming(listener, &crate::net::TlsContext::plaintext())),
    ));
    let settings = settings(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20x"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "3600000"),
    ]);
    otel_resource::set_attribute("pflex.test.name", "all three");
    let exports = Exports::new(&settings);
    let (_, spans) = exports.spans.clone().unwrap();
    let (_, records) = exports.records.clone().unwrap();
    let exporter = exports.start().unwrap();

    let took = TOOK.series([&"write"]);
    took.record(Duration::from_millis(1));
    spans.put(span("create"));
    let context = Context::root().with_sampling();
    let subscriber = tracing_subscriber::registry().with(otlp_bridge::layer(records));
    tracing::subscriber::with_default(subscriber, || {
        context.sync_scope(|| tracing::warn!(volume = "demo", "it is full"));
        tracing::error!(target: "h2::client", "the exporter's own log lines are not exported");
    });
    // Shutdown flushes everything, regardless of the export intervals.
    tokio::task::spawn_blocking(move || exporter.shut_down(Duration::from_secs(30))).await.unwrap();

    let traces = collector.0.traces.lock().unwrap();
    let sent = &traces[0].resource_spans[0];
    assert!(is_of_this_process(sent.resource.as_ref()));
    assert_eq!(sent.scope_spans[0].spans[0].name, "create");
    let logs = collector.0.logs.lock().unwrap();
    let sent = &logs[0].resource_logs[0];
    assert!(is_of_this_process(sent.resource.as_ref()));
    let lines = sent.scope_logs.iter().flat_map(|scope| &scope.log_records).collect::<Vec<_>>();
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!(lines[0].trace_id, u128::from(context.trace()).to_be_bytes());
    let metrics = collector.0.metrics.lock().unwrap();
    let sent = &metrics[0].resource_metrics[0];
    assert!(is_of_this_process(sent.resource.as_ref()));
    let named = |name: &str| sent.scope_metrics[0].metrics.iter().any(|metric| metric.name == name);
    assert!(TABLE.instruments.iter().all(|instrument| named(instrument.name)));
}

/// A mock OpenTelemetry collector that accepts every message but rejects one item in it.
#[derive(Clone)]
struct RejectingCollector;

/// Lost log records are counted for the whole process, so tests that lose some take turns.
static LOSING_LOGS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

const TOO_OLD: &str = "too old";

#[tonic::async_trait]
impl TraceService for RejectingCollector {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let partial = ExportTracePartialSuccess { rejected_spans: 1, error_message: TOO_OLD.to_owned() };
        Ok(Response::new(ExportTraceServiceResponse { partial_success: Some(partial) }))
    }
}

#[tonic::async_trait]
impl LogsService for RejectingCollector {
    async fn export(
        &self,
        _: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        let partial = ExportLogsPartialSuccess { rejected_log_records: 1, error_message: TOO_OLD.to_owned() };
        Ok(Response::new(ExportLogsServiceResponse { partial_success: Some(partial) }))
    }
}

#[tonic::async_trait]
impl MetricsService for RejectingCollector {
    async fn export(
        &self,
        _: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        let partial = ExportMetricsPartialSuccess { rejected_data_points: 1, error_message: TOO_OLD.to_owned() };
        Ok(Response::new(ExportMetricsServiceResponse { partial_success: Some(partial) }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_items_are_counted_as_lost() {
    let _alone = LOSING_LOGS.lock().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder()
        .add_service(TraceServiceServer::new(RejectingCollector).accept_compressed(Gzip).send_compressed(Gzip))
        .add_service(LogsServiceServer::new(RejectingCollector))
        .add_service(MetricsServiceServer::new(RejectingCollector));
    drop(tokio::spawn(
        server.serve_with_incoming(crate::net::incoming(listener, &crate::net::TlsContext::plaintext())),
    ));
    let exports = Exports::new(&settings(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint),
        ("OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "gzip"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "50"),
    ]));

    // The counter of lost trace spans is process-wide, and other tests add to it too.
    let (collector, _) = exports.spans.clone().unwrap();
    let rejected = Client::new(collector).unwrap().export(&ExportTraceServiceRequest::default()).await.unwrap();
    assert_eq!(rejected, Rejected { items: 1, why: TOO_OLD.to_owned() });

    let (_, records) = exports.records.clone().unwrap();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(otlp_bridge::layer(records)), || {
        tracing::warn!("one");
        tracing::warn!("other");
    });
    let lost = |signal: Signal| {
        let lost = REGISTRY.snapshot();
        lost.value("pflex.telemetry.lost", &[signal.as_str(), "collector did not take it"])
            .map_or(0.0, metrics::Data::total)
    };
    let logs_before = lost(Signal::Logs);
    let metrics_before = lost(Signal::Metrics);
    // Start the exporter only now, so that both log lines are in one OTLP message.
    let exporter = exports.start().unwrap();
    let both = async {
        while lost(Signal::Logs) <= logs_before || lost(Signal::Metrics) <= metrics_before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), both).await.expect("rejected items are counted");
    assert!(lost(Signal::Logs) < logs_before + 2.0, "the other line was accepted");
    drop(exporter);
}

/// A mock OpenTelemetry collector that answers after a delay, and optionally with an error.
#[derive(Clone, Copy)]
struct FaultyCollector {
    after: Duration,
    refuses: bool,
}

impl FaultyCollector {
    async fn answer<R: Default>(self) -> Result<Response<R>, Status> {
        tokio::time::sleep(self.after).await;
        if self.refuses { Err(Status::permission_denied("not you")) } else { Ok(Response::new(R::default())) }
    }
}

#[tonic::async_trait]
impl TraceService for FaultyCollector {
    async fn export(
        &self,
        _: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.answer().await
    }
}

#[tonic::async_trait]
impl LogsService for FaultyCollector {
    async fn export(
        &self,
        _: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        self.answer().await
    }
}

#[tonic::async_trait]
impl MetricsService for FaultyCollector {
    async fn export(
        &self,
        _: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        self.answer().await
    }
}

/// Floods all three signals. The thread that records them must finish although an export may take an hour, the queues
/// must keep their bounds, and the end of the process must not wait for the collector.
async fn assert_recording_never_blocks(listener: Option<TcpListener>, odd: Option<FaultyCollector>) {
    const RECORDED: u32 = 100_000;
    let _alone = LOSING_LOGS.lock().await;
    let address = match &listener {
        Some(listener) => listener.local_addr().unwrap(),
        None => TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap(),
    };
    let held = match (listener, odd) {
        (Some(listener), Some(odd)) => {
            let server = tonic::transport::Server::builder()
                .add_service(TraceServiceServer::new(odd))
                .add_service(LogsServiceServer::new(odd))
                .add_service(MetricsServiceServer::new(odd));
            drop(tokio::spawn(
                server.serve_with_incoming(crate::net::incoming(listener, &crate::net::TlsContext::plaintext())),
            ));
            None
        }
        (listener, _) => listener,
    };
    let exports = Exports::new(&settings(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("http://{address}")),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "1000"),
        ("OTEL_BLRP_MAX_QUEUE_SIZE", "1000"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "50"),
    ]));
    let (_, spans) = exports.spans.clone().unwrap();
    let (_, records) = exports.records.clone().unwrap();
    let exporter = exports.start().unwrap();
    let queue = Arc::downgrade(&records);
    let recording = tokio::task::spawn_blocking(move || {
        let one = span("flood");
        let took = TOOK.series([&address]);
        (0..RECORDED).for_each(|_| spans.put(one.clone()));
        assert!(spans.waiting() <= 1_000, "{} spans wait", spans.waiting());
        assert!(spans.dropped() > 0, "a flood does not fit");
        let subscriber = tracing_subscriber::registry().with(otlp_bridge::layer(Arc::clone(&records)));
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..RECORDED {
                tracing::warn!("flood");
                took.record(Duration::from_millis(1));
                assert!(records.waiting() <= 1_000, "{} records wait", records.waiting());
            }
        });
        // A Prometheus scrape still gets the metrics while the exporter is blocked on the collector.
        let scraped = REGISTRY.snapshot();
        let counted = scraped.value("pflex.test.export.duration", &[&address.to_string()]).map(metrics::Data::total);
        assert_eq!(counted, Some(f64::from(RECORDED)));
    });
    recording.await.unwrap();
    tokio::task::spawn_blocking(move || exporter.shut_down(Duration::from_millis(10))).await.unwrap();
    // The exporter goes on losing the queued records, which must end before the next test's turn.
    while odd.is_some_and(|odd| odd.refuses) && queue.strong_count() > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    drop(held);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_collector_never_blocks_recording() {
    assert_recording_never_blocks(None, None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_collector_never_blocks_recording() {
    // Simulate a hung collector: the kernel accepts the connections, but nothing reads from them.
    assert_recording_never_blocks(Some(TcpListener::bind("127.0.0.1:0").await.unwrap()), None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_collector_never_blocks_recording() {
    let slow = FaultyCollector { after: Duration::from_millis(200), refuses: false };
    assert_recording_never_blocks(Some(TcpListener::bind("127.0.0.1:0").await.unwrap()), Some(slow)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusing_collector_never_blocks_recording() {
    let refuses = FaultyCollector { after: Duration::ZERO, refuses: true };
    assert_recording_never_blocks(Some(TcpListener::bind("127.0.0.1:0").await.unwrap()), Some(refuses)).await;
}
