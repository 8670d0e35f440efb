//! Lengthens the deadline of appends to a peer that keeps missing it.
//!
//! A timeout discards what is in transit, and openraft then sends the same entries again. With a fixed deadline, a peer
//! that needs longer for one batch would never catch up. Failures are detected by heartbeats, whose deadline is fixed.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

/// 16 s are enough for the largest command at 256 KiB/s.
const MAX_DOUBLINGS: u32 = 4;

/// How often the deadline of appends to one peer has been doubled.
#[derive(Default)]
pub(super) struct DeadlineGrowth(AtomicU32);

impl DeadlineGrowth {
    pub(super) fn apply(&self, base: Duration) -> Duration {
        base * (1 << self.0.load(Ordering::Relaxed))
    }

    pub(super) fn record_timeout(&self) {
        self.0.store(MAX_DOUBLINGS.min(self.0.load(Ordering::Relaxed) + 1), Ordering::Relaxed);
    }

    /// A request without entries is quick on any link, and so proves nothing.
    pub(super) fn record_answer(&self, had_entries: bool, took: Duration, base: Duration) {
        if had_entries && took <= base {
            self.0.store(0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_doubles_up_to_a_limit_until_entries_are_stored_in_time() {
        let growth = DeadlineGrowth::default();
        let base = Duration::from_secs(1);
        let seconds = [(); 6].map(|()| {
            growth.record_timeout();
            growth.apply(base).as_secs()
        });
        assert_eq!(seconds, [2, 4, 8, 16, 16, 16]);
        growth.record_answer(false, Duration::ZERO, base);
        growth.record_answer(true, 2 * base, base);
        assert_eq!(growth.apply(base), 16 * base);
        growth.record_answer(true, base, base);
        assert_eq!(growth.apply(base), base);
    }
}
