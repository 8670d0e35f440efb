//! Busy polling: the data thread polls briefly for the next event before it sleeps.
//!
//! A small request wakes its threads several times, and waking an idle CPU costs more than handling the event. So after
//! an IO event the thread keeps polling for `busy_poll_us`. It yields to any other runnable thread, and does not poll
//! at all on a host that is busy with other work.

use std::{future::pending, mem, time::Duration};

use pflex_common::{busy_poll::Yields, clock::MonotonicTime};

/// The busy polling state of a data thread.
pub(super) struct Polling {
    /// How long to poll after an event; zero disables polling.
    most: Duration,
    /// An IO event has occurred since the event loop was last idle.
    has_event: bool,
    looking_since: Option<MonotonicTime>,
    yields: Yields,
}

impl Polling {
    pub(super) fn new(most: Duration) -> Self {
        Self { most, has_event: false, looking_since: None, yields: Yields::default() }
    }

    /// Records an IO event, which restarts the polling period.
    pub(super) const fn note_event(&mut self) {
        self.has_event = true;
    }

    /// Keeps the idle runtime polling its sockets until the polling period ends. Never returns. Cancel-safe.
    pub(super) async fn keep_awake(&mut self) {
        while self.looks_again(MonotonicTime::now()) {
            // First the connections send what the loop has queued, and the runtime polls the sockets.
            tokio::task::yield_now().await;
            self.yields.give_way();
        }
        pending().await
    }

    fn looks_again(&mut self, now: MonotonicTime) -> bool {
        if mem::take(&mut self.has_event) {
            self.looking_since = Some(now);
        }
        self.looking_since.is_some_and(|since| now.since(since) < self.most) && self.yields.may_yield(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_micros(micros))
    }

    #[test]
    fn it_looks_only_for_the_set_time_after_an_event() {
        for (most, expected) in [(100, 100), (0, 0)] {
            let mut polling = Polling::new(Duration::from_micros(most));
            assert!(!polling.looks_again(at(0)), "an idle device sleeps");
            polling.note_event();
            assert_eq!((1_000..5_000).filter(|now| polling.looks_again(at(*now))).count(), expected);
        }
    }
}
