//! Estimates when a stack was last written, because rows have a version but no time.
//!
//! An estimate is never above the true age, so a hot stack is never taken for a cold one.

use std::time::Duration;

/// Enough to know ages from a second to a day within about a third.
const MAX_SAMPLES: usize = 64;

/// Samples of a PG's newest version `V`. Times count from any fixed moment.
#[derive(Clone, Debug)]
pub struct WriteAges<V> {
    /// Versions and times both ascend.
    samples: Vec<(V, Duration)>,
}

impl<V> Default for WriteAges<V> {
    fn default() -> Self {
        Self { samples: Vec::new() }
    }
}

impl<V: Ord> WriteAges<V> {
    /// Notes that the PG has ordered everything up to `newest` by `now`.
    pub fn record(&mut self, newest: V, now: Duration) {
        if self.samples.last().is_some_and(|(version, time)| *version >= newest || *time > now) {
            return;
        }
        self.samples.push((newest, now));
        if self.samples.len() > MAX_SAMPLES {
            // Without a sample, its versions count as written at the next one. Drop the one that matters least.
            let error = |i: usize| {
                let before = self.samples[i - 1].1;
                let after = self.samples[i + 1].1;
                (after - before).as_micros() * 1024 / (now - before).as_micros().max(1)
            };
            let least = (1..MAX_SAMPLES).min_by_key(|i| error(*i)).expect("there are inner samples");
            self.samples.remove(least);
        }
    }

    /// Returns how long ago `version` was written, at least. What precedes the samples is as old as the first.
    pub fn age(&self, version: V, now: Duration) -> Duration {
        let next = self.samples.partition_point(|(sampled, _)| *sampled < version);
        self.samples.get(next).map_or(Duration::ZERO, |(_, time)| now.saturating_sub(*time))
    }
}
