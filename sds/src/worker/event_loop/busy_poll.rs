//! Busy polling: the data thread polls briefly for the next event before it sleeps.
//!
//! A small request wakes its threads several times, and waking an idle CPU costs more than handling the event. So while
//! a lone request waits for the disk or a replica, the thread polls for `busy_poll_us` after each IO event. It yields to
//! any other runnable thread, and does not poll at all on a host that is busy with other work.
//!
//! It does not poll for the next request, which probably goes to another device, nor under concurrent requests, which
//! need the CPU time more.

use std::{mem, time::Duration};

use pflex_common::{busy_poll::Yields, clock::MonotonicTime};

/// How many times longer to poll while a journal write is pending: a flush takes that long on a fast disk.
const WRITE_POLL_FACTOR: u32 = 5;
/// Polling resumes this many IO events after the last concurrent requests.
const QUIET_EVENTS: u8 = 32;

/// The busy polling state of a data thread.
pub(crate) struct BusyPoll {
    /// How long the event loop busy-polls after an IO event before it sleeps; zero disables polling.
    period: Duration,
    /// An IO event has occurred since the event loop was last idle.
    has_event: bool,
    polling_since: Option<MonotonicTime>,
    /// The multiple of `period` that the requests in flight justify.
    factor: u32,
    /// The IO events left until polling resumes.
    paused_for: u8,
    yields: Yields,
}

impl BusyPoll {
    pub(crate) fn new(period: Duration) -> Self {
        Self { period, has_event: false, polling_since: None, factor: 0, paused_for: 0, yields: Yields::default() }
    }

    /// Records an IO event, which restarts the event loop's busy polling period.
    pub(crate) const fn note_event(&mut self) {
        self.has_event = true;
        self.paused_for = self.paused_for.saturating_sub(1);
    }

    /// Records how many client requests and changes of the store are in flight.
    pub(crate) const fn set_load(&mut self, requests: usize, changes: u64) {
        if requests > 1 || changes > 1 {
            self.paused_for = QUIET_EVENTS;
        }
        self.factor = match (self.paused_for, requests, changes) {
            (1.., _, _) | (_, 0, 0) => 0,
            (_, _, 0) => 1,
            _ => WRITE_POLL_FACTOR,
        };
    }

    /// Returns whether the idle loop polls its sources again instead of sleeping.
    pub(crate) fn polls_again(&mut self) -> bool {
        self.should_poll(MonotonicTime::now())
    }

    /// Lets other threads run between two polls.
    pub(crate) fn yield_cpu(&mut self) {
        self.yields.yield_cpu();
    }

    fn should_poll(&mut self, now: MonotonicTime) -> bool {
        if mem::take(&mut self.has_event) {
            self.polling_since = Some(now);
        }
        let period = self.period.saturating_mul(self.factor);
        self.polling_since.is_some_and(|since| now.since(since) < period) && self.yields.may_yield(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_micros(micros))
    }

    /// Returns for how many microseconds the thread polls after an event that leaves this load.
    fn polled(polling: &mut BusyPoll, requests: usize, changes: u64) -> usize {
        polling.note_event();
        polling.set_load(requests, changes);
        (1_000..5_000).filter(|now| polling.should_poll(at(*now))).count()
    }

    #[test]
    fn polling_lasts_only_for_the_configured_period_and_only_for_a_lone_request() {
        let cases =
            [(100, 1, 0, 100), (100, 1, 1, 500), (100, 0, 1, 500), (0, 1, 1, 0), (100, 0, 0, 0), (100, 2, 0, 0)];
        for (period, requests, changes, expected) in cases {
            let mut polling = BusyPoll::new(Duration::from_micros(period));
            assert!(!polling.should_poll(at(0)), "an idle device sleeps");
            assert_eq!(polled(&mut polling, requests, changes), expected, "{requests} requests, {changes} changes");
        }
    }

    #[test]
    fn polling_resumes_some_events_after_concurrent_requests() {
        let mut polling = BusyPoll::new(Duration::from_micros(100));
        assert_eq!(polled(&mut polling, 0, 2), 0);
        assert_eq!((1..100).find(|_| polled(&mut polling, 1, 0) > 0), Some(QUIET_EVENTS));
    }
}
