//! Metric history and its downsampling; pure. Fine samples are kept for hours, coarse ones for a year.
//!
//! A coarse point stores the mean and the maximum of its fine points, so that a peak outlives its samples.

pflex_proto::spelled! {
    /// A cluster metric whose history the web console stores for its charts. Its word is its name in URLs and files.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum Metric {
        /// Application read (and, below, write) requests per second, over the whole cluster.
        ReadsPerSecond = "reads_per_second",
        WritesPerSecond = "writes_per_second",
        /// Application read (and, below, write) throughput over the whole cluster, in bytes per second.
        ReadBytesPerSecond = "read_bytes_per_second",
        WrittenBytesPerSecond = "written_bytes_per_second",
        /// Median (and, below, 99th percentile) request latency, in microseconds.
        LatencyP50 = "latency_p50_us",
        LatencyP99 = "latency_p99_us",
        /// The cluster's usable capacity (and, below, its used capacity), in bytes.
        CapacityBytes = "capacity_bytes",
        UsedBytes = "used_bytes",
        /// Cluster health. 0: ok, 1: degraded, 2: critical, 3: unresponsive.
        Health = "health",
    }
}

impl Metric {
    /// Returns the metric's code in the console's database. Codes must never change.
    pub(crate) const fn code(self) -> i64 {
        match self {
            Self::ReadsPerSecond => 1,
            Self::WritesPerSecond => 2,
            Self::ReadBytesPerSecond => 3,
            Self::WrittenBytesPerSecond => 4,
            Self::LatencyP50 => 5,
            Self::LatencyP99 => 6,
            Self::CapacityBytes => 7,
            Self::UsedBytes => 8,
            Self::Health => 9,
        }
    }
}

/// A retention tier of the metric history: samples of one resolution.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Tier {
    /// Interval between metric samples in this retention tier.
    pub(crate) span_s: u64,
    /// How long this tier's metric samples are kept.
    pub(crate) retention_s: u64,
}

/// The metric retention tiers, from fine to coarse; each is downsampled from the one before. About 16,000 points per
/// metric in all.
pub(crate) const TIERS: [Tier; 3] = [
    Tier { span_s: 10, retention_s: 6 * 3_600 },
    Tier { span_s: 60, retention_s: 3 * 86_400 },
    Tier { span_s: 3_600, retention_s: 400 * 86_400 },
];

/// Returns the finest-grained tier of the metric history whose retention covers `range_s`.
pub(crate) fn tier_for(range_s: u64) -> Tier {
    TIERS.into_iter().find(|tier| tier.retention_s >= range_s).unwrap_or(TIERS[TIERS.len() - 1])
}

/// One metric's mean and peak over one sampling interval.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Point {
    /// The start of the sampling interval, in seconds since 1970.
    pub(crate) at_s: u64,
    pub(crate) mean: f64,
    pub(crate) peak: f64,
}

/// Downsamples to one point per interval of `span_s` that has samples. `points` are of one metric, oldest first.
pub(crate) fn downsample(points: &[Point], span_s: u64) -> Vec<Point> {
    let spans = points.chunk_by(|a, b| a.at_s / span_s == b.at_s / span_s);
    let one = |span: &[Point]| Point {
        at_s: span[0].at_s / span_s * span_s,
        mean: span.iter().map(|point| point.mean).sum::<f64>() / span.len() as f64,
        peak: span.iter().map(|point| point.peak).fold(f64::MIN, f64::max),
    };
    spans.map(one).collect()
}

/// Minimum length of usage history needed to forecast when the cluster will be full.
const MIN_TREND_S: u64 = 3_600;

/// Forecasts the seconds until `capacity` is used, from the growth between the first and last point; `None` if usage is
/// not growing.
pub(crate) fn seconds_until_full(used: &[Point], capacity: f64) -> Option<u64> {
    let first = used.first()?;
    let last = used.last()?;
    let passed_s = last.at_s.saturating_sub(first.at_s);
    let per_second = (last.mean - first.mean) / passed_s.max(1) as f64;
    let has_forecast = passed_s >= MIN_TREND_S && per_second > 0.0 && capacity > last.mean;
    has_forecast.then(|| ((capacity - last.mean) / per_second) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(values: &[(u64, f64)]) -> Vec<Point> {
        values.iter().map(|(at_s, value)| Point { at_s: *at_s, mean: *value, peak: *value }).collect()
    }

    #[test]
    fn a_span_has_the_mean_and_the_peak_of_its_points_and_an_empty_one_is_left_out() {
        let fine = points(&[(60, 1.0), (70, 3.0), (110, 8.0), (300, 5.0)]);
        let coarse = downsample(&fine, 60);
        assert_eq!(coarse[0], Point { at_s: 60, mean: 4.0, peak: 8.0 });
        assert_eq!(coarse[1], Point { at_s: 300, mean: 5.0, peak: 5.0 });
        assert_eq!(coarse.len(), 2);
        assert_eq!(downsample(&coarse, 3_600), [Point { at_s: 0, mean: 4.5, peak: 8.0 }]);
        assert_eq!(downsample(&[], 60), []);
    }

    #[test]
    fn each_tier_has_a_multiple_of_the_previous_span_and_a_longer_retention() {
        for pair in TIERS.windows(2) {
            assert!(pair[1].span_s.is_multiple_of(pair[0].span_s) && pair[1].retention_s > pair[0].retention_s);
        }
        assert_eq!([3_600, 86_400, u64::MAX].map(|range| tier_for(range).span_s), [10, 60, 3_600]);
    }

    #[test]
    fn the_time_to_full_follows_the_trend_and_needs_enough_history() {
        let hour = points(&[(0, 100.0), (3_600, 136.0)]);
        assert_eq!(seconds_until_full(&hour, 236.0), Some(10_000));
        assert_eq!(seconds_until_full(&points(&[(0, 1.0), (60, 2.0)]), 100.0), None, "a minute is no trend");
        assert_eq!(seconds_until_full(&points(&[(0, 9.0), (7_200, 9.0)]), 100.0), None, "it does not grow");
        assert_eq!(seconds_until_full(&[], 100.0), None);
    }

    #[test]
    fn every_metric_has_its_own_code_and_name() {
        let mut codes = Metric::ALL.map(Metric::code).to_vec();
        codes.dedup();
        assert_eq!(codes, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert!(Metric::ALL.iter().all(|metric| !metric.as_str().is_empty()));
    }
}
