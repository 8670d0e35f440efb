//! The ranges of a volume that a salvage could not read.

use std::{
    ops::Range,
    sync::{Arc, Mutex, PoisonError},
};

use pflex_proto::pb;

/// Bounds the memory. Beyond this, close ranges are joined.
const MAX_RANGES: usize = 1 << 17;

/// Clones share the ranges.
#[derive(Clone, Default)]
pub struct Losses(Arc<Mutex<Vec<Range<u64>>>>);

impl Losses {
    /// Returns up to `limit` ascending ranges that cover every lost byte of `volume`.
    pub fn ranges(&self, volume: &pb::BackupVolume, limit: usize) -> Vec<pb::LostRange> {
        let mut ranges = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        join(&mut ranges, limit);
        let message = |range: Range<u64>| pb::LostRange {
            volume: volume.name.clone(),
            offset: range.start,
            length: range.end.min(volume.size_bytes).saturating_sub(range.start),
        };
        ranges.into_iter().map(message).collect()
    }

    pub(super) fn add(&self, offset: u64, length: u64) {
        let mut ranges = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ranges.push(offset..offset + length);
        if ranges.len() > MAX_RANGES {
            join(&mut ranges, MAX_RANGES / 2);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
    }
}

/// Joins adjacent ranges, and then those with ever larger gaps until `limit` are left.
fn join(ranges: &mut Vec<Range<u64>>, limit: usize) {
    ranges.sort_unstable_by_key(|range| range.start);
    for gap in (0..u64::BITS).map(|bits| (1 << bits) - 1) {
        ranges.dedup_by(|next, last| {
            let is_close = next.start.saturating_sub(last.end) <= gap;
            if is_close {
                last.end = last.end.max(next.end);
            }
            is_close
        });
        if ranges.len() <= limit {
            return;
        }
    }
}
