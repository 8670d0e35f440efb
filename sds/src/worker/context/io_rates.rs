//! A device's IOPS and throughput over the last ten seconds, from counters sampled once a second. Pure.

use std::collections::VecDeque;

use pflex_common::clock::MonotonicTime;
use pflex_proto::pb::DeviceRates;

/// The number of samples of a device's IO counters, taken once a second, that rates are averaged over.
const MAX_SAMPLES: usize = 11;

/// One sample of a device's IO counters, from which its IO rates are computed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateSample {
    pub(crate) at: MonotonicTime,
    /// A device's counters in one sample: reads, bytes read, writes, bytes written, resync bytes sent.
    pub(crate) counts: [u64; 5],
}

/// The most recent samples of one device's IO counters, from which its IO rates are computed.
#[derive(Debug, Default)]
pub(crate) struct Rates {
    samples: VecDeque<RateSample>,
}

impl Rates {
    pub(in crate::worker) fn add(&mut self, sample: RateSample) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    /// Returns a device's average IO rates; all zero until its counters have been sampled twice.
    pub(crate) fn get(&self) -> DeviceRates {
        let (Some(first), Some(last)) = (self.samples.front(), self.samples.back()) else {
            return DeviceRates::default();
        };
        let seconds = last.at.since(first.at).as_secs_f64();
        let rate = |which: usize| {
            let grown = last.counts[which].saturating_sub(first.counts[which]) as f64;
            if seconds > 0.0 { grown / seconds } else { 0.0 }
        };
        DeviceRates {
            reads_per_second: rate(0),
            read_bytes_per_second: rate(1),
            writes_per_second: rate(2),
            written_bytes_per_second: rate(3),
            resync_bytes_per_second: rate(4),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_rate_covers_only_the_most_recent_samples() {
        let mut rates = Rates::default();
        assert_eq!(rates.get(), DeviceRates::default());
        for second in 0..30_u64 {
            let reads = if second < 15 { 1000 * second } else { 15_000 + 10 * (second - 15) };
            let at = MonotonicTime::from_start(Duration::from_secs(second));
            rates.add(RateSample { at, counts: [reads, 4096 * reads, 0, 0, 7 * second] });
        }
        let rates = rates.get();
        assert_eq!((rates.reads_per_second, rates.read_bytes_per_second), (10.0, 40_960.0));
        assert_eq!((rates.writes_per_second, rates.resync_bytes_per_second), (0.0, 7.0));
    }
}
