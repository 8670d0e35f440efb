//! Adaptive busy polling before sleeping.
//!
//! A client at queue depth 1 sends its next request microseconds after a reply. Sleeping in between costs more than the
//! request: waking an idle CPU takes tens of microseconds in a virtual machine. An idle connection therefore polls
//! briefly, as long as that pays off, like the kernel's halt polling (Documentation/virt/guest-halt-polling.rst).
//!
//! The poller yields the CPU between polls. A CPU-bound thread would then keep it for a whole time slice, whereas a
//! sleeping thread would have been woken at once, so [`Yields`] suspends polling while the host runs such work.

use std::pin::pin;
use std::task::Context;
use std::time::Duration;

use crate::clock::MonotonicTime;

/// The default of the setting `busy_poll_us`: how long an idle thread polls before it sleeps.
pub const BUSY_POLL_US: u64 = 100;
/// Upper limit of `busy_poll_us`; longer polling only wastes CPU time.
pub const MAX_BUSY_POLL_US: u64 = 10_000;

/// A CPU yield that takes longer than this indicates that an unrelated CPU-bound thread is running.
const LONG_YIELD: Duration = Duration::from_millis(1);
/// CPU yields are suspended for this long after one was slow, which limits the time lost to other threads to a few per
/// cent.
const YIELD_PAUSE: Duration = Duration::from_millis(100);
/// After this many consecutive waits that outlasted the polling time, the next wait sleeps without polling.
const MAX_MISSES: u8 = 3;

/// The busy-polling state of one NBD connection or one thread that calls the library.
#[derive(Clone, Copy, Debug)]
pub struct BusyPoll {
    /// Maximum time to busy-poll for IO before sleeping; zero disables busy polling.
    max: Duration,
    waiting_since: Option<MonotonicTime>,
    misses: u8,
    yields: Yields,
}

impl BusyPoll {
    /// Creates a state that busy-polls for up to `max` in each wait before sleeping.
    pub fn new(max: Duration) -> Self {
        Self { max, waiting_since: None, misses: 0, yields: Yields::default() }
    }

    /// Returns whether the thread busy-polls for IO before it sleeps.
    pub fn is_enabled(&self) -> bool {
        !self.max.is_zero()
    }

    /// Called when idle; returns whether to poll again instead of sleeping. A wait shorter than `max` re-enables
    /// polling.
    pub fn should_poll(&mut self, now: MonotonicTime) -> bool {
        let since = *self.waiting_since.get_or_insert(now);
        self.misses < MAX_MISSES && now.since(since) < self.max && self.yields.may_yield(now)
    }

    /// Records that IO work arrived, which ends the current busy-polling or sleeping wait.
    pub fn record_work(&mut self, now: MonotonicTime) {
        if let Some(since) = self.waiting_since.take() {
            self.misses = if now.since(since) <= self.max { 0 } else { MAX_MISSES.min(self.misses + 1) };
        }
    }

    /// Yields the CPU to other threads between two rounds of busy polling.
    pub fn yield_cpu(&mut self) {
        self.yields.yield_cpu();
    }

    /// Reschedules this task after one poll of the sockets, letting other tasks and threads run first.
    pub fn poll_again(&mut self, context: &mut Context<'_>) {
        // The first poll of `yield_now` defers the task until the runtime has polled its sockets.
        let _pending = pin!(tokio::task::yield_now()).poll(context);
        self.yield_cpu();
    }
}

/// Yields the CPU between polls, unless a recent yield lost it to another thread for a long time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Yields {
    last_long: Option<MonotonicTime>,
}

impl Yields {
    /// Returns whether a busy-polling thread may yield the CPU again: `YIELD_PAUSE` after its last slow yield.
    pub fn may_yield(&self, now: MonotonicTime) -> bool {
        self.last_long.is_none_or(|at| now.since(at) >= YIELD_PAUSE)
    }

    /// Yields the busy-polling thread's CPU, unless a recent yield took long ([`Self::may_yield`]).
    pub fn yield_cpu(&mut self) {
        let before = MonotonicTime::now();
        if self.may_yield(before) {
            std::thread::yield_now();
            self.record_yield(before, MonotonicTime::now());
        }
    }

    fn record_yield(&mut self, from: MonotonicTime, to: MonotonicTime) {
        if to.since(from) > LONG_YIELD {
            self.last_long = Some(to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_POLL: Duration = Duration::from_micros(100);

    fn at(micros: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_micros(micros))
    }

    /// Simulates a wait from `from` to `to`; returns the microseconds spent polling.
    fn wait(busy: &mut BusyPoll, from: u64, to: u64) -> u64 {
        let polls = (from..to).take_while(|now| busy.should_poll(at(*now))).count();
        busy.record_work(at(to));
        polls as u64
    }

    #[test]
    fn a_short_wait_is_polled_throughout_and_a_long_one_up_to_the_limit() {
        let mut busy = BusyPoll::new(MAX_POLL);
        assert_eq!(wait(&mut busy, 0, 40), 40);
        assert_eq!(wait(&mut busy, 50, 5_000), 100);
    }

    #[test]
    fn long_waits_stop_polling_and_a_short_one_resumes_it() {
        let mut busy = BusyPoll::new(MAX_POLL);
        let polls: Vec<_> = (0..5).map(|n| wait(&mut busy, n * 1_000, n * 1_000 + 500)).collect();
        assert_eq!(polls, [100, 100, 100, 0, 0]);
        assert_eq!(wait(&mut busy, 10_000, 10_050), 0, "the wait slept, and was too short to resume polling");
        assert_eq!(wait(&mut busy, 11_000, 11_050), 50);
    }

    #[test]
    fn a_long_yield_is_followed_by_a_time_without_any() {
        let mut yields = Yields::default();
        yields.record_yield(at(0), at(300));
        assert!(yields.may_yield(at(301)));
        yields.record_yield(at(1_000), at(4_000));
        assert!(!yields.may_yield(at(103_999)));
        assert!(yields.may_yield(at(104_000)));
    }

    /// Next to a CPU-bound thread, polled waits are long and sleeping waits are short.
    #[test]
    fn on_a_busy_host_a_short_wait_does_not_resume_polling() {
        let mut busy = BusyPoll::new(MAX_POLL);
        busy.yields.record_yield(at(0), at(3_000));
        assert_eq!(wait(&mut busy, 3_000, 3_050) + wait(&mut busy, 4_000, 4_050), 0);
        assert_eq!(wait(&mut busy, 103_000, 103_050), 50);
    }

    #[test]
    fn a_zero_limit_disables_polling() {
        let mut busy = BusyPoll::new(Duration::ZERO);
        assert!(!busy.is_enabled());
        assert_eq!(wait(&mut busy, 0, 10) + wait(&mut busy, 20, 20) + wait(&mut busy, 30, 31), 0);
    }
}
