//! Tells a volume's large writes from its small ones, which alone may use a full pool's reserve.
//!
//! A server cannot: it sees a write cut at the ends of chunks, and a kernel driver cuts it before that.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pflex_proto::data::{MAX_SMALL_WRITE_BYTES, WriteKind};

use crate::block::ByteRange;

/// A driver sends the remainder with the large piece, or as soon as that is complete.
const REMAINDER_WITHIN: Duration = Duration::from_secs(1);
/// A driver that waits for one piece before it sends the next cuts at a multiple of this.
const CUT_UNIT: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct BulkWrites {
    /// Where the remainder of the last large write would start; 0 if none is expected.
    end: AtomicU64,
    /// Until when it is expected.
    until: Mutex<Option<Instant>>,
}

impl BulkWrites {
    /// Classifies a write that starts. Most small writes need neither the clock nor the lock.
    pub(super) fn kind_of(&self, range: ByteRange, now: impl Fn() -> Instant) -> WriteKind {
        if is_large(range) {
            self.expect_from(now());
            self.end.store(range.end().0, Relaxed);
            return WriteKind::BulkData;
        }
        let start = range.offset.0;
        let is_remainder = start != 0
            && self.end.load(Relaxed) == start
            && self.end.compare_exchange(start, 0, Relaxed, Relaxed).is_ok()
            && self.until.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|until| now() < until);
        if is_remainder { WriteKind::BulkData } else { WriteKind::Data }
    }

    /// Restarts the timer, because a large write may have waited for long; or ends it, if the write was not cut. NVMe
    /// hosts send no flush, so nothing else tells their commit blocks from remainders.
    pub(super) fn finished(&self, range: ByteRange, now: impl Fn() -> Instant) {
        if !is_large(range) || self.end.load(Relaxed) != range.end().0 {
            return;
        }
        if range.length.0.is_multiple_of(CUT_UNIT) {
            self.expect_from(now());
        } else {
            let _ = self.end.compare_exchange(range.end().0, 0, Relaxed, Relaxed);
        }
    }

    /// A journal's commit block follows its transaction as closely as a remainder, but after a flush.
    pub(super) fn flushed(&self) {
        self.end.store(0, Relaxed);
    }

    fn expect_from(&self, now: Instant) {
        *self.until.lock().unwrap_or_else(PoisonError::into_inner) = Some(now + REMAINDER_WITHIN);
    }
}

fn is_large(range: ByteRange) -> bool {
    range.length.0 > MAX_SMALL_WRITE_BYTES.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_bulk(writes: &BulkWrites, (at, length): (u64, u64), now: Instant) -> bool {
        writes.kind_of(ByteRange::new(at << 10, length << 10), || now) == WriteKind::BulkData
    }

    #[test]
    fn a_large_write_and_its_remainder_are_bulk_and_what_follows_is_not() {
        let kib = [(0, 256), (256, 320), (9000, 4), (576, 64), (640, 4), (576, 4)];
        let writes = BulkWrites::default();
        let now = Instant::now();
        assert_eq!(kib.map(|write| is_bulk(&writes, write, now)), [false, true, false, true, false, false]);
    }

    #[test]
    fn no_remainder_follows_a_flush_or_a_pause() {
        let writes = BulkWrites::default();
        let now = Instant::now();
        let later = now + REMAINDER_WITHIN;
        assert!(is_bulk(&writes, (0, 320), now) && !is_bulk(&writes, (320, 4), later));
        assert!(is_bulk(&writes, (0, 320), now));
        writes.flushed();
        assert!(!is_bulk(&writes, (320, 4), now));
        assert!(is_bulk(&writes, (0, 320), now));
        writes.finished(ByteRange::new(0, 320 << 10), || later);
        assert!(is_bulk(&writes, (320, 4), later), "the time that the large piece took is no pause");
        assert!(is_bulk(&writes, (0, 300), now));
        writes.finished(ByteRange::new(0, 300 << 10), || now);
        assert!(!is_bulk(&writes, (300, 4), now), "no driver cuts there and waits");
    }
}
