//! Telemetry settings from the environment: the standard OpenTelemetry variables and a few of pflex's own. They are
//! read once at startup, through a lookup function so that tests need no real environment.
//!
//! <https://opentelemetry.io/docs/specs/otel/protocol/exporter/> and
//! <https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>

use std::{path::PathBuf, time::Duration};

use hyper::{
    HeaderMap, Uri,
    header::{HeaderName, HeaderValue},
};

use super::{otel_resource, trace::Sampler};

/// Default timeout for one message to the OpenTelemetry collector, including its retries.
const TIMEOUT_MS: u64 = 10_000;
/// Default interval between metric exports. `dashboard_tests` checks the dashboards and alerts against it.
const METRICS_INTERVAL_MS: u64 = 60_000;
/// Default duration from which a trace span is exported even if it was not sampled.
const SLOW_MS: u64 = 1_000;
/// The port that the OTLP specification assigns to HTTP.
const HTTP_PORT: u16 = 4318;

pflex_proto::spelled! {
    /// A kind of telemetry: traces, metrics or logs. Each can have its own OpenTelemetry collector. Messages and metric
    /// attributes have these words.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(super) enum Signal {
        Traces = "traces",
        Metrics = "metrics",
        Logs = "logs",
    }
}

impl Signal {
    /// Returns how traces, metrics or logs are spelled in the names of `OTEL_*` environment variables.
    const fn variable(self) -> &'static str {
        match self {
            Self::Traces => "TRACES",
            Self::Metrics => "METRICS",
            Self::Logs => "LOGS",
        }
    }
}

pflex_proto::spelled! {
    /// A transport of OTLP. Its word is its value in `OTEL_EXPORTER_OTLP_PROTOCOL`.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(super) enum Protocol {
        Grpc = "grpc",
        Http = "http/protobuf",
    }
}

/// The settings for connecting to the OpenTelemetry collector of traces, metrics or logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Collector {
    pub(super) signal: Signal,
    /// The OTLP collector's URL as configured. gRPC uses only its scheme, host and port.
    pub(super) endpoint: Uri,
    /// The URL was given without a scheme, which means `https`.
    pub(super) assumes_tls: bool,
    /// The socket's path if the URL is `unix://PATH`. `endpoint` is then `http://localhost`.
    pub(super) unix_socket: Option<String>,
    /// The path and query to which `http/protobuf` posts this signal.
    pub(super) http_path: String,
    /// `None` if no variable names the protocol and the URL suggests HTTP. The exporter then detects the protocol,
    /// because release 0.3 sends gRPC to such URLs.
    pub(super) protocol: Option<Protocol>,
    /// The variable that sets this signal's protocol, for messages.
    pub(super) protocol_variable: String,
    /// The values are marked as sensitive, so `Debug` omits them.
    pub(super) headers: HeaderMap,
    pub(super) timeout: Duration,
    pub(super) gzip: bool,
    /// The CA file that verifies the collector's certificate; the system's CA bundle if `None`.
    pub(super) ca_file: Option<PathBuf>,
    /// The client certificate and key files, for mutual TLS with the OpenTelemetry collector.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
}

impl Collector {
    /// Returns the collector's host and port, without the credentials that a URL may contain.
    pub(super) fn host_and_port(&self) -> &str {
        let authority = self.endpoint.authority().map_or("", |authority| authority.as_str());
        authority.rsplit('@').next().unwrap_or_default()
    }

    /// Returns whether the connection to the collector uses TLS.
    pub(super) fn uses_tls(&self) -> bool {
        self.endpoint.scheme_str() == Some("https")
    }

    /// Returns the collector's URL for the log: without user, password and query, which may be secret.
    pub(super) fn url_for_log(&self) -> String {
        if let Some(path) = &self.unix_socket {
            return format!("unix://{path}");
        }
        let scheme = self.endpoint.scheme_str().unwrap_or_default();
        let path = self.endpoint.path();
        format!("{scheme}://{}{}", self.host_and_port(), path.trim_end_matches('/'))
    }
}

/// How spans or log records are batched for export.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Batching {
    /// How many spans or log records may wait for export; further ones are dropped and counted.
    pub(super) queue: usize,
    /// Maximum number of spans or log records in one message to the collector.
    pub(super) batch: usize,
    /// Maximum wait before a partial batch of spans or log records is exported.
    pub(super) interval: Duration,
}

