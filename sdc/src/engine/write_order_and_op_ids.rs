//! Tracks a volume's writes in flight: serialises overlapping writes and assigns operation ids.
//!
//! A write enters with its byte range and gets one id per part. It may run once no earlier write overlaps it, and
//! leaves when no part of it can still execute. Ids increase in order of entry, so the first id of the oldest write is
//! the low-water mark, below which the SDSs may drop their deduplication records (safety rule S7).
//!
//! A write that is blocked by an earlier write or by a full pool is not in flight at any SDS. If it pinned the
//! low-water mark for a minute, the SDSs' deduplication tables would overflow. So it releases its ids and takes new
//! ones when it resumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use pflex_proto::ids::OperationId;
use tokio::sync::oneshot;

use super::range_index::RangeIndex;
use crate::block::ByteRange;

/// Bits of an operation id below the boot counter: allows 2^40 write parts per process start.
const COUNTER_BITS: u32 = 40;

/// Allocates operation ids: the boot counter, then a counter shared by all volumes. Unique across restarts (safety rule
/// S7).
#[derive(Debug)]
pub struct OperationIds {
    next: AtomicU64,
}

impl OperationIds {
    /// Creates the allocator of write operation ids; `boot`, the count of SDC starts, keeps them unique.
    pub const fn new(boot: u64) -> Self {
        Self { next: AtomicU64::new((boot << COUNTER_BITS) + 1) }
    }

    /// Skips ahead to the write operation ids of `boot`, a higher count of SDC starts.
    pub(super) fn raise(&self, boot: u64) {
        self.next.fetch_max((boot << COUNTER_BITS) + 1, Ordering::Relaxed);
    }

    fn allocate(&self, count: usize) -> OperationId {
        OperationId(self.next.fetch_add(count as u64, Ordering::Relaxed))
    }
}

#[derive(Debug)]
struct Entry {
    range: ByteRange,
    /// Wakes the write; set while an earlier overlapping write blocks it.
    wake: Option<oneshot::Sender<()>>,
    /// Whether the write may still be sent under its first operation ids, so that servers must keep their deduplication
    /// records.
    holds_ids: bool,
}

#[derive(Debug, Default)]
struct TrackerState {
    /// The volume's writes in flight, each keyed by the first operation id that was assigned to it.
    entries: BTreeMap<OperationId, Entry>,
    /// The ranges of `entries`.
    ranges: RangeIndex<OperationId>,
    /// How many of `entries` wait for an earlier write.
    waiting: usize,
    /// The first new operation id of each write that released its original ids while blocked, and has resumed.
    reissued: BTreeSet<OperationId>,
}

/// The range lock and operation id table of one volume's writes.
#[derive(Debug, Default)]
pub struct WriteTracker {
    state: Mutex<TrackerState>,
}

/// The result of registering a write in its volume's range lock, which orders overlapping writes.
#[derive(Debug)]
pub struct Admission {
    /// The operation id of the write's first part; the other parts are numbered consecutively.
    pub first: OperationId,
    /// Resolves when the write may run, under [new ids](WriteTracker::reissue_ids). `None` if it may run immediately.
    pub unblocked: Option<oneshot::Receiver<()>>,
}

impl WriteTracker {
    /// Registers a write of `parts` chunks: locks its range and assigns its operation ids.
    pub fn enter(&self, range: ByteRange, parts: usize, ids: &OperationIds) -> Admission {
        let TrackerState { entries, ranges, waiting, .. } = &mut *self.state();
        // Allocate under the lock, so that operation ids increase in the order in which writes are registered.
        let first = ids.allocate(parts);
        let blocked = ranges.overlapping(range).next().is_some();
        ranges.insert(range, first);
        *waiting += usize::from(blocked);
        let (sender, receiver) = if blocked { Some(oneshot::channel()).unzip() } else { (None, None) };
        entries.insert(first, Entry { range, wake: sender, holds_ids: !blocked });
        Admission { first, unblocked: receiver }
    }

    /// Releases a write's range lock, and wakes the overlapping writes that no other write blocks.
    pub fn leave(&self, first: OperationId) {
        let TrackerState { entries, ranges, waiting, .. } = &mut *self.state();
        let Some(gone) = entries.remove(&first) else { return };
        ranges.remove(gone.range, first);
        *waiting -= usize::from(gone.wake.is_some());
        if *waiting == 0 {
            return;
        }
        for id in ranges.overlapping(gone.range).filter(|id| *id > first) {
            let entry = entries.get_mut(&id).expect("each range has its entry");
            let is_free = |_: &mut _| ranges.overlapping(entry.range).all(|other| other >= id);
            if let Some(turn) = entry.wake.take_if(is_free) {
                *waiting -= 1;
                // The blocked write may have timed out or been cancelled; it then removes its own entry.
                let _ = turn.send(());
            }
        }
    }

    /// Allocates `parts` new operation ids for a write that released its previous ones, and returns the first.
    pub fn reissue_ids(&self, parts: usize, ids: &OperationIds) -> OperationId {
        let mut tracker_state = self.state();
        let first = ids.allocate(parts);
        tracker_state.reissued.insert(first);
        first
    }

    /// Releases the operation ids starting at `first`, from `enter` or `reissue_ids`: no further request will use them.
    pub fn release_ids(&self, first: OperationId) {
        let mut tracker_state = self.state();
        if !tracker_state.reissued.remove(&first)
            && let Some(entry) = tracker_state.entries.get_mut(&first)
        {
            entry.holds_ids = false;
        }
    }

    /// Returns the operation id below which every write is finished, or `None` if no write holds ids.
    pub fn low_water(&self) -> Option<OperationId> {
        let tracker_state = self.state();
        let oldest = tracker_state.entries.iter().find(|(_, entry)| entry.holds_ids).map(|(first, _)| *first);
        oldest.into_iter().chain(tracker_state.reissued.first().copied()).min()
    }

