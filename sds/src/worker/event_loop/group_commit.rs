//! Group commit: how long a journal batch waits for further changes.
//!
//! A flush costs as much for one change as for twenty. Under load a batch therefore first collects the requests waiting
//! in the sockets, and those that other threads on this CPU are about to send. There is no timer: on an idle machine
//! the wait is a few system calls.

use pflex_common::busy_poll::Yields;

/// Maximum number of turns that a batch waits, so that a flood of reads cannot delay it indefinitely.
const MAX_TURNS: u8 = 4;

/// Tracks how long a journal commit is delayed so that further changes can join its batch.
#[derive(Default)]
pub(crate) struct GroupCommit {
    turns: u8,
    has_yielded: bool,
    yields: Yields,
}

impl GroupCommit {
    /// Returns whether the batch waits for another turn. It yields the CPU in the first turn without input, and ends
    /// in the second.
    pub(crate) fn waits(&mut self, may_batch: bool, has_input: bool) -> bool {
        if !may_batch || self.turns == MAX_TURNS || (!has_input && self.has_yielded) {
            self.turns = 0;
            self.has_yielded = false;
            return false;
        }
        self.turns += 1;
        if !has_input {
            self.has_yielded = true;
            self.yields.yield_cpu();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_for_at_most_four_turns_and_for_one_without_input() {
        let mut gathering = GroupCommit::default();
        let ended: Vec<_> = (0..17).filter(|turn| !gathering.waits(*turn != 7, *turn < 13)).collect();
        assert_eq!(ended, [4, 7, 12, 14, 16]);
    }
}
