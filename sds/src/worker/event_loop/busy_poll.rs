//! Busy polling: the data thread polls briefly for the next event before it sleeps.
//!
//! A small request wakes its threads several times, and waking an idle CPU costs more than handling the event. So after
//! an IO event the thread keeps polling for `busy_poll_us`. It yields to any other runnable thread, and does not poll
//! at all on a host that is busy with other work.

use std::{future::pending, mem, time::Duration};

use pflex_common::{busy_poll::Yields, monotonic_and_log_time::MonotonicTime};

/// How many times longer to poll while a journal write is pending: a flush takes that long on a fast disk.
const WRITE_POLL_FACTOR: u32 = 5;

/// The busy polling state of a data thread.
pub(crate) struct BusyPoll {
    /// How long the event loop busy-polls after an IO event before it sleeps; zero disables polling.
    period: Duration,
    /// An IO event has occurred since the event loop was last idle.
    has_event: bool,
    polling_since: Option<MonotonicTime>,
    yields: Yields,
}

impl BusyPoll {
    pub(crate) fn new(period: Duration) -> Self {
        Self { period, has_event: false, polling_since: None, yields: Yields::default() }
    }

    /// Records an IO event, which restarts the event loop's busy polling period.
    pub(crate) const fn note_event(&mut self) {
        self.has_event = true;
    }

    /// Keeps the idle runtime polling its sockets until the polling period ends. Never returns. Cancel-safe.
    pub(crate) async fn keep_awake(&mut self, is_writing: bool) {
        while self.should_poll(MonotonicTime::now(), is_writing) {
            // Yield first, so that the connection tasks send the queued frames and the runtime polls the sockets.
            tokio::task::yield_now().await;
            self.yields.yield_cpu();
        }
        pending().await
    }

    fn should_poll(&mut self, now: MonotonicTime, is_writing: bool) -> bool {
        if mem::take(&mut self.has_event) {
            self.polling_since = Some(now);
        }
        let period = self.period.saturating_mul(if is_writing { WRITE_POLL_FACTOR } else { 1 });
        self.polling_since.is_some_and(|since| now.since(since) < period) && self.yields.may_yield(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_micros(micros))
    }

    #[test]
    fn polling_lasts_only_for_the_configured_period_after_an_event() {
        for (period, is_writing, expected) in [(100, false, 100), (100, true, 500), (0, true, 0)] {
            let mut polling = BusyPoll::new(Duration::from_micros(period));
            assert!(!polling.should_poll(at(0), is_writing), "an idle device sleeps");
            polling.note_event();
            assert_eq!((1_000..5_000).filter(|now| polling.should_poll(at(*now), is_writing)).count(), expected);
        }
    }
}
