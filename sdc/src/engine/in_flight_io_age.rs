//! Tracks the start times of operations in flight, so that a hung operation is visible before it completes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A set of operations in flight. It grows to the deepest queue seen, which the NBD server or client library bounds.
#[derive(Debug, Default)]
pub struct InFlight(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    started: Vec<Option<Instant>>,
    free: Vec<usize>,
}

/// Keeps one operation in the set until it is dropped, so a cancelled operation leaves too.
#[derive(Debug)]
pub(super) struct InFlightGuard<'a> {
    set: &'a InFlight,
    slot: usize,
}

impl InFlight {
    pub(super) fn enter(&self, started: Instant) -> InFlightGuard<'_> {
        let mut slots = self.slots();
        let slot = slots.free.pop().unwrap_or_else(|| {
            slots.started.push(None);
            slots.started.len() - 1
        });
        slots.started[slot] = Some(started);
        InFlightGuard { set: self, slot }
    }

    /// Returns the age of the oldest IO operation in flight; zero if there is none.
    pub fn oldest(&self, now: Instant) -> Duration {
        self.slots().started.iter().flatten().min().map_or(Duration::ZERO, |at| now.saturating_duration_since(*at))
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut slots = self.set.slots();
        slots.started[self.slot] = None;
        slots.free.push(self.slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unfinished_operation_counts_and_slots_are_reused() {
        let set = InFlight::default();
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let first = set.enter(at(0));
        let second = set.enter(at(4));
        assert_eq!(set.oldest(at(10)).as_secs(), 10);
        drop(first);
        let third = set.enter(at(9));
        assert_eq!((set.oldest(at(10)).as_secs(), set.slots().started.len()), (6, 2));
        drop((second, third));
        assert_eq!(set.oldest(at(10)), Duration::ZERO);
    }
}
