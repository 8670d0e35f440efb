//! Records the longest scan of a table on each thread, so that a test can prove without a clock that an operation does
//! not grow with the cluster.

use std::cell::Cell;

thread_local! {
    static LONGEST: Cell<usize> = const { Cell::new(0) };
}

/// Returns the most rows that one iterator has visited on this thread since the last call. It may be up to 32 too low.
pub fn take_longest() -> usize {
    LONGEST.take()
}

/// Runs a check that only debug builds make, without recording its scans.
pub fn unrecorded<T>(check: impl FnOnce() -> T) -> T {
    let before = LONGEST.get();
    let result = check();
    LONGEST.set(before);
    result
}

pub(crate) fn record(rows: usize) {
    LONGEST.set(LONGEST.get().max(rows));
}
