//! Group commit: how long a journal batch waits for further changes.
//!
//! A flush costs as much for one change as for twenty. Under load a batch therefore first collects the requests waiting
//! in the sockets, and those that other threads on this CPU are about to send. There is no timer: on an idle machine
//! the wait is a few system calls.

use pflex_common::busy_poll::Yields;

/// Maximum number of loop iterations that a batch waits, so that a flood of reads cannot delay it indefinitely.
const MAX_TURNS: u8 = 8;

/// The state of a journal batch's wait for further changes.
#[derive(Default)]
pub(super) struct Gathering {
    turns: u8,
    yields: Yields,
}

impl Gathering {
    /// Counts a loop iteration. Returns whether the batch has waited for too many.
    pub(super) const fn is_overdue(&mut self, group_waits: bool) -> bool {
        let is_overdue = group_waits && self.turns == MAX_TURNS;
        self.turns = if group_waits && !is_overdue { self.turns + 1 } else { 0 };
        is_overdue
    }

    /// Yields until the connection tasks have read the available data. The runtime polls the sockets at each yield.
    pub(super) async fn read_sockets(&mut self) {
        tokio::task::yield_now().await;
        self.yields.give_way();
        tokio::task::yield_now().await;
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
}
