//! How long a journal group waits for further changes.
//!
//! A flush costs as much for one change as for twenty. So under load a group first takes what waits in the sockets, and what other
//! threads on this processor are about to send. No timer is involved: on an idle machine the wait is a few system calls.

use pflex_common::busy_poll::Yields;

/// Turns of the loop that a group waits at most, so that a flood of reads cannot hold it.
const MAX_TURNS: u8 = 8;

/// See the module.
#[derive(Default)]
pub(super) struct Gathering {
    turns: u8,
    yields: Yields,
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
