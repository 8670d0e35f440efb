//! Counts delivered and lost telemetry, and logs once when delivery starts or stops failing.

use super::{client::Client, payload::Rejected};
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

/// The delivery of one signal (traces, metrics or logs) to its collector.
pub(super) struct Delivery {
    client: Client,
    /// The last logged outcome, so that an outage is logged once.
    logged: Outcome,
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
        let signal = collector.signal.name();
        let (sent, lost) = (SENT.series([&signal]), LOST.series([&signal, &"collector did not take it"]));
        let client = Client::new(collector).map_err(|error| tracing::error!("cannot export {signal}: {error}")).ok()?;
        Some(Self { client, logged: Outcome::Accepted, sent, lost })
    }

    /// Exports a message of `count` items. Returns whether it was at least partly accepted.
    pub(super) async fn send(&mut self, count: usize, message: &impl prost::Message) -> bool {
        let count = count as u64;
        let (lost, outcome, why) = match self.client.export(message).await {
            Ok(Rejected { items: 0, .. }) => (0, Outcome::Accepted, String::new()),
            Ok(Rejected { items, why }) => {
                (items.min(count), Outcome::Rejected, format!("{items} of {count} were rejected: {why}"))
            }
            Err(failure) if failure.is_retryable() => (count, Outcome::Unavailable, failure.to_string()),
            Err(failure) => (count, Outcome::Rejected, failure.to_string()),
        };
        self.lost.add(lost);
        self.sent.add(count - lost);
        let collector = self.client.collector();
        let (signal, endpoint) = (collector.signal.name(), collector.url_for_log());
        match (self.logged, outcome) {
            (Outcome::Unavailable | Outcome::Rejected, Outcome::Accepted) => {
                tracing::info!("exporting {signal} to {endpoint} works again");
                self.logged = outcome;
            }
            (Outcome::Accepted, Outcome::Unavailable)
            | (Outcome::Accepted | Outcome::Unavailable, Outcome::Rejected) => {
                let (some, why) = (if lost < count { "some " } else { "" }, for_log(why, collector));
                tracing::warn!(
                    "cannot export {some}{signal} to {endpoint}: {why}; losses are counted in pflex.telemetry.lost"
                );
                self.logged = outcome;
            }
            (Outcome::Accepted, Outcome::Accepted)
            | (Outcome::Unavailable | Outcome::Rejected, Outcome::Unavailable)
            | (Outcome::Rejected, Outcome::Rejected) => {}
        }
        lost == 0 || lost < count
    }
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
