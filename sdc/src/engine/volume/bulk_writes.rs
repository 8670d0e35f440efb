//! Tells a volume's large writes from its small ones, which alone may use a full pool's reserve.
//!
//! A server cannot: it sees a write cut at the ends of chunks, and a kernel driver cuts it before that.

use std::sync::atomic::{AtomicU64, Ordering};

use pflex_proto::data::{MAX_SMALL_WRITE_BYTES, WriteKind};

use crate::block::ByteRange;

#[derive(Debug, Default)]
pub(super) struct BulkWrites {
    /// Where the last large write ended; 0 before the first. A write that starts there counts as its remainder.
    end: AtomicU64,
}

impl BulkWrites {
    pub(super) fn kind_of(&self, range: ByteRange) -> WriteKind {
        let is_large = range.length.0 > MAX_SMALL_WRITE_BYTES.into();
        if is_large {
            self.end.store(range.end().0, Ordering::Relaxed);
        }
        let is_remainder = range.offset.0 != 0 && range.offset.0 == self.end.load(Ordering::Relaxed);
        if is_large || is_remainder { WriteKind::BulkData } else { WriteKind::Data }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_write_and_its_remainder_are_bulk_and_what_follows_is_not() {
        let (writes, kib) = (BulkWrites::default(), [(0, 256), (256, 320), (9000, 4), (576, 64), (640, 4)]);
        let is_bulk =
            |(at, length): (u64, u64)| writes.kind_of(ByteRange::new(at << 10, length << 10)) == WriteKind::BulkData;
        assert_eq!(kib.map(is_bulk), [false, true, false, true, false]);
    }
}
