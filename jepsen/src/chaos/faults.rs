//! Tells the workloads whether a fault is in progress.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Counts the beginnings and the ends of rounds, so it is odd during one. A round lasts until the cluster has healed.
#[derive(Default, Debug)]
pub struct Faults(AtomicU64);

impl Faults {
    pub(super) fn begin(&self) {
        self.0.fetch_or(1, SeqCst);
    }

    pub(super) fn end(&self) {
        self.0.fetch_add(1, SeqCst);
    }

    /// Whether any round has begun. Until then nothing excuses an IO error.
    pub(crate) fn have_begun(&self) -> bool {
        self.0.load(SeqCst) > 0
    }

    /// Returns the number of the round in progress, from 0.
    pub(crate) fn current(&self) -> Option<u64> {
        let count = self.0.load(SeqCst);
        (count % 2 == 1).then_some(count / 2)
    }
}
