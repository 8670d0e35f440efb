//! Polling the sockets for a moment before a waiting caller sleeps.
//!
//! Waking an idle processor costs a good part of a small request. So a caller with nothing to do yields the processor and looks
//! again, for up to `busy_poll_us`. A thread whose waits keep being longer sleeps at once, until one is short again.

use std::{
    cell::RefCell,
    task::Waker,
    time::{Duration, Instant},
};

/// After so many long waits in a row, polling is taken to be useless.
const MAX_MISSES: u8 = 3;

thread_local! {
    /// The waker of the call that this thread waits in. The standby thread has none, so it never polls.
    static CALLER: RefCell<Option<Waker>> = const { RefCell::new(None) };
    static HISTORY: RefCell<History> = RefCell::default();
}

/// This thread waits in a call.
pub(crate) fn wait(caller: &Waker) {
    CALLER.set(Some(caller.clone()));
}

/// The runtime is about to sleep on this thread. With a woken caller it looks at the sockets without sleeping.
pub(crate) fn before_sleep(limit: Duration) {
    if let Some(caller) = CALLER.take()
        && HISTORY.with_borrow_mut(|history| history.polls(Instant::now(), limit))
    {
        std::thread::yield_now();
        caller.wake();
    }
}

/// The call is over.
pub(crate) fn end(limit: Duration) {
    CALLER.set(None);
    HISTORY.with_borrow_mut(|history| history.end(Instant::now(), limit));
}

/// The waits of one thread. Pure.
#[derive(Default)]
struct History {
    idle_since: Option<Instant>,
    misses: u8,
}

impl History {
    fn polls(&mut self, now: Instant, limit: Duration) -> bool {
        now - *self.idle_since.get_or_insert(now) < limit && self.misses < MAX_MISSES
    }

    fn end(&mut self, now: Instant, limit: Duration) {
        if let Some(since) = self.idle_since.take() {
            self.misses = if now - since < limit { 0 } else { MAX_MISSES.min(self.misses + 1) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_bounded_stops_after_long_waits_and_resumes_after_a_short_one() {
        let (mut history, start, limit) = (History::default(), Instant::now(), Duration::from_micros(100));
        let at = |micros| start + Duration::from_micros(micros);
        let polled = [40, 500, 500, 500, 500, 40, 40].map(|wait| {
            let polled = (0..wait).take_while(|now| history.polls(at(*now), limit)).count();
            history.end(at(wait), limit);
            polled
        });
        assert_eq!(polled, [40, 100, 100, 100, 0, 0, 40]);
        assert!(!History::default().polls(start, Duration::ZERO));
    }
}
