//! Exponential retry backoff: 1 s, doubling to 60 s. Jitter shortens each delay by up to a quarter, so that the PGs of
//! a full device do not all retry at once.

use std::time::Duration;

use super::limits::{MAX_RESYNC_RETRY, RESYNC_RETRY};

/// Counts consecutive failures, from which the next retry delay follows.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Records a failed attempt and returns how long to back off before the retry. `jitter` is uniformly random.
    pub(super) fn next_delay(&mut self, jitter: u16) -> Duration {
        let pause = self.next_delay_within(RESYNC_RETRY, MAX_RESYNC_RETRY);
        pause - pause / 4 * u32::from(jitter) / u32::from(u16::MAX)
    }

    /// Records a failed attempt and returns the backoff delay, from `first` up to `max`, without jitter.
    pub(super) fn next_delay_within(&mut self, first: Duration, max: Duration) -> Duration {
        let pause = first.saturating_mul(1 << self.failures.min(16)).min(max);
        self.failures = self.failures.saturating_add(1);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_to_a_minute_and_jitter_takes_up_to_a_quarter() {
        let mut late = Backoff::default();
        let mut early = Backoff::default();
        let pauses: Vec<_> = (0..9).map(|_| late.next_delay(0).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
        let first = Duration::from_millis(50);
        let max = Duration::from_secs(5);
        let mut refused = Backoff::default();
        let pauses: Vec<_> = (0..9).map(|_| refused.next_delay_within(first, max).as_millis()).collect();
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
        let pauses: Vec<_> = (0..7).map(|_| early.next_delay(u16::MAX).as_millis()).collect();
        assert_eq!(pauses, [750, 1_500, 3_000, 6_000, 12_000, 24_000, 45_000]);
    }
}
