//! Tracks this member's last contact with a quorum. openraft only reports the last known leader, and a partitioned
//! member keeps that value indefinitely because pre-vote stops it from starting a new term.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// When this MDM was last in contact with a Raft quorum. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct QuorumContact(Arc<Mutex<Instant>>);

impl QuorumContact {
    /// Counts the MDM's startup as its last contact with a Raft quorum.
    pub(crate) fn new(now: Instant) -> Self {
        Self(Arc::new(Mutex::new(now)))
    }

    /// Records that at `at` this MDM accepted a leader's message, or a quorum accepted one of its own.
    pub(crate) fn record(&self, at: Instant) {
        let mut last = self.last();
        *last = at.max(*last);
    }

    /// Returns the time since this MDM's last contact with a Raft quorum.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.last())
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