/// The settings for exporting traces, metrics and logs, read from environment variables.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Settings {
    pub(super) traces: Option<Collector>,
    pub(super) metrics: Option<Collector>,
    pub(super) logs: Option<Collector>,
    pub(super) spans: Batching,
    pub(super) records: Batching,
    pub(super) metrics_interval: Duration,
    pub(super) sampler: Sampler,
    /// Spans that take at least this long are exported even if not sampled.
    pub(super) slow: Duration,
    /// Warnings about invalid telemetry environment variables, to be logged.
    pub(super) warnings: Vec<String>,
}

impl Settings {
    /// Reads the telemetry settings from this process's environment.
    pub(super) fn from_environment() -> Self {
        Self::read(&|name| std::env::var(name).ok())
    }

    /// Reads the telemetry settings, looking up each environment variable by name with `variable`.
    pub(super) fn read(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut reader = Reader { variable, warnings: Vec::new() };
        Self {
            traces: reader.collector(Signal::Traces),
            metrics: reader.collector(Signal::Metrics),
            logs: reader.collector(Signal::Logs),
            spans: reader.batching("OTEL_BSP", 5_000),
            records: reader.batching("OTEL_BLRP", 1_000),
            metrics_interval: reader.milliseconds("OTEL_METRIC_EXPORT_INTERVAL", METRICS_INTERVAL_MS),
            sampler: reader.sampler(),
            slow: reader.milliseconds("PFLEX_TRACE_SLOW_MS", SLOW_MS),
            warnings: reader.warnings,
        }
    }

    /// Returns whether no OpenTelemetry collector is configured, so that nothing is exported.
    pub(super) fn has_no_collector(&self) -> bool {
        self.traces.is_none() && self.metrics.is_none() && self.logs.is_none()
    }
}

/// Whether each volume has metric series of its own, however many volumes there are.
pub(super) fn every_volume() -> bool {
    std::env::var("PFLEX_METRICS_EVERY_VOLUME").is_ok_and(|value| is_true(&value))
}

fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true") || value == "1"
}

struct Reader<'a> {
    variable: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<String>,
}

