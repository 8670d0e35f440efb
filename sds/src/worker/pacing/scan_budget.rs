//! Limits the work that purging or merging does in a tick, and spreads it over event loop iterations.

use crate::store::Store;

/// Changes per tick while the pacer pauses: 1.25 GiB of chunks a second, and 64 journal records of 100 bytes at a time.
const PAUSED_CHANGES: u64 = 64;
/// Changes per tick otherwise: 10 GiB of chunks a second.
const CHANGES: u64 = 512;
/// A large device gets enough changes per tick to touch each of its units within this many ticks: 55 minutes.
const TICKS_PER_DEVICE: u64 = 1 << 16;
/// Each step examines up to 64 chunks, and is repeated if it had to wait for rows. So a job scans several times faster
/// than it may change chunks.
const CHANGES_PER_STEP: u64 = 4;

/// What one background job may still do in this tick.
#[derive(Debug, Default)]
pub(crate) struct ScanBudget {
    changes: u64,
    steps: u64,
    has_work: bool,
    /// The store's unfinished changes when the current step began.
    unfinished: u64,
}

impl ScanBudget {
    /// Begins a tick.
    pub(crate) fn renew(&mut self, store: &Store, is_paused: bool) {
        let by_size = u64::from(store.stats().units_total) / TICKS_PER_DEVICE;
        self.changes = by_size.max(if is_paused { PAUSED_CHANGES } else { CHANGES });
        self.steps = self.changes / CHANGES_PER_STEP;
        self.has_work = true;
    }

    /// Returns whether the next step has nothing to wait for, so that the event loop should not sleep.
    pub(crate) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Returns whether the job may take a step now, which [`Self::end_step`] must follow. Each tick has one step even
    /// if other scans keep rows in flight all the time.
    pub(crate) fn begin_step(&mut self, store: &Store) -> bool {
        let is_ready = std::mem::take(&mut self.has_work) || (self.steps > 0 && !store.is_reading_ahead());
        if is_ready {
            self.unfinished = store.stats().pending_changes;
        }
        is_ready
    }

    /// Charges the step's changes. Without `has_more` the job pauses until the next tick.
    pub(crate) fn end_step(&mut self, store: &Store, has_more: bool) {
        let submitted = store.stats().pending_changes.saturating_sub(self.unfinished);
        self.changes = self.changes.saturating_sub(submitted);
        self.steps = if has_more && self.changes > 0 { self.steps.saturating_sub(1) } else { 0 };
        // A journal write or a row read wakes the event loop when it ends.
        self.has_work = self.steps > 0 && submitted == 0 && !store.is_reading_ahead();
    }
}
