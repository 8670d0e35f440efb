//! The pause between attempts to reach an MDM.
//!
//! The pause is a fixed share of the outage so far, so it adds only that share to a failover of any length. A pause
//! that doubles with each attempt can add as much again as the failover took.

use std::time::Duration;

use rand::RngExt as _;
use tokio::time::Instant;

/// The pause is the outage so far divided by this.
const OUTAGE_PER_PAUSE: u32 = 6;
/// The longest pause before jitter. It limits the load during a long outage, and must stay far below the 3 s in which a
/// new leader expects every server's heartbeat.
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// A jittered backoff that grows with the time since the first failure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backoff {
    min_pause: Duration,
    failing_since: Option<Instant>,
}

impl Backoff {
    /// For a unary call, whose latency includes the pause.
    pub(crate) const CALL: Self = Self { min_pause: Duration::from_millis(10), failing_since: None };
    /// For a stream. Thousands break at once when an MDM dies, and must not slow the election, which takes up to
    /// about 100 ms.
    pub(crate) const STREAM: Self = Self { min_pause: Duration::from_millis(100), failing_since: None };

    /// Records a failure, and returns the time since the first one.
    pub(crate) fn record_failure(&mut self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.failing_since.get_or_insert(now))
    }

    /// Records a failure, and returns the pause before the next attempt, without jitter.
    pub(crate) fn pause(&mut self, now: Instant) -> Duration {
        (self.record_failure(now) / OUTAGE_PER_PAUSE).clamp(self.min_pause, MAX_PAUSE)
    }

    /// Ends the outage.
    pub(crate) const fn reset(&mut self) {
        self.failing_since = None;
    }
}

/// Returns 0.5 to 1.5 times `pause`, so that processes that lost the same MDM do not retry in step.
pub(crate) fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(rand::rng().random_range(0.5..1.5))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the retries in an outage of this length; the last one succeeds.
    fn retries(mut backoff: Backoff, outage: Duration) -> Vec<Duration> {
        let start = Instant::now();
        let mut elapsed = Duration::ZERO;
        let mut times = Vec::new();
        while elapsed < outage {
            elapsed += backoff.pause(start + elapsed);
            times.push(elapsed);
        }
        times
    }

    #[test]
    fn a_call_adds_at_most_a_sixth_to_a_failover() {
        for outage in (60..3_000).step_by(7).map(Duration::from_millis) {
            let served_at = *retries(Backoff::CALL, outage).last().unwrap();
            assert!(served_at <= outage + outage / 6, "{served_at:?} after an outage of {outage:?}");
        }
    }

    #[test]
    fn a_long_outage_gets_fewer_than_four_retries_a_second() {
        for backoff in [Backoff::CALL, Backoff::STREAM] {
            let count = retries(backoff, Duration::from_secs(60)).len();
            assert!((200..240).contains(&count), "{count} retries in a minute");
        }
    }

    #[test]
    fn the_next_outage_begins_with_the_shortest_pause() {
        let mut backoff = Backoff::STREAM;
        let start = Instant::now();
        let first = backoff.pause(start);
        assert_eq!(backoff.pause(start + Duration::from_secs(60)), MAX_PAUSE);
        backoff.reset();
        assert_eq!(backoff.pause(start + Duration::from_secs(61)), first);
    }
}