impl Reader<'_> {
    /// Returns an environment variable's value. As OpenTelemetry specifies, an empty one counts as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.variable)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// Returns the name of the OTLP environment variable for this signal (traces, metrics or logs) if that is set, or
    /// else of the one for all signals.
    fn name_for_signal(&self, signal: Signal, name: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_{}_{name}", signal.variable());
        if self.get(&own).is_some() { own } else { format!("OTEL_EXPORTER_OTLP_{name}") }
    }

    fn get_for_signal(&self, signal: Signal, name: &str) -> Option<String> {
        self.get(&self.name_for_signal(signal, name))
    }

    fn collector(&mut self, signal: Signal) -> Option<Collector> {
        let disabled = self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let exporter = format!("OTEL_{}_EXPORTER", signal.variable());
        let chosen = self.get(&exporter).unwrap_or_else(|| "otlp".to_owned());
        let endpoint = self.get_for_signal(signal, "ENDPOINT").filter(|_| !disabled && chosen != "none")?;
        if chosen != "otlp" {
            self.warnings.push(format!(
                "{exporter}={chosen} is not supported (use `otlp` or `none`); no {} are sent",
                signal.as_str()
            ));
            return None;
        }
        let endpoint_variable = self.name_for_signal(signal, "ENDPOINT");
        let insecure = self.get_for_signal(signal, "INSECURE").is_some_and(|value| is_true(&value));
        let assumes_tls = !insecure && !endpoint.contains("://");
        let unix_socket = endpoint.strip_prefix("unix://").map(str::to_owned);
        let url = if unix_socket.is_some() { "http://localhost".to_owned() } else { with_scheme(endpoint, insecure) };
        let Some(endpoint) = url.parse().ok().filter(|url: &Uri| url.host().is_some()) else {
            self.warnings.push(format!("{endpoint_variable} is not a valid URL; no {} are sent", signal.as_str()));
            return None;
        };
        let protocol = match self.get_for_signal(signal, "PROTOCOL").as_deref() {
            None if endpoint.port_u16() == Some(HTTP_PORT) || endpoint.path() != "/" => None,
            None | Some("grpc") => Some(Protocol::Grpc),
            Some("http/protobuf") => Some(Protocol::Http),
            Some(other) => {
                self.warnings.push(format!(
                    "OTLP protocol {other} is not supported (use grpc or http/protobuf); no {} are sent",
                    signal.as_str()
                ));
                return None;
            }
        };
        let compression = self.get_for_signal(signal, "COMPRESSION").unwrap_or_else(|| "none".to_owned());
        if !["none", "gzip"].contains(&compression.as_str()) {
            self.warnings.push(format!(
                "OTLP compression {compression} is not supported (use gzip or none); no {} are sent",
                signal.as_str()
            ));
            return None;
        }
        let timeout = self.get_for_signal(signal, "TIMEOUT").unwrap_or_default();
        let key = self.get_for_signal(signal, "CLIENT_KEY");
        Some(Collector {
            signal,
            http_path: http_path(&endpoint, (endpoint_variable == "OTEL_EXPORTER_OTLP_ENDPOINT").then_some(signal)),
            endpoint,
            assumes_tls,
            unix_socket,
            protocol,
            protocol_variable: self.name_for_signal(signal, "PROTOCOL"),
            headers: self.headers(signal),
            timeout: Duration::from_millis(timeout.parse().ok().filter(|ms| *ms > 0).unwrap_or(TIMEOUT_MS)),
            gzip: compression == "gzip",
            ca_file: self.get_for_signal(signal, "CERTIFICATE").map(PathBuf::from),
            identity: self.get_for_signal(signal, "CLIENT_CERTIFICATE").map(PathBuf::from).zip(key.map(PathBuf::from)),
        })
    }

    /// Returns the headers to send with each message. The warning about an invalid one does not quote it, because even
    /// the name of a mistyped header may contain the secret.
    fn headers(&mut self, signal: Signal) -> HeaderMap {
        let variable = self.name_for_signal(signal, "HEADERS");
        let text = self.get(&variable).unwrap_or_default();
        let mut headers = HeaderMap::new();
        for (index, entry) in text.split(',').enumerate().filter(|(_, entry)| !entry.trim().is_empty()) {
            let header = otel_resource::parse(entry)
                .pop()
                .and_then(|(name, value)| HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok()));
            if let Some((name, mut value)) = header {
                value.set_sensitive(true);
                headers.insert(name, value);
            } else {
                let warning = format!("entry {} of {variable} is not a valid `name=value` and is not sent", index + 1);
                if !self.warnings.contains(&warning) {
                    self.warnings.push(warning);
                }
            }
        }
        headers
    }

    fn batching(&mut self, prefix: &str, every_ms: u64) -> Batching {
        let queue = self.number(&format!("{prefix}_MAX_QUEUE_SIZE"), 2_048).max(1);
        let batch = self.number(&format!("{prefix}_MAX_EXPORT_BATCH_SIZE"), 512).clamp(1, queue);
        Batching { queue, batch, interval: self.milliseconds(&format!("{prefix}_SCHEDULE_DELAY"), every_ms) }
    }

    fn sampler(&mut self) -> Sampler {
        let name = self.get("OTEL_TRACES_SAMPLER");
        let ratio = self.get("OTEL_TRACES_SAMPLER_ARG");
        let ratio = ratio.and_then(|text| {
            let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
            if ratio.is_none() {
                self.warnings
                    .push(format!("OTEL_TRACES_SAMPLER_ARG={text} is not a number from 0 to 1; using the default"));
            }
            ratio
        });
        let sampler = Sampler::named(name.as_deref(), ratio);
        sampler.unwrap_or_else(|| {
            self.warnings.push(format!(
                "OTEL_TRACES_SAMPLER={} is not a known sampler; using the default",
                name.unwrap_or_default()
            ));
            Sampler::default()
        })
    }

    fn milliseconds(&mut self, name: &str, default: u64) -> Duration {
        Duration::from_millis(self.number(name, default).max(1))
    }

    fn number<T: std::str::FromStr>(&mut self, name: &str, default: T) -> T {
        let Some(text) = self.get(name) else { return default };
        text.parse().unwrap_or_else(|_| {
            self.warnings.push(format!("{name}={text} is not a valid number; using the default"));
            default
        })
    }
}

/// Returns the path and query for `http/protobuf`. The URL for all signals is a base, to which `append` is added; a
/// signal's own URL is used as it is.
fn http_path(url: &Uri, append: Option<Signal>) -> String {
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    match append {
        Some(signal) => format!("{}/v1/{}{query}", url.path().trim_end_matches('/'), signal.as_str()),
        None => format!("{}{query}", url.path()),
    }
}

/// Adds a scheme to an endpoint that has none: `http` if the `INSECURE` variable is set, otherwise `https`.
fn with_scheme(endpoint: String, insecure: bool) -> String {
    match (endpoint.contains("://"), insecure) {
        (true, _) => endpoint,
        (false, true) => format!("http://{endpoint}"),
        (false, false) => format!("https://{endpoint}"),
    }
}

#[cfg(test)]
mod tests;
