//! How long a journal group waits for further changes.
//!
//! A flush costs as much for one change as for twenty. So under load a group first takes what waits in the sockets, and what other
//! threads on this processor are about to send. No timer is involved: on an idle machine the wait is a few system calls.

use std::time::Duration;

use pflex_common::clock::MonotonicTime;

/// Turns of the loop that a group waits at most, so that a flood of reads cannot hold it.
const MAX_TURNS: u8 = 8;
/// A thread that keeps the processor for longer is busy with something else than our requests.
const LONG_YIELD: Duration = Duration::from_millis(1);
/// After a long yield there is none for this time, so that such a thread takes only a few per cent.
const YIELD_PAUSE: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Default)]
pub(super) struct Gathering {
    turns: u8,
    last_long_yield: Option<MonotonicTime>,
}

impl Gathering {
    /// Counts a turn of the loop; returns whether the group has waited for too many.
    pub(super) const fn is_overdue(&mut self, group_waits: bool) -> bool {
        let is_overdue = group_waits && self.turns == MAX_TURNS;
        self.turns = if group_waits && !is_overdue { self.turns + 1 } else { 0 };
        is_overdue
    }

    /// Returns when the connections' tasks have read what there is. The runtime polls the sockets at each of its yields.
    pub(super) async fn read_sockets(&mut self) {
        tokio::task::yield_now().await;
        let before = MonotonicTime::now();
        if self.may_yield(before) {
            std::thread::yield_now();
            self.yielded(before, MonotonicTime::now());
        }
        tokio::task::yield_now().await;
    }

    fn may_yield(&self, now: MonotonicTime) -> bool {
        self.last_long_yield.is_none_or(|at| now.since(at) >= YIELD_PAUSE)
    }

    fn yielded(&mut self, from: MonotonicTime, to: MonotonicTime) {
        if to.since(from) > LONG_YIELD {
            self.last_long_yield = Some(to);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_waits_for_eight_turns_at_most() {
        let mut gathering = Gathering::default();
        let overdue: Vec<_> = (0..30).filter(|turn| gathering.is_overdue(*turn != 12)).collect();
        assert_eq!(overdue, [8, 21]);
    }

    #[test]
    fn a_long_yield_is_followed_by_a_time_without_any() {
        let (mut gathering, at) =
            (Gathering::default(), |micros| MonotonicTime::from_start(Duration::from_micros(micros)));
        gathering.yielded(at(0), at(300));
        assert!(gathering.may_yield(at(301)));
        gathering.yielded(at(1_000), at(4_000));
        assert!(!gathering.may_yield(at(103_999)));
        assert!(gathering.may_yield(at(104_000)));
    }
}
