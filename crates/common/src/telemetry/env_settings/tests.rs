//! Tests of how the environment variables are read.

use super::*;

fn read(variables: &[(&str, &str)]) -> Settings {
    let variables: std::collections::BTreeMap<_, _> = variables.iter().copied().collect();
    Settings::read(&|name| variables.get(name).map(|value| (*value).to_owned()))
}

#[test]
fn nothing_is_exported_without_an_endpoint_or_when_disabled() {
    let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317");
    assert!(read(&[]).has_no_collector() && read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", "")]).has_no_collector());
    assert!(read(&[endpoint, ("OTEL_SDK_DISABLED", "true")]).has_no_collector());
    let some = read(&[endpoint, ("OTEL_LOGS_EXPORTER", "none")]);
    assert!(some.traces.is_some() && some.metrics.is_some() && some.logs.is_none() && some.warnings.is_empty());
}

#[test]
fn a_signals_own_variable_wins() {
    let settings = read(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://all:4317"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Basic%20abc"),
        ("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", "metrics:4317"),
        ("OTEL_EXPORTER_OTLP_METRICS_INSECURE", "TRUE"),
        ("OTEL_EXPORTER_OTLP_METRICS_TIMEOUT", "2500"),
        ("OTEL_EXPORTER_OTLP_METRICS_COMPRESSION", "gzip"),
        ("OTEL_EXPORTER_OTLP_METRICS_CERTIFICATE", "/ca.pem"),
    ]);
    let traces = settings.traces.unwrap();
    let metrics = settings.metrics.unwrap();
    assert_eq!((traces.url_for_log().as_str(), traces.timeout.as_secs(), traces.gzip), ("http://all:4317", 10, false));
    assert_eq!(
        (metrics.url_for_log().as_str(), metrics.timeout.as_millis(), metrics.gzip),
        ("http://metrics:4317", 2_500, true)
    );
    assert_eq!(metrics.ca_file, Some("/ca.pem".into()));
    assert_eq!(metrics.headers["authorization"], "Basic abc");
}

#[test]
fn invalid_settings_cause_warnings_and_the_rest_apply() {
    let settings = read(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
        ("OTEL_EXPORTER_OTLP_LOGS_PROTOCOL", "http/json"),
        ("OTEL_METRICS_EXPORTER", "prometheus"),
        ("OTEL_TRACES_SAMPLER", "coin"),
        ("OTEL_TRACES_SAMPLER_ARG", "7"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "many"),
        ("OTEL_BLRP_MAX_QUEUE_SIZE", "10"),
    ]);
    assert_eq!(settings.warnings.len(), 5, "{:?}", settings.warnings);
    assert!(settings.logs.is_none() && settings.metrics.is_none());
    assert_eq!(settings.traces.unwrap().url_for_log(), "https://collector:4317");
    assert_eq!((settings.spans.queue, settings.records.queue, settings.records.batch), (2_048, 10, 10));
}

#[test]
fn the_protocol_is_grpc_unless_a_variable_or_the_url_suggests_http() {
    let protocol = |url, named| {
        read(&[("OTEL_EXPORTER_OTLP_ENDPOINT", url), ("OTEL_EXPORTER_OTLP_PROTOCOL", named)]).logs.unwrap().protocol
    };
    for url in ["http://c:4317", "http://c:4317/", "https://c", "c:9090"] {
        assert_eq!(protocol(url, ""), Some(Protocol::Grpc), "{url}");
        assert_eq!(protocol(url, "http/protobuf"), Some(Protocol::Http), "{url}");
    }
    for url in ["http://c:4318", "c:4318", "http://[::1]:4318/", "https://c/otlp"] {
        assert_eq!(protocol(url, ""), None, "{url}");
        assert_eq!(protocol(url, "grpc"), Some(Protocol::Grpc), "{url}");
    }
    let mixed = read(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc"),
    ]);
    let traces = mixed.traces.unwrap();
    assert_eq!((traces.protocol, mixed.logs.unwrap().protocol), (Some(Protocol::Grpc), Some(Protocol::Http)));
    assert_eq!(traces.protocol_variable, "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL");
}

#[test]
fn only_the_url_for_all_signals_gets_the_signals_path() {
    let path = |variable, url| read(&[(variable, url)]).metrics.unwrap().http_path;
    let all = "OTEL_EXPORTER_OTLP_ENDPOINT";
    let own = "OTEL_EXPORTER_OTLP_METRICS_ENDPOINT";
    assert_eq!(path(all, "http://c:4318"), "/v1/metrics");
    assert_eq!(path(all, "http://c/otlp"), "/otlp/v1/metrics");
    assert_eq!(path(all, "http://c/otlp/?tenant=a"), "/otlp/v1/metrics?tenant=a");
    assert_eq!(path(own, "http://c:4318"), "/");
    assert_eq!(path(own, "http://c/push/?tenant=a"), "/push/?tenant=a");
}

#[test]
fn warnings_and_urls_for_the_log_contain_no_secrets() {
    let settings = read(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://user:secret@c:4318/otlp?key=secret"),
        ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "https://user:secret@not a host"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "X-Key=secret,Authorization: Basic secret==,"),
    ]);
    let expected = [
        "entry 2 of OTEL_EXPORTER_OTLP_HEADERS is not a valid `name=value` and is not sent",
        "OTEL_EXPORTER_OTLP_LOGS_ENDPOINT is not a valid URL; no logs are sent",
    ];
    assert_eq!(settings.warnings, expected);
    let metrics = settings.metrics.unwrap();
    assert_eq!(metrics.url_for_log(), "https://c:4318/otlp");
    assert_eq!(format!("{:?}", metrics.headers), r#"{"x-key": Sensitive}"#);
}
