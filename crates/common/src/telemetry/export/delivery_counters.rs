//! Counts delivered and lost telemetry, and logs once when delivery starts or stops failing. A lasting failure also
//! goes into the process's health reports.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::{client::Client, failure::Failure, payload::Rejected};
use crate::telemetry::{env_settings::Collector, metrics::Counter};

crate::instruments! {
    /// Metrics of the telemetry exporter.
    pub(super) table TABLE of "telemetry";

    /// Spans, log records and metric data points that a collector accepted.
    SENT: Counter = "pflex.telemetry.sent", "{item}", ["pflex.signal"];
    /// Spans, log records and metric data points that were dropped, because the collector did not accept them or the
    /// export queue was full.
    LOST: Counter = "pflex.telemetry.lost", "{item}", ["pflex.signal", "pflex.reason"];
}

/// An export keeps failing once this many messages in a row are lost. One is lost whenever a collector restarts.
const LASTING_FAILURES: u32 = 2;

/// The cause for each signal whose export keeps failing.
static FAILING: Mutex<BTreeMap<&str, String>> = Mutex::new(BTreeMap::new());

/// Returns why an OTLP export of this process keeps failing, or an empty string if none does.
pub fn export_failure() -> String {
    let failing = failing();
    // Metrics come first, because the alerts depend on them.
    failing.get("metrics").or_else(|| failing.values().next()).cloned().unwrap_or_default()
}

fn failing() -> MutexGuard<'static, BTreeMap<&'static str, String>> {
    FAILING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The delivery of one signal (traces, metrics or logs) to its collector.
pub(super) struct Delivery {
    client: Client,
    /// The last logged outcome, so that an outage is logged once.
    logged: Outcome,
    /// How many messages in a row were lost.
    failures: u32,
    sent: Counter,
    lost: Counter,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Accepted,
    /// A failure that may end by itself, such as a collector that has not started yet.
    Unavailable,
    /// A failure that needs an operator. It is logged even during an outage, because it has another remedy.
    Rejected,
}

impl Delivery {
    /// Prepares the delivery. If the settings are unusable, logs that this signal is not sent and returns `None`.
    pub(super) fn new(collector: Collector) -> Option<Self> {
        let signal = collector.signal.as_str();
        let sent = SENT.series([&signal]);
        let lost = LOST.series([&signal, &"collector did not take it"]);
        let unusable = |error| {
            tracing::error!("cannot export {signal}: {error}");
            failing().insert(signal, format!("cannot export {signal} by OTLP: {error}"));
        };
        let client = Client::new(collector).map_err(unusable).ok()?;
        Some(Self { client, logged: Outcome::Accepted, failures: 0, sent, lost })
    }

    /// Waits for the next batch. After a failure it sends empty requests meanwhile: a quiet process might otherwise
    /// never learn that the failure lasts, or that it has ended.
    pub(super) async fn recheck_during<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = pin!(next);
        while self.failures > 0 {
            if let Ok(batch) = tokio::time::timeout(self.client.collector().timeout, &mut next).await {
                return batch;
            }
            self.send(0, &()).await;
        }
        next.await
    }

    /// Exports a message of `count` items. Returns whether it was at least partly accepted.
    pub(super) async fn send(&mut self, count: usize, message: &impl prost::Message) -> bool {
        let count = count as u64;
        let result = self.client.export(message).await;
        let collector = self.client.collector();
        let is_answered = result.is_ok();
        let (lost, outcome, why) = match result {
            Ok(Rejected { items: 0, .. }) => (0, Outcome::Accepted, String::new()),
            Ok(Rejected { items, why }) => {
                (items.min(count), Outcome::Rejected, format!("{items} of {count} were rejected: {why}"))
            }
            Err(failure) if failure.is_retryable() => (count, Outcome::Unavailable, explain(&failure, collector)),
            Err(failure) => (count, Outcome::Rejected, explain(&failure, collector)),
        };
        self.lost.add(lost);
        self.sent.add(count - lost);
        let signal = collector.signal.as_str();
        let endpoint = collector.url_for_log();
        let why = for_log(why, collector);
        let is_accepted = is_answered && (lost == 0 || lost < count);
        self.failures = if is_accepted { 0 } else { self.failures.saturating_add(1) };
        if self.failures >= LASTING_FAILURES {
            failing().insert(signal, format!("cannot export {signal} by OTLP to {endpoint}: {why}"));
        } else {
            failing().remove(signal);
        }
        match (self.logged, outcome) {
            (Outcome::Unavailable | Outcome::Rejected, Outcome::Accepted) => {
                tracing::info!("exporting {signal} to {endpoint} works again");
                self.logged = outcome;
            }
            (Outcome::Accepted, Outcome::Unavailable)
            | (Outcome::Accepted | Outcome::Unavailable, Outcome::Rejected) => {
                let some = if lost < count { "some " } else { "" };
                tracing::warn!(
                    "cannot export {some}{signal} to {endpoint}: {why}; losses are counted in pflex.telemetry.lost"
                );
                self.logged = outcome;
            }
            (Outcome::Accepted, Outcome::Accepted)
            | (Outcome::Unavailable | Outcome::Rejected, Outcome::Unavailable)
            | (Outcome::Rejected, Outcome::Rejected) => {}
        }
        is_accepted
    }
}

/// Describes a failure without secrets. It does not try plaintext to confirm that a scheme is missing, because that
/// would expose the headers.
pub(super) fn explain(failure: &Failure, collector: &Collector) -> String {
    let why = for_log(failure.to_string(), collector);
    if collector.assumes_tls && matches!(failure, Failure::Connection(_) | Failure::Timeout(_)) {
        let plain = collector.url_for_log().replacen("https", "http", 1);
        return format!("{why}; a URL without a scheme means TLS, so for a plain endpoint write {plain}");
    }
    why
}

/// Makes a collector's error text fit for the log: one short line, without credentials that the collector may quote.
pub(super) fn for_log(mut text: String, collector: &Collector) -> String {
    /// Shorter words of a header, such as `Bearer` or a tenant's number, are not secret and occur in ordinary text.
    const MIN_SECRET: usize = 8;
    const MAX_CHARS: usize = 500;
    let words = collector.headers.values().filter_map(|value| value.to_str().ok()).flat_map(str::split_whitespace);
    for secret in words.filter(|word| word.len() >= MIN_SECRET) {
        text = text.replace(secret, "***");
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_CHARS).collect()
}