    /// Returns the number of the volume's writes that are running or blocked by an overlapping write.
    pub fn len(&self) -> usize {
        self.state().entries.len()
    }

    /// Whether the volume has no write that is running or blocked by an overlapping write.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn state(&self) -> MutexGuard<'_, TrackerState> {
        self.state.lock().expect("no holder panics")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn may_run(admission: &mut Admission) -> bool {
        admission.unblocked.as_mut().is_none_or(|turn| turn.try_recv().is_ok())
    }

    #[test]
    fn overlapping_writes_run_in_the_order_of_entering() {
        let write_tracker = WriteTracker::default();
        let ids = OperationIds::new(1);
        let enter = |offset, length| write_tracker.enter(ByteRange::new(offset, length), 1, &ids);
        let mut a = enter(0, 10);
        let mut b = enter(5, 10);
        let mut c = enter(12, 2);
        let mut disjoint = enter(20, 1);
        assert!(may_run(&mut a) && may_run(&mut disjoint) && !may_run(&mut b) && !may_run(&mut c));
        write_tracker.leave(a.first);
        assert!(may_run(&mut b), "the write that blocked it has finished");
        assert!(!may_run(&mut c), "an earlier overlapping write is still running");
        write_tracker.leave(b.first);
        assert!(may_run(&mut c));
    }

    #[test]
    fn a_cancelled_waiter_unblocks_later_writes() {
        let write_tracker = WriteTracker::default();
        let ids = OperationIds::new(1);
        let a = write_tracker.enter(ByteRange::new(0, 10), 1, &ids);
        let b = write_tracker.enter(ByteRange::new(5, 10), 1, &ids);
        let mut c = write_tracker.enter(ByteRange::new(12, 2), 1, &ids);
        write_tracker.leave(b.first);
        assert!(may_run(&mut c));
        write_tracker.leave(a.first);
        write_tracker.leave(c.first);
        assert!(write_tracker.is_empty());
    }

    #[test]
    fn the_low_water_mark_is_the_oldest_write_in_flight() {
        let write_tracker = WriteTracker::default();
        let ids = OperationIds::new(3);
        assert_eq!(write_tracker.low_water(), None);
        let a = write_tracker.enter(ByteRange::new(0, 1), 5, &ids);
        let b = write_tracker.enter(ByteRange::new(9, 1), 1, &ids);
        assert_eq!((a.first.0, b.first.0), ((3 << 40) + 1, (3 << 40) + 6));
        write_tracker.leave(b.first);
        assert_eq!(write_tracker.low_water(), Some(a.first));
        write_tracker.leave(a.first);
        assert_eq!(write_tracker.low_water(), None);
    }

    #[test]
    fn a_waiting_write_does_not_pin_the_low_water_mark() {
        let write_tracker = WriteTracker::default();
        let ids = OperationIds::new(1);
        let enter = |offset, parts| write_tracker.enter(ByteRange::new(offset, 10), parts, &ids);
        let full = enter(0, 1);
        let behind = enter(5, 2);
        let other = enter(20, 1);
        assert_eq!(write_tracker.low_water(), Some(full.first));
        write_tracker.release_ids(full.first);
        assert_eq!(
            write_tracker.low_water(),
            Some(other.first),
            "one write waits for space, and another waits for that write"
        );
        let again = write_tracker.reissue_ids(1, &ids);
        write_tracker.leave(other.first);
        assert_eq!(write_tracker.low_water(), Some(again));
        assert_eq!(write_tracker.len(), 2, "both writes are still tracked");
        write_tracker.release_ids(again);
        write_tracker.leave(full.first);
        let turn = write_tracker.reissue_ids(2, &ids);
        assert!(turn > again && write_tracker.low_water() == Some(turn));
        write_tracker.release_ids(turn);
        write_tracker.leave(behind.first);
        assert_eq!((write_tracker.low_water(), write_tracker.is_empty()), (None, true));
    }

    proptest! {
        #![proptest_config(pflex_proto::test_seed::proptest_config())]

        #[test]
        fn no_two_overlapping_writes_run_and_all_get_their_turn(
            script in proptest::collection::vec((0u64..40, 1u64..10, any::<bool>(), any::<prop::sample::Index>()), 1..60),
        ) {
            let tracker = WriteTracker::default();
            let ids = OperationIds::new(1);
            let mut inside: Vec<(ByteRange, Admission, bool)> = Vec::new();
            let mut steps: Vec<_> = script.into_iter().map(Some).collect();
            loop {
                let step = if steps.is_empty() { None } else { steps.remove(0) };
                if let Some((offset, length, enter, index)) = step {
                    if enter || inside.is_empty() {
                        let range = ByteRange::new(offset, length);
                        inside.push((range, tracker.enter(range, 1, &ids), false));
                    } else {
                        // Either a running write completes or a blocked write is cancelled.
                        let (_, admission, _) = inside.remove(index.index(inside.len()));
                        tracker.leave(admission.first);
                    }
                } else if inside.is_empty() {
                    break;
                } else {
                    let runner = inside.iter().position(|(_, _, runs)| *runs).expect("some write can always run");
                    tracker.leave(inside.remove(runner).1.first);
                }
                for (_, admission, runs) in &mut inside {
                    *runs = *runs || may_run(admission);
                }
                for (i, (a, _, a_runs)) in inside.iter().enumerate() {
                    prop_assert!(!inside[..i].iter().any(|(b, _, b_runs)| *a_runs && *b_runs && a.overlaps(*b)));
                }
            }
            prop_assert!(tracker.is_empty());
        }
    }
}
