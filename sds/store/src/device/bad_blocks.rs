//! Remembers failed reads, because a real disk tries a bad sector for seconds, and serves nothing meanwhile.
//!
//! After a failure the region bypasses the page cache, whose read-ahead would try the sector for each neighbour. A
//! block that fails alone then fails at once, until it is written or has rested. So the repair that a slow failure has
//! interrupted succeeds at its next attempt.
//!
//! **Invariant:** only a block whose own direct read has failed is refused, never a neighbour.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::ALIGNMENT;

const BLOCK: u64 = ALIGNMENT as u64;
/// The largest folio of the page cache on x86-64.
const REGION: u64 = 2 << 20;
/// A block rests this many times as long as its failure took, so an error that comes at once is not remembered.
const REST_FACTOR: u32 = 50;
/// The fault may have been that of a cable or a controller.
const MAX_REST: Duration = Duration::from_secs(300);
const MAX_ENTRIES: usize = 4_096;

/// The failed reads of one open device. Offsets are those of the device.
#[derive(Debug, Default)]
pub(super) struct BadBlocks {
    /// Spares a healthy disk the lock.
    has_any: AtomicBool,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    regions: BTreeSet<u64>,
    /// When each block may be read again.
    resting: BTreeMap<u64, Instant>,
}

impl BadBlocks {
    /// Returns whether a read near this range has failed.
    pub(super) fn is_near(&self, offset: u64, length: u64) -> bool {
        self.has_any.load(Ordering::Relaxed)
            && self.lock().regions.range(units(offset, length, REGION)).next().is_some()
    }

    /// Returns whether the range has a block that must not be read now.
    pub(super) fn is_resting(&self, offset: u64, length: u64, now: Instant) -> bool {
        self.lock().resting.range(units(offset, length, BLOCK)).any(|(_, until)| now < *until)
    }

    /// Records a failed read, which may have been a neighbour's fault.
    pub(super) fn record_failure(&self, offset: u64, length: u64) {
        let mut known = self.lock();
        known.regions.extend(units(offset, length, REGION));
        while known.regions.len() > MAX_ENTRIES {
            known.regions.pop_first();
        }
        self.has_any.store(true, Ordering::Relaxed);
    }

    /// Records a direct read that ran from `began` to `now`, and failed.
    pub(super) fn record_direct_failure(&self, offset: u64, length: u64, began: Instant, now: Instant) {
        self.record_failure(offset, length);
        let blocks = units(offset, length, BLOCK);
        let mut known = self.lock();
        known.resting.retain(|_, until| now < *until);
        if blocks.end - blocks.start == 1 && known.resting.len() < MAX_ENTRIES {
            known.resting.insert(blocks.start, now + ((now - began) * REST_FACTOR).min(MAX_REST));
        }
    }

    /// Records a write, which makes a disk replace its bad sectors.
    pub(super) fn record_write(&self, offset: u64, length: u64) {
        if self.has_any.load(Ordering::Relaxed) {
            self.lock().resting.extract_if(units(offset, length, BLOCK), |_, _| true).for_each(drop);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

const fn units(offset: u64, length: u64, unit: u64) -> std::ops::Range<u64> {
    offset / unit..(offset + length).div_ceil(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_that_failed_alone_and_slowly_rests_and_only_until_it_is_written() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let bad = BadBlocks::default();
        let resting =
            |second| Vec::from_iter((0..256).filter(|block| bad.is_resting(block * BLOCK, BLOCK, at(second))));
        assert!(!bad.is_near(0, REGION));
        bad.record_direct_failure(0, 256 * BLOCK, at(0), at(7));
        assert!(bad.is_near(REGION - 1, 1) && !bad.is_near(REGION, REGION) && resting(7).is_empty());

        for (block, began) in [(5, 14), (6, 13), (7, 7), (8, 7)] {
            bad.record_direct_failure(block * BLOCK, BLOCK, at(began), at(14));
        }
        bad.record_write(8 * BLOCK, BLOCK);
        assert_eq!([14, 64, 314].map(resting), [vec![6, 7], vec![7], vec![]]);
        assert!(bad.is_resting(0, REGION, at(14)));
    }
}
