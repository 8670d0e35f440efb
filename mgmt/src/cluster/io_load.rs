//! The IO of one object in one sampling interval, and the latency baselines from which it is computed. Pure.

use std::{collections::HashMap, hash::Hash};

use pflex_common::telemetry::latency_histogram::Snapshot;
use pflex_proto::pb::Latency;

use crate::object_history::Values;

/// Maximum number of latency baselines of one kind, each at most 2 KiB. Objects beyond it have no latency.
const MAX_HISTOGRAMS: usize = 65_536;

#[derive(Clone, Debug, Default)]
pub(super) struct Load {
    /// Reads, writes, bytes read and bytes written, per second.
    pub(super) rates: [f64; 4],
    /// The latencies of the reads and writes since the previous poll.
    pub(super) latency: Snapshot,
}

impl Load {
    pub(super) fn sum<'a>(parts: impl Iterator<Item = &'a Self> + Clone) -> Self {
        Self {
            // Not `Iterator::sum`: the sum of no floats is a negative zero.
            rates: std::array::from_fn(|index| parts.clone().fold(0.0, |sum, part| sum + part.rates[index])),
            latency: Snapshot::merge(parts.map(|part| part.latency.clone())),
        }
    }

    /// Returns the IO metrics; space is left unknown.
    pub(super) fn values(&self) -> Values {
        let [reads, writes, read_bytes, written_bytes] = self.rates.map(|rate| rate as f32);
        let [p50, p99] = [0.5, 0.99].map(|share| self.latency.quantile_us(share).map_or(f32::NAN, |us| us as f32));
        Values([reads, writes, read_bytes, written_bytes, p50, p99, f32::NAN, f32::NAN])
    }
}

/// The cumulative latency histograms of the previous poll.
#[derive(Debug, Default)]
pub(super) struct LatencyBaselines<K> {
    previous: HashMap<K, Snapshot>,
    current: HashMap<K, Snapshot>,
}

impl<K: Eq + Hash> LatencyBaselines<K> {
    /// Returns the latencies of `operations` since the previous poll. An object's first histogram covers an unknown
    /// interval, so it only serves as the baseline.
    pub(super) fn advance(&mut self, key: K, latencies: &[Latency], operations: [&str; 2]) -> Snapshot {
        let wanted = latencies.iter().filter(|latency| operations.contains(&latency.of.as_str()));
        let now = Snapshot::merge(wanted.map(Snapshot::from));
        let recent = self.previous.remove(&key).map(|before| now.since(&before)).unwrap_or_default();
        if self.current.len() < MAX_HISTOGRAMS {
            self.current.insert(key, now);
        }
        recent
    }

    /// Ends a poll, and forgets the objects that it did not report.
    pub(super) fn finish_poll(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}
