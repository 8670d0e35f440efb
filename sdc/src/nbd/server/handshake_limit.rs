//! Limits concurrent handshakes separately from established connections. At the limit, the oldest handshake is evicted.
//!
//! A legitimate handshake takes milliseconds. So a flood of idle connections mostly evicts its own older connections,
//! rarely a legitimate handshake, and never an established connection.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// The NBD handshakes in progress, oldest first.
#[derive(Clone, Debug)]
pub(super) struct Handshakes {
    open: Arc<Mutex<InProgress>>,
    max: usize,
}

#[derive(Debug, Default)]
struct InProgress {
    next: u64,
    queue: VecDeque<(u64, CancellationToken)>,
}

/// One NBD handshake's share of the limit on concurrent handshakes. Released on drop.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    all: Handshakes,
    number: u64,
    evicted: CancellationToken,
}

impl Handshakes {
    pub(super) fn new(max: usize) -> Self {
        Self { open: Arc::default(), max: max.max(1) }
    }

    /// Takes a slot for a new NBD handshake, evicting the oldest handshake if none is free.
    pub(super) fn enter(&self) -> HandshakeSlot {
        let mut open = self.open();
        if open.queue.len() >= self.max
            && let Some((_, oldest)) = open.queue.pop_front()
        {
            oldest.cancel();
        }
        let number = open.next;
        let evicted = CancellationToken::new();
        open.next += 1;
        open.queue.push_back((number, evicted.clone()));
        HandshakeSlot { all: self.clone(), number, evicted }
    }

    pub(super) fn count(&self) -> usize {
        self.open().queue.len()
    }

    fn open(&self) -> MutexGuard<'_, InProgress> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HandshakeSlot {
    /// Returns a cancellation token that fires when this handshake is evicted to make room for a newer one.
    pub(super) fn evicted(&self) -> CancellationToken {
        self.evicted.clone()
    }

    /// Stops counting this NBD handshake against the limit on concurrent handshakes. Idempotent.
    pub(super) fn leave(&self) {
        let mut open = self.all.open();
        // The queue of NBD handshakes in progress is sorted by arrival number.
        if let Ok(at) = open.queue.binary_search_by_key(&self.number, |(number, _)| *number) {
            open.queue.remove(at);
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handshake_over_the_limit_evicts_the_oldest() {
        let handshakes = Handshakes::new(2);
        let first = handshakes.enter();
        let second = handshakes.enter();
        second.leave();
        let third = handshakes.enter();
        assert!(!first.evicted().is_cancelled());
        let fourth = handshakes.enter();
        assert!(first.evicted().is_cancelled() && !third.evicted().is_cancelled());
        drop((first, second, third, fourth));
        assert_eq!(handshakes.count(), 0);
    }
}
