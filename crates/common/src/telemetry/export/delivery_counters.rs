//! Counts delivered and lost telemetry, and logs once when delivery starts or stops failing.

use std::{fmt, time::Duration};

use super::partial_success::Rejected;
use crate::{
    display::format_duration,
    telemetry::{
        env_settings::{Collector, Signal},
        metrics::Counter,
    },
};

crate::instruments! {
    /// Metrics of the telemetry exporter.
    pub(super) table TABLE of "telemetry";

    /// Spans, log records and metric data points that a collector accepted.
    SENT: Counter = "pflex.telemetry.sent", "{item}", ["pflex.signal"];
    /// Spans, log records and metric data points that were dropped, because the collector did not accept them or the
    /// export queue was full.
    LOST: Counter = "pflex.telemetry.lost", "{item}", ["pflex.signal", "pflex.reason"];
}

/// The delivery status of one signal (traces, metrics or logs) to its collector.
pub(super) struct Delivery {
    signal: Signal,
    endpoint: String,
    timeout: Duration,
    failing: bool,
    sent: Counter,
    lost: Counter,
}

impl Delivery {
    pub(super) fn new(signal: Signal, to: &Collector) -> Self {
        let sent = SENT.series([&signal.name()]);
        let lost = LOST.series([&signal.name(), &"collector did not take it"]);
        Self { signal, endpoint: to.endpoint.clone(), timeout: to.timeout, failing: false, sent, lost }
    }

    /// Unwraps a newly built channel or exporter. On error, logs that this signal will not be sent and returns `None`.
    pub(super) fn ok_or_log<T, E: fmt::Display>(&self, built: Result<T, E>) -> Option<T> {
        built.map_err(|error| tracing::error!("cannot export {}: {error}", self.signal.name())).ok()
    }

    /// Awaits the export of `count` items, with the collector's timeout. Returns whether the message was at least
    /// partly accepted.
    pub(super) async fn track<E: fmt::Display>(
        &mut self,
        count: usize,
        sending: impl Future<Output = Result<Rejected, E>>,
    ) -> bool {
        let count = count as u64;
        let (lost, failure) = match tokio::time::timeout(self.timeout, sending).await {
            Ok(Ok(Rejected { items: 0, .. })) => (0, None),
            Ok(Ok(Rejected { items, why })) => {
                (items.min(count), Some(format!("{items} of {count} were rejected: {why}")))
            }
            Ok(Err(error)) => (count, Some(error.to_string())),
            Err(_) => (count, Some(format!("no answer within {}", format_duration(self.timeout)))),
        };
        self.lost.add(lost);
        self.sent.add(count - lost);
        let (signal, endpoint, failed) = (self.signal.name(), &self.endpoint, failure.is_some());
        match failure {
            Some(why) if !self.failing => {
                let some = if lost < count { "some " } else { "" };
                tracing::warn!(
                    "cannot export {some}{signal} to {endpoint}: {why}; losses are counted in pflex.telemetry.lost"
                )
            }
            None if self.failing => tracing::info!("exporting {signal} to {endpoint} works again"),
            Some(_) | None => {}
        }
        self.failing = failed;
        lost == 0 || lost < count
    }
}
