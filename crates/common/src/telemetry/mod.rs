//! The telemetry of a process: [`metrics`], traces ([`trace`]) and logs ([`logs`]).
//!
//! There are two outputs. [`http_pages`] serves metrics and health over plain HTTP. If the environment names an OTLP
//! collector, a dedicated thread sends it all three signals ([`export`]); otherwise nothing is buffered for export.
//! Code that emits telemetry never waits for a consumer.

#[cfg(test)]
mod dashboard_tests;
mod env_settings;
mod export;
pub mod http_pages;
pub mod latency_histogram;
pub mod logs;
pub mod metrics;
mod otel_resource;
mod process_metrics;
pub mod rpc;
pub mod trace;

use std::time::Duration;

use env_settings::Settings;
use export::{Exporter, Exports};
pub use export::{check_endpoint, export_failure};
pub use otel_resource::{CLUSTER, INSTANCE, set_attribute};

/// How long the telemetry exporter may take to flush when a daemon exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a CLI command, whose user is waiting, may take to flush its telemetry at exit.
const COMMAND_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the definitions of the metrics that every process exports.
pub fn tables() -> [metrics::Table; 5] {
    [process_metrics::TABLE, rpc::TABLE, logs::TABLE, export::TABLE, crate::links::TABLE]
}

/// A guard that keeps telemetry export running. Dropping it flushes what is queued, with a timeout.
#[derive(Debug)]
#[must_use = "dropping the guard stops the telemetry export"]
pub struct Telemetry {
    exporter: Option<Exporter>,
    flush_timeout: Duration,
}

/// Starts logging, process metrics, and the exports that the environment configures. `service` names the process, such
/// as `pflex-sds`.
///
/// `PFLEX_LOG` is the log filter (default `info`), and `PFLEX_LOG_FORMAT=json` selects JSON lines.
pub fn start(service: &str) -> Telemetry {
    logs::start_writer();
    start_in_application(service)
}

/// Like [`start`], for a library. Its log is written at once, because nothing flushes it when the application exits.
pub fn start_in_application(service: &str) -> Telemetry {
    otel_resource::init(service);
    process_metrics::register();
    let settings = Settings::from_environment();
    let exports = Exports::new(&settings);
    logs::start(exports.records.as_ref().map(|(_, queue)| queue.clone()));
    for warning in &settings.warnings {
        tracing::warn!("telemetry: {warning}");
    }
    Telemetry { exporter: export(&settings, exports), flush_timeout: FLUSH_TIMEOUT }
}

/// Starts telemetry for a CLI command, which has no log and is too short-lived for metrics: only its trace is exported.
pub fn start_command(service: &str) -> Telemetry {
    let settings = Settings { metrics: None, logs: None, ..Settings::from_environment() };
    if !settings.has_no_collector() {
        otel_resource::init(service);
    }
    Telemetry { exporter: export(&settings, Exports::new(&settings)), flush_timeout: COMMAND_FLUSH_TIMEOUT }
}

fn export(settings: &Settings, exports: Exports) -> Option<Exporter> {
    if settings.has_no_collector() {
        return None;
    }
    if let Some((_, spans)) = &exports.spans {
        trace::install(trace::Sink { spans: spans.clone(), sampler: settings.sampler, slow: settings.slow });
    }
    exports.start().map_err(|error| tracing::error!("telemetry export is disabled: {error}")).ok()
}

impl Drop for Telemetry {
    fn drop(&mut self) {
        if let Some(exporter) = self.exporter.take() {
            exporter.shut_down(self.flush_timeout);
        }
        logs::flush();
    }
}
