//! A lock-free latency histogram with one writer and any number of readers.
//!
//! Each power of two from 1 µs to 2^32 µs has four buckets, so a reading is at most 25 % too high. Counters only grow;
//! subtract two snapshots to measure an interval.

use std::{
    collections::BTreeMap,
    fmt,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use pflex_proto::pb;

/// Latency histogram buckets per power of two.
const SUB_BUCKETS: u64 = 4;
const BUCKETS: usize = (33 * SUB_BUCKETS) as usize;

/// A latency histogram with logarithmic buckets.
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| AtomicU64::new(0)), sum_us: AtomicU64::new(0) }
    }
}

impl fmt::Debug for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.snapshot().fmt(f)
    }
}

/// A latency histogram at one moment. Empty buckets are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The sum of all latencies in the histogram, in microseconds.
    pub sum_us: u64,
    /// The latency histogram's buckets as (upper bound in microseconds, count), in ascending order.
    pub buckets: Vec<(u64, u64)>,
}

impl Histogram {
    /// Records one latency in the histogram.
    pub fn record(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX).min(u64::from(u32::MAX));
        self.buckets[bucket_of(us)].fetch_add(1, Relaxed);
        self.sum_us.fetch_add(us, Relaxed);
    }

    /// Returns the latency histogram's current bucket counts and sum.
    pub fn snapshot(&self) -> Snapshot {
        let counts = self.buckets.iter().map(|count| count.load(Relaxed)).enumerate();
        let buckets = counts.filter(|(_, count)| *count > 0).map(|(bucket, count)| (upper_bound(bucket), count));
        Snapshot { buckets: buckets.collect(), sum_us: self.sum_us.load(Relaxed) }
    }
}

impl From<&pb::Latency> for Snapshot {
    fn from(latency: &pb::Latency) -> Self {
        let buckets = latency.buckets.iter().map(|bucket| (bucket.most_us, bucket.count)).collect();
        Self { sum_us: latency.sum_us, buckets }
    }
}

impl Snapshot {
    /// Returns the histogram that holds the samples of all `parts`.
    pub fn merge(parts: impl IntoIterator<Item = Self>) -> Self {
        let mut buckets = BTreeMap::<u64, u64>::new();
        let mut sum_us = 0_u64;
        for part in parts {
            sum_us = sum_us.saturating_add(part.sum_us);
            for (bound_us, count) in part.buckets {
                let total = buckets.entry(bound_us).or_default();
                *total = total.saturating_add(count);
            }
        }
        Self { sum_us, buckets: buckets.into_iter().collect() }
    }

    /// Returns the number of latency samples in the histogram.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum()
    }

    /// Returns the latency in microseconds at quantile `quantile` (0 to 1), or `None` if there are no samples.
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let rank = (quantile.clamp(0.0, 1.0) * self.count() as f64).ceil().max(1.0) as u64;
        let mut seen = 0;
        let found = self.buckets.iter().find(|(_, count)| {
            seen += count;
            seen >= rank
        });
        found.map(|(bound_us, _)| *bound_us)
    }

    /// Returns the samples recorded since `earlier`, a snapshot of the same histogram.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let before = |bound_us: u64| {
            let found = earlier.buckets.binary_search_by_key(&bound_us, |(bucket, _)| *bucket);
            found.map_or(0, |index| earlier.buckets[index].1)
        };
        let left = self.buckets.iter().map(|(bound_us, count)| (*bound_us, count.saturating_sub(before(*bound_us))));
        Self {
            sum_us: self.sum_us.saturating_sub(earlier.sum_us),
            buckets: left.filter(|(_, count)| *count > 0).collect(),
        }
    }
}

/// Returns the bucket of a latency. Values below `SUB_BUCKETS` get a bucket each; otherwise the two bits after the
/// leading one select the quarter of the power of two.
fn bucket_of(us: u64) -> usize {
    if us < SUB_BUCKETS {
        return us as usize;
    }
    let power = u64::from(us.ilog2());
    let quarter = (us >> (power - 2)) & (SUB_BUCKETS - 1);
    ((power - 1) * SUB_BUCKETS + quarter) as usize
}

fn upper_bound(bucket: usize) -> u64 {
    let bucket = bucket as u64;
    if bucket < SUB_BUCKETS {
        return bucket;
    }
    let power = bucket / SUB_BUCKETS + 1;
    let quarter = bucket % SUB_BUCKETS;
    (1 << power) + ((quarter + 1) << (power - 2)) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_number_is_in_the_bucket_that_ends_not_far_above_it() {
        let numbers = (0..100_000).chain((5..32).flat_map(|power| [(1 << power) - 1, 1 << power, (1 << power) + 1]));
        for us in numbers.chain([u64::from(u32::MAX)]) {
            let bucket = bucket_of(us);
            let bound_us = upper_bound(bucket);
            assert!(bound_us >= us && bound_us <= us + us / 4, "{us} is in the bucket up to {bound_us}");
            assert!(bucket == 0 || upper_bound(bucket - 1) < us, "{us} belongs in an earlier bucket");
        }
    }

    #[test]
    fn quantiles_and_intervals_are_those_of_what_was_recorded() {
        let histogram = Histogram::default();
        assert_eq!(histogram.snapshot().quantile_us(0.5), None);
        (0..99).for_each(|_| histogram.record(Duration::from_micros(100)));
        let before = histogram.snapshot();
        histogram.record(Duration::from_secs(1 << 40));
        let all = histogram.snapshot();
        assert_eq!((all.count(), all.quantile_us(0.99), all.quantile_us(0.0)), (100, Some(111), Some(111)));
        assert!(
            all.quantile_us(1.0).is_some_and(|most| most >= u64::from(u32::MAX)),
            "values beyond the range fall into the last bucket"
        );
        let after = all.since(&before);
        assert_eq!((after.count(), after.sum_us), (1, u64::from(u32::MAX)));
        assert_eq!(all.since(&all), Snapshot::default());
    }
}
