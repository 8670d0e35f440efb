//! Throughput and latency over time, in constant memory: when a run outgrows the intervals, their width doubles.

/// About one interval for every two pixels of the timeline.
const MAX_INTERVALS: u64 = 480;
/// Long enough to hold several operations of a light workload.
const MIN_INTERVAL_US: u64 = 250_000;
/// The histogram's resolution: a median is within 5% of the true one.
const BINS_PER_DOUBLING: f64 = 8.0;
/// Covers latencies up to 2^32 µs, which is over an hour.
const BINS: usize = 256;

/// The operations of one kind, by the time of their completion.
pub(super) struct Series {
    pub(super) interval_us: u64,
    pub(super) intervals: Vec<Interval>,
}

#[derive(Clone)]
pub(super) struct Interval {
    /// The number of operations that got an answer.
    pub(super) answered: u64,
    /// Whether an operation ended without an answer.
    pub(super) has_errors: bool,
    max_us: u64,
    histogram: [u32; BINS],
}

impl Default for Series {
    fn default() -> Self {
        Self { interval_us: MIN_INTERVAL_US, intervals: Vec::new() }
    }
}

impl Series {
    pub(super) fn add_answer(&mut self, at_us: u64, latency_us: u64) {
        let interval = self.extend_to(at_us);
        interval.answered += 1;
        interval.max_us = interval.max_us.max(latency_us);
        let bin = ((latency_us.max(1) as f64).log2() * BINS_PER_DOUBLING) as usize;
        interval.histogram[bin.min(BINS - 1)] += 1;
    }

    pub(super) fn add_error(&mut self, at_us: u64) {
        self.extend_to(at_us).has_errors = true;
    }

    /// Returns the interval that contains `at_us`.
    fn extend_to(&mut self, at_us: u64) -> &mut Interval {
        while at_us / self.interval_us >= MAX_INTERVALS {
            self.interval_us *= 2;
            self.intervals = self.intervals.chunks(2).map(|pair| pair.iter().fold(Interval::EMPTY, merge)).collect();
        }
        let index = (at_us / self.interval_us) as usize;
        self.intervals.resize(self.intervals.len().max(index + 1), Interval::EMPTY);
        &mut self.intervals[index]
    }
}

impl Interval {
    const EMPTY: Self = Self { answered: 0, has_errors: false, max_us: 0, histogram: [0; BINS] };

    pub(super) fn max_us(&self) -> Option<u64> {
        (self.answered > 0).then_some(self.max_us)
    }

    pub(super) fn p50_us(&self) -> Option<u64> {
        let max_us = self.max_us()?;
        let mut seen = 0;
        let bin = self.histogram.iter().position(|count| {
            seen += u64::from(*count);
            seen * 2 >= self.answered
        })?;
        Some(max_us.min(((bin as f64 + 0.5) / BINS_PER_DOUBLING).exp2() as u64))
    }
}

fn merge(mut sum: Interval, other: &Interval) -> Interval {
    sum.answered += other.answered;
    sum.has_errors |= other.has_errors;
    sum.max_us = sum.max_us.max(other.max_us);
    sum.histogram.iter_mut().zip(other.histogram).for_each(|(sum, count)| *sum += count);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widening_the_intervals_keeps_counts_medians_and_maxima() {
        let mut series = Series::default();
        for (at_us, latency_us) in [(0, 1_000), (300_000, 900_000), (600_000, 2_000), (3_600_000_000, 5)] {
            series.add_answer(at_us, latency_us);
        }
        assert_eq!((series.interval_us, series.intervals.len()), (8_000_000, 451));
        let first = &series.intervals[0];
        assert_eq!((first.answered, first.max_us()), (3, Some(900_000)));
        assert!(first.p50_us().unwrap().abs_diff(2_000) <= 100, "{:?}", first.p50_us());
        assert_eq!(series.intervals[1].p50_us(), None);
    }
}
