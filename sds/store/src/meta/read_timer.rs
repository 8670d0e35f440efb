//! Tells whether a database's reads come from the page cache or from a disk.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Instant,
};

/// Reads are fast while they take less than this on average: more than from the page cache, less than from an SSD.
const FAST_READ_NANOS: u32 = 50_000;
/// Longer reads count as this long, so that one preemption does not make reads seem slow.
const LONGEST_SAMPLE_NANOS: u32 = 8 * FAST_READ_NANOS;

/// A moving average of the duration of reads. Concurrent updates may lose a sample.
#[derive(Debug, Default)]
pub(super) struct ReadTimer(AtomicU32);

impl ReadTimer {
    pub(super) fn time<T>(&self, read: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = read();
        let sample = started.elapsed().as_nanos().min(LONGEST_SAMPLE_NANOS.into()) as u32;
        let average = self.0.load(Ordering::Relaxed);
        self.0.store(average - average / 16 + sample / 16, Ordering::Relaxed);
        result
    }

    pub(super) fn is_fast(&self) -> bool {
        self.0.load(Ordering::Relaxed) < FAST_READ_NANOS
    }
}
