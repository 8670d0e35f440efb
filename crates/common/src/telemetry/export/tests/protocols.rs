//! Tests of `http/protobuf`, of the choice of protocol, and of retries on both protocols.

use std::time::SystemTime;

use prost::Message as _;
use rustls::{RootCertStore, ServerConfig, pki_types::PrivatePkcs8KeyDer, server::WebPkiClientVerifier};
use tonic::Code;
use tonic_types::{ErrorDetails, StatusExt as _};

use super::{
    scripted_collector::{Reply, ScriptedCollector, Speaks, grpc_reply, reply},
    *,
};
use crate::telemetry::export::{delivery_counters::for_log, failure::Failure};

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const PROTOCOL: &str = "OTEL_EXPORTER_OTLP_PROTOCOL";
const TIMEOUT: &str = "OTEL_EXPORTER_OTLP_TIMEOUT";
const PROTOBUF: (&str, &str) = ("content-type", "application/x-protobuf");
const GRPC_PATH: &str = "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export";

/// Returns a client for metrics whose timeout is long enough for a busy machine, unless `more` sets another.
fn client(url: &str, protocol: &str, more: &[(&str, &str)]) -> Client {
    let variables = [more, &[(ENDPOINT, url), (PROTOCOL, protocol), (TIMEOUT, "60000")]].concat();
    Client::new(settings(&variables).metrics.unwrap()).unwrap()
}

async fn export(client: &mut Client) -> Result<Rejected, Failure> {
    client.export(&ExportMetricsServiceRequest { resource_metrics: vec![Default::default()] }).await
}

async fn scripted(speaks: Speaks, script: Vec<Reply>) -> (ScriptedCollector, Client) {
    let collector = ScriptedCollector::start(speaks, None, script).await;
    let client = client(&collector.url, if speaks == Speaks::Grpc { "grpc" } else { "http/protobuf" }, &[]);
    (collector, client)
}

fn paths(collector: &ScriptedCollector) -> Vec<String> {
    collector.received().into_iter().map(|request| request.path).collect()
}

fn throttle(code: Code, delay: Duration) -> Reply {
    grpc_reply(Status::with_error_details(code, "slow down", ErrorDetails::with_retry_info(Some(delay))))
}

#[tokio::test]
async fn the_check_of_an_endpoint_says_what_is_wrong() {
    let check = async |url: &str| endpoint_check::check(settings(&[(ENDPOINT, url)]), Duration::from_secs(60)).await;
    let http = ScriptedCollector::start(Speaks::Http, None, Vec::new()).await;
    assert_eq!(check(&format!("{}/otlp", http.url)).await, Ok(()));
    let why = check(&http.url).await.unwrap_err();
    assert!(why.contains("the endpoint speaks http/protobuf, not grpc"), "{why}");
    let why = check(&format!("{}/otlp", http.url.trim_start_matches("http://"))).await.unwrap_err();
    assert!(why.ends_with(&format!("for a plain endpoint write {}/otlp", http.url)), "{why}");

    // A bound socket refuses connections until it listens.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}", closed.local_addr().unwrap());
    assert_eq!(check(&url).await, Err(format!("{url}: nothing listens there (connection refused)")));

    let one_signal = ScriptedCollector::start(Speaks::Grpc, None, Vec::new()).await;
    one_signal.script([Status::unimplemented(""), Status::unimplemented("")].map(grpc_reply));
    assert_eq!(check(&one_signal.url).await, Ok(()));
}

