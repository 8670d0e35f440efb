//! A leader that cannot commit has no quorum, although the members answer: the disk of one that it needs may hang. It
//! can renew no IO token, so its timestamps must stop, or they would keep the grace from beginning (safety rule S41).

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::Raft;

use crate::{openraft_types::TypeConfig, state_store::StateStore, watch::pick};

/// Longer than a disk's retries of a bad sector, and much shorter than the life that a token has left.
pub(super) const MAX_COMMIT_WAIT: Duration = Duration::from_secs(10);

/// The log entry that has waited too long for its commit. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct CommitStall(Arc<AtomicU64>);

impl CommitStall {
    /// Begins a stall that ends when entry `index` is applied; `None` ends it now.
    pub(super) fn set(&self, index: Option<u64>) {
        self.0.store(index.map_or(0, |index| index + 1), Ordering::Relaxed);
    }

    pub(super) fn is_on(&self, raft: &Raft<TypeConfig, StateStore>) -> bool {
        let stalled = self.0.load(Ordering::Relaxed).checked_sub(1);
        stalled.is_some() && stalled == first_unapplied(raft)
    }
}

/// Returns the index of the first entry that is in the log, but not applied.
pub(super) fn first_unapplied(raft: &Raft<TypeConfig, StateStore>) -> Option<u64> {
    let (last, applied) = pick(&raft.data_metrics(), |seen| (seen.last_log, seen.last_applied));
    let next = applied.map_or(0, |applied| applied.index + 1);
    last.is_some_and(|last| last.index >= next).then_some(next)
}
