//! Limits a device's seals for space by how short the space is. Pure.
//!
//! A seal takes space before it frees more. Seals that began at full speed would therefore deepen the shortage, and
//! starve the writers for seconds. This way they settle at the rate that the writers need.

use std::time::Duration;

use crate::replication::{Time, limits::MAX_SEALS};

/// How often the seals in flight double, from the first shortage to where writers are slowed.
const DOUBLINGS: f64 = 6.0;
/// So that one slow seal does not hold up the next ones.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// How many seals may be in flight on average.
#[derive(Debug, Default)]
pub(super) struct SealRate {
    /// `None`: as many as possible.
    in_flight: Option<f64>,
    /// When the last seal ended, and how long it took.
    last: (Time, Duration),
}

impl SealRate {
    /// `shortage` rises from 0 to 1 where writers are slowed. `None` lifts the limit.
    pub(super) fn set_shortage(&mut self, shortage: Option<f64>) {
        self.in_flight = shortage.map(|shortage| MAX_SEALS as f64 * (DOUBLINGS * (shortage - 1.0)).exp2());
    }

    pub(super) fn on_end(&mut self, started_at: Time, now: Time) {
        self.last = (now, now.since(started_at));
    }

    /// Returns whether a seal may start beside those that are `running`.
    pub(super) fn allows(&self, now: Time, running: usize) -> bool {
        let (ended_at, took) = self.last;
        match self.in_flight {
            None => running < MAX_SEALS,
            Some(limit @ 1.0..) => running < limit as usize,
            Some(share) => running == 0 && now.since(ended_at) >= took.mul_f64(1.0 / share - 1.0).min(MAX_PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the seals of 10 ms that start in 8 s.
    fn seals(shortage: Option<f64>) -> usize {
        let mut rate = SealRate::default();
        let mut running = Vec::new();
        let mut count = 0;
        rate.set_shortage(shortage);
        for now in (0..800).map(|step| Time(0).plus(Duration::from_millis(10 * step))) {
            running.drain(..).for_each(|started_at| rate.on_end(started_at, now));
            while rate.allows(now, running.len()) {
                running.push(now);
                count += 1;
            }
        }
        count
    }

    #[test]
    fn the_rate_rises_with_the_shortage_and_is_full_before_writers_are_slowed() {
        assert_eq!([0.0, 0.5, 1.0].map(Some).map(seals), [100, 800, 6400]);
        assert_eq!(seals(None), 6400);
    }
}
