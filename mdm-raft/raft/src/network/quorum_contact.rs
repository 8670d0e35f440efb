//! Tracks this member's last contact with a quorum. openraft only reports the last known leader, and a partitioned
//! member keeps that value indefinitely because pre-vote stops it from starting a new term.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use openraft::{Instant as _, Raft};

use crate::{openraft_types::TypeConfig, state_store::StateStore, watch::pick};

/// When this MDM was last in contact with a Raft quorum. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct QuorumContact {
    last: Arc<Mutex<Instant>>,
    has_happened: Arc<AtomicBool>,
    /// The highest commit index that a leader has sent, and when it first arrived.
    commit: Arc<Mutex<(u64, Instant)>>,
}

impl QuorumContact {
    /// Counts the MDM's startup as its last contact with a Raft quorum.
    pub(crate) fn new(now: Instant) -> Self {
        Self { last: Arc::new(Mutex::new(now)), has_happened: Arc::default(), commit: Arc::new(Mutex::new((0, now))) }
    }

    /// Records that at `at` this MDM accepted a leader's message, or a quorum accepted one of its own.
    pub(crate) fn record(&self, at: Instant) {
        let mut last = self.last();
        *last = at.max(*last);
        self.has_happened.store(true, Ordering::Relaxed);
    }

    /// Records the commit index in a leader's message.
    pub(crate) fn record_commit(&self, index: u64, at: Instant) {
        let mut commit = self.commit();
        if index > commit.0 {
            *commit = (index, at);
        }
    }

    /// Returns the time since a leader's commit index last rose, which takes a quorum.
    pub(crate) fn since_commit(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.commit().1)
    }

    /// Whether there was any contact since the startup.
    pub(crate) fn has_happened(&self) -> bool {
        self.has_happened.load(Ordering::Relaxed)
    }

    /// Like [`elapsed`](Self::elapsed), but first records a leader's latest acknowledgement by a majority.
    pub(crate) fn silence(&self, raft: &Raft<TypeConfig, StateStore>) -> Duration {
        let now = Instant::now();
        let seen = pick(&raft.metrics(), Clone::clone);
        if seen.state.is_leader() {
            let voters = seen.membership_config.membership().get_joint_config();
            if voters.iter().all(|voters| voters.iter().eq([&seen.id])) {
                // A sole Raft voter is its own majority, so it is always in contact with a quorum.
                self.record(now);
            } else if let Some(at) = seen.last_quorum_acked.and_then(|acked| now.checked_sub(acked.elapsed())) {
                self.record(at);
            }
        }
        self.elapsed(now)
    }

    /// Returns the time since this MDM's last contact with a Raft quorum.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.last())
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn commit(&self) -> MutexGuard<'_, (u64, Instant)> {
        self.commit.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_commit_index_is_evidence_of_a_quorum() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let contact = QuorumContact::new(start);
        contact.record_commit(7, at(1));
        contact.record_commit(7, at(2));
        contact.record_commit(6, at(3));
        assert_eq!(contact.since_commit(at(4)), Duration::from_secs(3));
        contact.record_commit(8, at(5));
        assert_eq!(contact.since_commit(at(5)), Duration::ZERO);
    }
}