#[tokio::test]
async fn a_quiet_process_learns_that_a_failure_lasts_and_that_it_has_ended() {
    let collector = ScriptedCollector::start(Speaks::Http, None, Vec::new()).await;
    collector.script((0..10_000).map(|_| reply(404, &[], "")));
    let variables = [(ENDPOINT, collector.url.as_str()), (PROTOCOL, "http/protobuf"), (TIMEOUT, "100")];
    let mut delivery = Delivery::new(settings(&variables).logs.unwrap()).unwrap();
    let until = async |is_failing: bool| {
        while export_failure().contains(&collector.url) != is_failing {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(!delivery.send(1, &()).await);
    assert!(!export_failure().contains(&collector.url), "one lost message is not reported");
    delivery.recheck_during(until(true)).await;
    collector.script([]);
    delivery.recheck_during(until(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_three_signals_arrive_by_http_with_headers_and_gzip() {
    let collector = ScriptedCollector::start(Speaks::Http, None, vec![reply(503, &[], "")]).await;
    let exports = Exports::new(&settings(&[
        (ENDPOINT, &format!("{}/otlp", collector.url)),
        (PROTOCOL, "http/protobuf"),
        (TIMEOUT, "60000"),
        ("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20eDp5"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "3600000"),
    ]));
    exports.spans.as_ref().unwrap().1.put(span("create"));
    let records = exports.records.clone().unwrap().1;
    let subscriber = tracing_subscriber::registry().with(otlp_bridge::layer(records));
    tracing::subscriber::with_default(subscriber, || tracing::warn!("it is full"));
    let exporter = exports.start().unwrap();
    tokio::task::spawn_blocking(move || exporter.shut_down(Duration::from_secs(60))).await.unwrap();

    let received = collector.received();
    let body = |path: &str| {
        let request = received[1..].iter().find(|request| request.path == path).expect(path);
        let sent = ["authorization", "content-type", "content-encoding"].map(|name| &request.headers[name]);
        assert_eq!(sent, ["Basic eDp5", PROTOBUF.1, "gzip"]);
        payload::gunzip(&request.body)
    };
    let traces = ExportTraceServiceRequest::decode(body("/otlp/v1/traces")).unwrap();
    assert_eq!(traces.resource_spans[0].scope_spans[0].spans[0].name, "create");
    let logs = ExportLogsServiceRequest::decode(body("/otlp/v1/logs")).unwrap();
    assert!(format!("{logs:?}").contains("it is full"), "{logs:?}");
    let metrics = ExportMetricsServiceRequest::decode(body("/otlp/v1/metrics")).unwrap();
    let metrics = &metrics.resource_metrics[0].scope_metrics[0].metrics;
    assert!(metrics.iter().any(|metric| metric.name == "pflex.telemetry.sent"));
}

#[tokio::test]
async fn a_detected_protocol_is_grpc_wherever_grpc_works() {
    for (speaks, path) in [
        (Speaks::Grpc, GRPC_PATH),
        (Speaks::Both, GRPC_PATH),
        (Speaks::Http, "/otlp/v1/metrics"),
        (Speaks::HttpOnBothVersions, "/otlp/v1/metrics"),
    ] {
        let collector = ScriptedCollector::start(speaks, None, Vec::new()).await;
        let mut client = client(&format!("{}/otlp", collector.url), "", &[]);
        for _ in 0..2 {
            assert_eq!(export(&mut client).await, Ok(Rejected::default()), "{speaks:?}");
        }
        assert_eq!(paths(&collector), [path; 2], "{speaks:?}");
    }
}

#[tokio::test]
async fn a_collector_on_a_unix_socket_is_reached_by_both_protocols() {
    for (speaks, protocol, path) in [(Speaks::Grpc, "", GRPC_PATH), (Speaks::Http, "http/protobuf", "/v1/metrics")] {
        let dir = tempfile::tempdir().unwrap();
        let collector = ScriptedCollector::start_on_socket(speaks, &dir.path().join("otlp"));
        export(&mut client(&collector.url, protocol, &[])).await.unwrap();
        assert_eq!(paths(&collector), [path]);
    }
}

#[tokio::test]
async fn an_outage_of_a_grpc_collector_does_not_change_the_detected_protocol() {
    let outage = vec![reply(502, &[], ""), grpc_reply(Status::unavailable("starting"))];
    let collector = ScriptedCollector::start(Speaks::Both, None, outage).await;
    export(&mut client(&format!("{}/otlp", collector.url), "", &[])).await.unwrap();
    assert_eq!(paths(&collector), [GRPC_PATH; 3]);
}

#[tokio::test]
async fn the_wrong_protocol_is_named_with_its_remedy() {
    let use_http = "wrong protocol: the endpoint speaks http/protobuf, not grpc; \
                    set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf, or use the collector's grpc port (usually 4317)";
    let use_grpc = "wrong protocol: the endpoint speaks grpc, not http/protobuf; \
                    set OTEL_EXPORTER_OTLP_PROTOCOL=grpc, or use the collector's http/protobuf port (usually 4318)";
    for (speaks, configured, message) in [
        (Speaks::Http, "", use_http),
        (Speaks::HttpOnBothVersions, "grpc", use_http),
        (Speaks::Grpc, "http/protobuf", use_grpc),
    ] {
        let collector = ScriptedCollector::start(speaks, None, Vec::new()).await;
        let failure = export(&mut client(&collector.url, configured, &[])).await.unwrap_err();
        assert_eq!(failure.to_string(), message, "{speaks:?}");
    }
}

#[tokio::test]
async fn credentials_that_a_proxy_refuses_are_not_called_the_wrong_protocol() {
    let collector = ScriptedCollector::start(Speaks::Both, None, vec![reply(401, &[], ""), reply(401, &[], "")]).await;
    let failure = export(&mut client(&collector.url, "grpc", &[])).await.unwrap_err();
    assert!(!matches!(failure, Failure::WrongProtocol { .. }), "{failure}");
}

#[tokio::test]
async fn a_collector_that_closes_or_hangs_is_not_called_the_wrong_protocol() {
    let closing = TcpListener::bind("127.0.0.1:0").await;
    let hanging = TcpListener::bind("127.0.0.1:0").await;
    let closing = closing.unwrap();
    let hanging = hanging.unwrap();
    let urls = [&closing, &hanging].map(|listener| format!("http://{}", listener.local_addr().unwrap()));
    drop(tokio::spawn(async move { while closing.accept().await.is_ok() {} }));
    for url in urls {
        for protocol in ["grpc", "http/protobuf"] {
            let failure = export(&mut client(&url, protocol, &[(TIMEOUT, "200")])).await.unwrap_err();
            assert!(matches!(failure, Failure::Connection(_) | Failure::Timeout(_)), "{protocol}: {failure}");
        }
    }
}

#[tokio::test]
async fn an_abandoned_http_export_closes_its_connection() {
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = client(&format!("http://{}", hanging.local_addr().unwrap()), "http/protobuf", &[]);
    // More than the sockets' buffers hold.
    let message = "x".repeat(32 << 20);
    let started = async {
        let stream = hanging.accept().await.unwrap().0;
        stream.peek(&mut [0]).await.unwrap();
        stream
    };
    let mut stream = tokio::select! {
        stream = started => stream,
        result = client.export(&message) => panic!("{result:?}"),
    };
    assert!(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap() < 32 << 20);
}

#[tokio::test]
async fn only_the_specifications_failures_are_retried() {
    let http = |status| (Speaks::Http, reply(status, &[], ""), [429, 502, 503, 504].contains(&status));
    let grpc =
        |code: i32| (Speaks::Grpc, grpc_reply(Status::new(code.into(), "")), [1, 4, 10, 11, 14, 15].contains(&code));
    let cases = [307, 400, 401, 404, 413, 429, 500, 502, 503, 504].map(http).into_iter().chain((1..=16).map(grpc));
    for (speaks, failure, is_retried) in cases {
        let case = format!("{failure:?}");
        let (collector, mut client) = scripted(speaks, vec![failure]).await;
        assert_eq!(export(&mut client).await.is_ok(), is_retried, "{case}");
        let received = collector.received();
        assert_eq!(received.len(), 1 + usize::from(is_retried), "{case}");
        assert!(received.iter().all(|request| request.body == received[0].body), "{case}");
    }
}

#[tokio::test]
async fn a_retry_waits_as_long_as_the_collector_asks() {
    let second = Duration::from_secs(1);
    for (speaks, failure) in [
        (Speaks::Http, reply(429, &[("retry-after", "1")], "")),
        (Speaks::Grpc, throttle(Code::ResourceExhausted, second)),
    ] {
        let (collector, mut client) = scripted(speaks, vec![failure]).await;
        export(&mut client).await.unwrap();
        let received = collector.received();
        assert!(received[1].at - received[0].at >= second, "{speaks:?}");
    }
}

#[tokio::test]
async fn a_wait_beyond_the_timeout_drops_the_message_and_delays_the_next() {
    let tomorrow = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(86_400));
    for (speaks, failure) in [
        (Speaks::Http, reply(503, &[("retry-after", &tomorrow)], "")),
        (Speaks::Http, reply(429, &[("retry-after", &u64::MAX.to_string())], "")),
        (Speaks::Grpc, throttle(Code::Unavailable, Duration::from_secs(86_400))),
    ] {
        let (collector, mut client) = scripted(speaks, vec![failure]).await;
        assert!(export(&mut client).await.unwrap_err().retry_after() > Some(Duration::from_secs(80_000)));
        assert!(tokio::time::timeout(Duration::from_millis(200), export(&mut client)).await.is_err());
        assert_eq!(collector.received().len(), 1);
    }
}

#[tokio::test]
async fn a_partial_success_by_http_is_reported_and_not_retried() {
    let partial = ExportLogsPartialSuccess { rejected_log_records: 2, error_message: TOO_OLD.to_owned() };
    let response = ExportLogsServiceResponse { partial_success: Some(partial) }.encode_to_vec();
    let script = vec![reply(200, &[PROTOBUF, ("connection", "close")], response), reply(204, &[], "")];
    let (collector, mut client) = scripted(Speaks::Http, script).await;
    assert_eq!(export(&mut client).await, Ok(Rejected { items: 2, why: TOO_OLD.to_owned() }));
    assert_eq!(export(&mut client).await, Ok(Rejected::default()));
    assert_eq!(collector.received().len(), 2);
}

#[tokio::test]
async fn http_errors_quote_the_collector_but_no_credentials() {
    let status = tonic_types::Status { message: "sample too old".to_owned(), ..Default::default() };
    let script = vec![
        reply(400, &[PROTOBUF], status.encode_to_vec()),
        reply(401, &[], "unknown token\nglc_0123456789\n"),
        reply(200, &[("content-type", "text/html")], "<html>"),
    ];
    let collector = ScriptedCollector::start(Speaks::Http, None, script).await;
    let headers = ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer glc_0123456789");
    let mut client = client(&collector.url, "http/protobuf", &[headers]);
    for expected in [
        "HTTP status 400 Bad Request (sample too old)",
        "HTTP status 401 Unauthorized (unknown token ***); check the credentials in OTEL_EXPORTER_OTLP_HEADERS",
        "HTTP status 200 OK (a web page); check the URL's path",
    ] {
        let logged = for_log(export(&mut client).await.unwrap_err().to_string(), client.collector());
        assert!(logged.starts_with(expected), "{logged}");
    }
}

#[tokio::test]
async fn both_protocols_verify_the_collector_and_present_the_client_certificate() {
    let certified = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let server = certified();
    let identity = certified();
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, pem: String| {
        std::fs::write(dir.path().join(name), pem).unwrap();
        dir.path().join(name).display().to_string()
    };
    let ca = file("ca.pem", server.cert.pem());
    let certificate = file("cert.pem", identity.cert.pem());
    let key = file("key.pem", identity.signing_key.serialize_pem());

    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut clients = RootCertStore::empty();
    clients.add(identity.cert.der().clone()).unwrap();
    let verifier = WebPkiClientVerifier::builder_with_provider(clients.into(), Arc::clone(&provider)).build().unwrap();
    let server_key = PrivatePkcs8KeyDer::from(server.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_client_cert_verifier(verifier);
    let mut config = config.with_single_cert(vec![server.cert.der().clone()], server_key.into()).unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let collector = ScriptedCollector::start(Speaks::Both, Some(Arc::new(config).into()), Vec::new()).await;

    let trust = ("OTEL_EXPORTER_OTLP_CERTIFICATE", ca.as_str());
    let certificate = ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", certificate.as_str());
    let key = ("OTEL_EXPORTER_OTLP_CLIENT_KEY", key.as_str());
    for protocol in ["grpc", "http/protobuf"] {
        export(&mut client(&collector.url, protocol, &[trust, certificate, key])).await.unwrap();
        let short = (TIMEOUT, "300");
        let wrong_ca = (trust.0, certificate.1);
        export(&mut client(&collector.url, protocol, &[short, trust])).await.unwrap_err();
        export(&mut client(&collector.url, protocol, &[short, wrong_ca, certificate, key])).await.unwrap_err();
    }
    assert_eq!(paths(&collector), [GRPC_PATH, "/v1/metrics"]);
}
