//! Group commit: how long a journal batch waits for further changes.
//!
//! A flush costs as much for one change as for twenty. Under load a batch therefore first collects the requests waiting
//! in the sockets, and those that other threads on this CPU are about to send. There is no timer: on an idle machine
//! the wait is a few system calls.

use pflex_common::busy_poll::Yields;

/// Maximum number of loop iterations that a batch waits, so that a flood of reads cannot delay it indefinitely.
const MAX_ITERATIONS: u8 = 8;

/// Tracks how long a journal commit is delayed so that further changes can join its batch.
#[derive(Default)]
pub(crate) struct GroupCommit {
    iterations: u8,
    yields: Yields,
}

impl GroupCommit {
    /// Counts an event loop iteration. Returns whether the journal batch has waited too many for further changes.
    pub(crate) const fn is_overdue(&mut self, batch_waits: bool) -> bool {
        let is_overdue = batch_waits && self.iterations == MAX_ITERATIONS;
        self.iterations = if batch_waits && !is_overdue { self.iterations + 1 } else { 0 };
        is_overdue
    }

    /// Yields until the connection tasks have read the available data. The runtime polls the sockets at each yield.
    pub(crate) async fn read_sockets(&mut self) {
        tokio::task::yield_now().await;
        self.yields.yield_cpu();
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_for_at_most_eight_iterations() {
        let mut gathering = GroupCommit::default();
        let overdue: Vec<_> = (0..30).filter(|turn| gathering.is_overdue(*turn != 12)).collect();
        assert_eq!(overdue, [8, 21]);
    }
}
