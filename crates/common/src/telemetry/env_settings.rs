//! Telemetry settings from the environment: the standard OpenTelemetry variables and a few of pflex's own. They are
//! read once at startup, through a lookup function so that tests need no real environment.
//!
//! <https://opentelemetry.io/docs/specs/otel/protocol/exporter/> and
//! <https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>

use std::{path::PathBuf, time::Duration};

use super::{otel_resource, trace::Sampler};

/// Default timeout for one message to the OpenTelemetry collector.
const TIMEOUT_MS: u64 = 10_000;
/// Default interval between metric exports.
const METRICS_INTERVAL_MS: u64 = 60_000;
/// Default duration from which a trace span is exported even if it was not sampled.
const SLOW_MS: u64 = 1_000;

/// A kind of telemetry: traces, metrics or logs. Each can have its own OpenTelemetry collector.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Signal {
    Traces,
    Metrics,
    Logs,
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

    /// Returns the name of this kind of telemetry (traces, metrics or logs) in messages and metric attributes.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Traces => "traces",
            Self::Metrics => "metrics",
            Self::Logs => "logs",
        }
    }
}

/// The settings for connecting to the OpenTelemetry collector of traces, metrics or logs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Collector {
    /// The OTLP collector's URL, including its scheme.
    pub(super) endpoint: String,
    pub(super) headers: otel_resource::Attributes,
    pub(super) timeout: Duration,
    pub(super) gzip: bool,
    /// The CA file that verifies the collector's certificate; the system's CA bundle if `None`.
    pub(super) ca_file: Option<PathBuf>,
    /// The client certificate and key files, for mutual TLS with the OpenTelemetry collector.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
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

    /// Returns the OTLP environment variable for this signal (traces, metrics or logs), or else the one for all
    /// signals.
    fn get_for_signal(&self, signal: Signal, name: &str) -> Option<String> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_{}_{name}", signal.variable()));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{name}")))
    }

    fn collector(&mut self, signal: Signal) -> Option<Collector> {
        let disabled = self.get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let exporter = format!("OTEL_{}_EXPORTER", signal.variable());
        let chosen = self.get(&exporter).unwrap_or_else(|| "otlp".to_owned());
        let endpoint = self.get_for_signal(signal, "ENDPOINT").filter(|_| !disabled && chosen != "none")?;
        if chosen != "otlp" {
            self.warnings.push(format!(
                "{exporter}={chosen} is not supported (use `otlp` or `none`); no {} are sent",
                signal.name()
            ));
            return None;
        }
        if let Some(protocol) = self.get_for_signal(signal, "PROTOCOL").filter(|protocol| protocol != "grpc") {
            let what = format!("OTLP protocol {protocol} is not supported (use grpc); no {} are sent", signal.name());
            self.warnings.push(what);
            return None;
        }
        let compression = self.get_for_signal(signal, "COMPRESSION").unwrap_or_else(|| "none".to_owned());
        if !["none", "gzip"].contains(&compression.as_str()) {
            self.warnings.push(format!(
                "OTLP compression {compression} is not supported (use gzip or none); no {} are sent",
                signal.name()
            ));
            return None;
        }
        let timeout = self.get_for_signal(signal, "TIMEOUT").unwrap_or_default();
        let key = self.get_for_signal(signal, "CLIENT_KEY");
        Some(Collector {
            endpoint: with_scheme(
                endpoint,
                self.get_for_signal(signal, "INSECURE").is_some_and(|value| is_true(&value)),
            ),
            headers: otel_resource::parse(&self.get_for_signal(signal, "HEADERS").unwrap_or_default()),
            timeout: Duration::from_millis(timeout.parse().ok().filter(|ms| *ms > 0).unwrap_or(TIMEOUT_MS)),
            gzip: compression == "gzip",
            ca_file: self.get_for_signal(signal, "CERTIFICATE").map(PathBuf::from),
            identity: self.get_for_signal(signal, "CLIENT_CERTIFICATE").map(PathBuf::from).zip(key.map(PathBuf::from)),
        })
    }

    fn batching(&mut self, prefix: &str, every_ms: u64) -> Batching {
        let queue = self.number(&format!("{prefix}_MAX_QUEUE_SIZE"), 2_048).max(1);
        let batch = self.number(&format!("{prefix}_MAX_EXPORT_BATCH_SIZE"), 512).clamp(1, queue);
        Batching { queue, batch, interval: self.milliseconds(&format!("{prefix}_SCHEDULE_DELAY"), every_ms) }
    }

    fn sampler(&mut self) -> Sampler {
        let (name, ratio) = (self.get("OTEL_TRACES_SAMPLER"), self.get("OTEL_TRACES_SAMPLER_ARG"));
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

/// Adds a scheme to a gRPC endpoint that has none: `http` if the `INSECURE` variable is set, otherwise `https`.
fn with_scheme(endpoint: String, insecure: bool) -> String {
    match (endpoint.contains("://"), insecure) {
        (true, _) => endpoint,
        (false, true) => format!("http://{endpoint}"),
        (false, false) => format!("https://{endpoint}"),
    }
}

#[cfg(test)]
mod tests {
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
        let (traces, metrics) = (settings.traces.unwrap(), settings.metrics.unwrap());
        assert_eq!((traces.endpoint.as_str(), traces.timeout.as_secs(), traces.gzip), ("http://all:4317", 10, false));
        assert_eq!(
            (metrics.endpoint.as_str(), metrics.timeout.as_millis(), metrics.gzip),
            ("http://metrics:4317", 2_500, true)
        );
        assert_eq!(metrics.ca_file, Some("/ca.pem".into()));
        assert_eq!(metrics.headers, [("authorization".to_owned(), "Basic abc".to_owned())]);
    }

    #[test]
    fn invalid_settings_cause_warnings_and_the_rest_apply() {
        let settings = read(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
            ("OTEL_EXPORTER_OTLP_LOGS_PROTOCOL", "http/protobuf"),
            ("OTEL_METRICS_EXPORTER", "prometheus"),
            ("OTEL_TRACES_SAMPLER", "coin"),
            ("OTEL_TRACES_SAMPLER_ARG", "7"),
            ("OTEL_BSP_MAX_QUEUE_SIZE", "many"),
            ("OTEL_BLRP_MAX_QUEUE_SIZE", "10"),
        ]);
        assert_eq!(settings.warnings.len(), 5, "{:?}", settings.warnings);
        assert!(settings.logs.is_none() && settings.metrics.is_none());
        assert_eq!(settings.traces.unwrap().endpoint, "https://collector:4317");
        assert_eq!((settings.spans.queue, settings.records.queue, settings.records.batch), (2_048, 10, 10));
    }
}
