//! Which small reads go through the page cache. Pure.
//!
//! A miss through the cache costs about twice the CPU time of a direct read, and on a large disk nearly every read
//! misses. So a read is direct unless it repeats or continues a recent one, or the cache would serve most reads. A
//! fixed sample of the blocks always goes through the cache, and shows how often it would.

use crate::device::ALIGNMENT;

/// One block in this many is in the sample.
const SAMPLE_RATIO: u64 = 64;
/// About this many of the latest sampled reads decide.
const WINDOW: u32 = 64;
/// The score if every sampled read hits.
const FULL_SCORE: u32 = 1 << 16;
/// The number of remembered starts and ends of reads.
const RECENT: usize = 2048;

/// The cache admission policy of one device.
pub(super) struct Admission {
    /// Offsets at which recent reads started or ended, by hash.
    recent: Box<[u64]>,
    /// The moving average of the sample's hits.
    score: u32,
}

impl Admission {
    pub(super) fn new() -> Self {
        Self { recent: vec![u64::MAX; RECENT].into(), score: 0 }
    }

    /// Returns whether a read at `offset` should use the cache.
    pub(super) fn admits(&self, offset: u64) -> bool {
        self.score > FULL_SCORE / 2 || is_sampled(offset) || self.recent[slot(offset)] == offset
    }

    /// Records a read, and whether the cache served it.
    pub(super) fn record(&mut self, offset: u64, length: usize, is_hit: bool) {
        if is_sampled(offset) {
            self.score = self.score - self.score / WINDOW + if is_hit { FULL_SCORE / WINDOW } else { 0 };
        }
        for edge in [offset, offset.saturating_add(length as u64)] {
            self.recent[slot(edge)] = edge;
        }
    }
}

fn is_sampled(offset: u64) -> bool {
    hash(offset) < u64::MAX / SAMPLE_RATIO
}

fn slot(offset: u64) -> usize {
    (hash(offset) >> 32) as usize % RECENT
}

/// Fibonacci hashing, which spreads offsets of any stride.
const fn hash(offset: u64) -> u64 {
    (offset / ALIGNMENT as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// Reads 200,000 blocks through an unlimited cache. Returns the percentage of the later half that used the cache.
    fn admitted_percent(policy: &mut Admission, mut next_block: impl FnMut() -> u64) -> usize {
        let mut cache = HashSet::new();
        let read = |_| {
            let offset = next_block() * ALIGNMENT as u64;
            let is_admitted = policy.admits(offset);
            policy.record(offset, ALIGNMENT, is_admitted && !cache.insert(offset));
            is_admitted
        };
        let reads: Vec<_> = (0..200_000).map(read).collect();
        reads[100_000..].iter().filter(|is_admitted| **is_admitted).count() / 1000
    }

    #[test]
    fn the_cache_is_used_for_a_small_working_set_and_a_stream_but_not_for_a_large_disk() {
        let mut policy = Admission::new();
        let mut random = StdRng::seed_from_u64(1);
        let mut position = 1 << 32;
        assert_eq!(admitted_percent(&mut policy, || random.random_range(0..50_000)), 100);
        assert_eq!(admitted_percent(&mut policy, || random.random_range(0..1 << 31)), 1);
        let next = || {
            position += 1;
            position
        };
        assert_eq!(admitted_percent(&mut policy, next), 100);
        assert_eq!(admitted_percent(&mut policy, || 7), 100);
    }
}
