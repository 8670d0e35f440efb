//! The unit allocator: free units, space reservations (safety rule S4), and quarantine.
//!
//! A released unit is not reusable at once, because a running checkpoint may still write to it and reads may still be
//! in flight. It stays in quarantine until both have finished. While it then waits for its discard it may be
//! reused, which drops the discard, except on a thin device, where the file system may not have its space.
//!
//! On a thin device (a file that takes its space from a file system) free units are preallocated, or *backed*, ahead of
//! their use. So a full file system is detected before a write that needs the space is ordered, and the device then
//! counts as full. Units in use at open may not be preallocated, because earlier builds did not do so. They are
//! preallocated in the background, a few batches per second ([`OLD_BATCHES`]); a failure there also makes the device
//! full.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use pflex_proto::ids::{ChunkId, PgId};

use super::{
    chunk::Freed,
    discards::{Discards, Pace},
    grants::Grant,
    journal::record::UnitId,
    unit_set::UnitSet,
};

/// Free 1 MiB units to keep preallocated in the file system beyond the reserved ones. Exceeds the number of chunks
/// created during one preallocation: the data thread takes 64 requests before it sees the completion.
const PREALLOCATE_AHEAD: usize = 128;
/// Preallocations per second for units that were in use at open: 1 GiB/s. Nearly all of those units are allocated
/// already, so a call costs only an extent lookup.
const OLD_BATCHES: u32 = 64;
/// Maximum 1 MiB units per file system preallocation. A failed one is retried at half the size, to use a file system's
/// last megabytes too.
const BATCH: u32 = 16;

/// The allocation state of a device's units, the 1 MiB extents of its data area.
#[derive(Debug, Default)]
pub(super) struct UnitAllocator {
    total: u32,
    /// The number of 1 MiB units that client writes may not use, so that rebuilds have space.
    pub(super) spare: usize,
    /// In a coded pool, the free units beside those below which its writers are slowed.
    pub(super) pressure_units: Option<usize>,
    /// A chunk has found no unit since there were last plenty.
    pub(super) has_refused_unit: bool,
    /// Free 1 MiB units whose space the file system has already provided. Allocated from the end of the list, where the
    /// low-numbered units are.
    free: Vec<UnitId>,
    /// Free 1 MiB units that are not preallocated in the file system yet, ordered like `free`.
    unbacked: Vec<UnitId>,
    thin: bool,
    /// Units that were put to use before the file system had preallocated their space. They are preallocated first.
    used_unbacked: BTreeSet<UnitId>,
    /// Units that were in use when the device was opened, and whose file system space is not known to be preallocated.
    old: UnitSet,
    /// How many more preallocations may run in the current second for units that were in use at open (`old`).
    old_batches: u32,
    /// The file system preallocation in flight for the device file: first 1 MiB unit and count.
    backing: Option<(UnitId, u32)>,
    /// The preallocation in flight (`backing`) covers units that are already in use, not free ones.
    in_use: bool,
    /// The file system is full: preallocating a single unit failed, and none has succeeded since.
    fs_full: bool,
    /// Retry preallocating space for the device file although its file system was found full.
    retry: bool,
    /// Maximum 1 MiB units of the next file system preallocation.
    batch: u32,
    reserved: BTreeMap<PgId, BTreeSet<ChunkId>>,
    reserved_count: usize,
    /// Free units held for slot reservations of layers above 0 (see `layers::slot_allocator`).
    pub(super) for_slots: usize,
    /// The part of `for_slots` that only grants need.
    pub(super) for_granted_slots: usize,
    /// The space held in advance for each PG (see `grants`); `granted` is the sum of their units.
    pub(super) grants: BTreeMap<PgId, Grant>,
    pub(super) granted: usize,
    pub(super) quarantine: Vec<Quarantined>,
    /// Number of whole units in `quarantine`. Cached because the data thread reads it in every loop iteration.
    pub(super) quarantined: usize,
    pub(super) discards: Discards,
}

/// A unit (1 MiB extent), or some of its slots, that was released but that a checkpoint or read may still access.
#[derive(Clone, Debug)]
pub(super) struct Quarantined {
    pub(super) freed: Freed,
    /// The checkpoint round that must complete before the freed space is reused.
    pub(super) checkpoint: u64,
}

impl UnitAllocator {
    /// Builds the allocator from the units in use. The error is a unit that is used twice or out of range.
    pub(super) fn new(total: u32, thin: bool, used: impl Iterator<Item = UnitId>) -> Result<Self, UnitId> {
        let mut taken = UnitSet::default();
        for unit in used {
            if unit.0 >= total || !taken.insert(unit) {
                return Err(unit);
            }
        }
        #[cfg(any(test, feature = "testing"))]
        if let Some(all) = crate::testing::aged::units(total, thin) {
            let free = all.iter().rev().copied().filter(|unit| !taken.contains(*unit)).collect();
            return Ok(Self { total: all.len() as u32, free, batch: BATCH, ..Self::default() });
        }
        let mut units: Vec<_> = (0..total).rev().map(UnitId).filter(|unit| !taken.contains(*unit)).collect();
        units.shrink_to_fit();
        let (free, unbacked) = if thin { (Vec::new(), units) } else { (units, Vec::new()) };
        let old = if thin { taken } else { UnitSet::default() };
        Ok(Self { total, free, unbacked, thin, old, batch: BATCH, ..Self::default() })
    }

    pub(super) const fn total(&self) -> u32 {
        self.total
    }

    /// Extends the data area to the end of `free`. Any units between its former end and `free` are in use.
    pub(super) fn grow(&mut self, free: Range<u32>) {
        self.total = free.end;
        let list = if self.thin { &mut self.unbacked } else { &mut self.free };
        list.splice(0..0, free.rev().map(UnitId));
    }

    /// Returns the number of units that are allocated.
    pub(super) fn in_use(&self) -> usize {
        self.total as usize - self.backed() - self.unbacked.len() - self.preallocating()
    }

    /// Estimates the memory that the allocator takes.
    pub(super) const fn bytes(&self) -> usize {
        (self.free.capacity() + self.unbacked.capacity()) * size_of::<UnitId>() + self.total as usize / 8
    }

    /// Returns the number of units that are not used, reserved or granted, and not known to lack file system space.
    pub(super) fn available(&self) -> usize {
        self.usable().saturating_sub(self.held())
    }

    pub(super) fn grant_of(&self, pg: PgId) -> Grant {
        self.grants.get(&pg).copied().unwrap_or_default()
    }

    /// Returns what would be available if all grants were returned.
    pub(super) fn available_with_grants(&self) -> usize {
        (self.usable() + self.granted + self.for_granted_slots).saturating_sub(self.held())
    }

    /// Whether the file system has already provided the space of all reservations and grants, and of the reservations
    /// that may come before the next preallocation ends.
    pub(super) fn is_held_space_backed(&self) -> bool {
        let unconfirmed = self.usable() - self.backed();
        self.backed() >= self.held() + unconfirmed.min(PREALLOCATE_AHEAD / 2)
    }

    const fn held(&self) -> usize {
        self.reserved_count + self.for_slots + self.granted
    }

    fn usable(&self) -> usize {
        self.backed() + if self.fs_full { 0 } else { self.unbacked.len() + self.preallocating() }
    }

    /// Returns the number of units that can be written at once.
    const fn backed(&self) -> usize {
        self.free.len() + if self.thin { 0 } else { self.discards.waiting() }
    }

    fn take_backed(&mut self) -> Option<UnitId> {
        if self.thin { self.free.pop() } else { self.discards.take().or_else(|| self.free.pop()) }
    }

    /// Returns the number of freed units that are not reusable before a discard has ended.
    pub(super) fn discarding(&self) -> usize {
        self.discards.in_flight() + if self.thin { self.discards.waiting() } else { 0 }
    }

    /// Frees a unit whose content should be discarded.
    pub(super) fn discard(&mut self, unit: UnitId) {
        match self.discards.pace {
            Pace::File | Pace::Disk => self.discards.add(unit),
            Pace::Never => self.deallocate(unit, false),
        }
    }

    /// Returns the units of the next discard, if one is due. It leaves half of the space that writes could still use.
    pub(super) fn next_discard(&mut self) -> Option<Range<u32>> {
        self.discards.start(if self.thin { usize::MAX } else { self.available().saturating_sub(self.spare) / 2 })
    }

    pub(super) fn on_discarded(&mut self, took: Duration) {
        self.discards.finish(took).rev().for_each(|unit| self.deallocate(UnitId(unit), true));
    }

    /// Whether at most `1 / divisor` of the device's 1 MiB units are left for client writes, which may not use the
    /// spare ones.
    pub(super) fn is_below(&self, divisor: usize) -> bool {
        self.available() <= self.spare + self.total as usize / divisor
    }

    /// Returns the number of free 1 MiB units for which the file system is still preallocating space.
    fn preallocating(&self) -> usize {
        self.backing.filter(|_| !self.in_use).map_or(0, |(_, count)| count as usize)
    }

    /// Returns the number of free 1 MiB units for which the file system has no space.
    pub(super) fn unbackable(&self) -> usize {
        if self.fs_full { self.unbacked.len() } else { 0 }
    }

    /// Keeps released units and slots from reuse until checkpoint round `checkpoint`, which may still write to them,
    /// has completed.
    pub(super) fn quarantine(&mut self, freed: Vec<Freed>, checkpoint: u64) {
        self.quarantined += freed.iter().filter(|freed| freed.slots.is_none()).count();
        self.quarantine.extend(freed.into_iter().map(|freed| Quarantined { freed, checkpoint }));
    }

    pub(super) const fn reserved(&self) -> usize {
        self.reserved_count
    }

    /// Reserves a unit (1 MiB extent) for a chunk if more than `keep` are available or granted. Idempotent per chunk.
    pub(super) fn reserve(&mut self, pg: PgId, chunk: ChunkId, keep: usize) -> bool {
        if self.reserved.get(&pg).is_some_and(|chunks| chunks.contains(&chunk)) {
            return true;
        }
        if self.available() == 0 || self.available_with_grants() <= keep {
            return false;
        }
        self.reserved.entry(pg).or_default().insert(chunk);
        self.reserved_count += 1;
        true
    }

    /// Releases a chunk's space reservation. Returns whether it had one.
    pub(super) fn release_one(&mut self, pg: PgId, chunk: ChunkId) -> bool {
        let Some(chunks) = self.reserved.get_mut(&pg) else { return false };
        let was_reserved = chunks.remove(&chunk);
        if was_reserved {
            self.reserved_count -= 1;
            if chunks.is_empty() {
                self.reserved.remove(&pg);
            }
        }
        was_reserved
    }

    pub(super) fn release(&mut self, pg: PgId) {
        self.reserved_count -= self.reserved.remove(&pg).map_or(0, |chunks| chunks.len());
    }

    /// Allocates a unit (1 MiB extent) for a chunk, consuming the chunk's space reservation if it has one.
    pub(super) fn allocate(&mut self, pg: PgId, chunk: ChunkId) -> Option<UnitId> {
        let was_reserved = self.release_one(pg, chunk);
        if !was_reserved && self.available() == 0 {
            return None;
        }
        self.take_backed().or_else(|| self.allocate_unbacked())
    }

    /// Allocates a unit that is not preallocated yet, when demand outruns preallocation. The next preallocation covers
    /// it or finds the file system full.
    fn allocate_unbacked(&mut self) -> Option<UnitId> {
        let unit = match (self.unbacked.pop(), &mut self.backing) {
            (Some(unit), _) => unit,
            // Take a unit from the file system preallocation that is in flight, without waiting for its result.
            (None, Some((first, count))) if !self.in_use && *count > 0 => {
                *count -= 1;
                UnitId(first.0 + *count)
            }
            (None, Some(_) | None) => return None,
        };
        self.used_unbacked.insert(unit);
        Some(unit)
    }

    /// Allocates a unit so that a large write can bypass the journal. This is optional, so some units are left for new
    /// chunks.
    pub(super) fn allocate_optional(&mut self) -> Option<UnitId> {
        let keep = (self.total as usize / 64).max(1);
        if self.available() <= keep { None } else { self.take_backed() }
    }

    /// Allocates a unit for the device's metadata, which may use the spare ones.
    pub(super) fn allocate_for_metadata(&mut self) -> Option<UnitId> {
        if self.backed() > self.held() { self.take_backed() } else { None }
    }

    /// Frees a unit (1 MiB extent). `discarded` means that its space was returned to the file system.
    pub(super) fn deallocate(&mut self, unit: UnitId, discarded: bool) {
        let unbacked = self.used_unbacked.remove(&unit) | self.old.remove(unit);
        if (discarded || unbacked) && self.thin {
            self.unbacked.push(unit);
            self.retry = true;
        } else {
            self.free.push(unit);
        }
    }

    /// Returns the first unit and the count of the next file system preallocation, or `None` if none is due.
    pub(super) fn next_preallocation(&mut self) -> Option<(UnitId, u32)> {
        let is_futile = self.fs_full && !self.retry;
        if self.backing.is_some() || is_futile {
            return None;
        }
        let first = self.used_unbacked.first().copied();
        // Only a preallocation that succeeds shows that the file system has space again.
        let short = self.fs_full || self.free.len() < self.held() + PREALLOCATE_AHEAD;
        let ahead = if first.is_none() && short { self.unbacked.pop() } else { None };
        let old = if first.is_none() && ahead.is_none() && self.old_batches > 0 { self.old.first() } else { None };
        self.in_use = ahead.is_none();
        self.old_batches -= u32::from(old.is_some());
        let first = first.or(ahead).or(old)?;
        self.retry = false;
        let mut count = 1;
        while count < self.batch {
            let next = UnitId(first.0 + count);
            let follows = match (ahead, old) {
                (Some(_), _) => self.unbacked.pop_if(|unit| *unit == next).is_some(),
                (None, Some(_)) => self.old.contains(next),
                (None, None) => self.used_unbacked.contains(&next),
            };
            if !follows {
                break;
            }
            count += 1;
        }
        self.backing = Some((first, count));
        self.backing
    }

    /// Records the result of the preallocation in flight. Returns `true` if the file system has just been found full.
    pub(super) fn on_preallocated(&mut self, done: bool) -> bool {
        let Some((first, count)) = self.backing.take() else { return false };
        let units = (first.0..first.0 + count).rev().map(UnitId);
        if done {
            if self.in_use {
                units.for_each(|unit| _ = self.used_unbacked.remove(&unit) | self.old.remove(unit));
            } else {
                self.free.splice(0..0, units);
            }
            self.fs_full = false;
            self.batch = (self.batch * 2).min(BATCH);
            return false;
        }
        if !self.in_use {
            self.unbacked.extend(units);
        }
        self.batch = (count / 2).max(1);
        if count > 1 {
            self.retry = true;
            return false;
        }
        self.cancel_unbacked_reservations();
        !std::mem::replace(&mut self.fs_full, true)
    }

    /// Cancels the reservations that exceed the preallocated units. A write that relied on one is refused, which costs
    /// its PG this replica; writing without space would fail the whole device.
    fn cancel_unbacked_reservations(&mut self) {
        while self.reserved_count > self.free.len() {
            let Some(mut pg_entry) = self.reserved.last_entry() else { return };
            pg_entry.get_mut().pop_last();
            self.reserved_count -= 1;
            if pg_entry.get().is_empty() {
                pg_entry.remove();
            }
        }
    }

    /// Called each second: allows a failed preallocation to be retried, as the file system may have gained space, and
    /// renews the preallocation budget for units that were in use at open.
    pub(super) const fn allow_retry(&mut self) {
        self.retry = true;
        self.old_batches = OLD_BATCHES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> ChunkId {
        ChunkId { index: pflex_proto::ids::ChunkIndex(index), ..ChunkId::default() }
    }

    /// Runs all due preallocations with file system space for `fs_free` units. Returns whether it was newly found full.
    fn preallocate(space: &mut UnitAllocator, mut fs_free: u32) -> bool {
        let mut became_full = false;
        while let Some((_, count)) = space.next_preallocation() {
            became_full |= space.on_preallocated(count <= fs_free);
            fs_free -= if count <= fs_free { count } else { 0 };
        }
        became_full
    }

    #[test]
    fn units_are_preallocated_in_runs_lowest_first() {
        let mut space = UnitAllocator::new(300, true, [UnitId(10)].into_iter()).unwrap();
        assert_eq!(space.available(), 299);
        assert_eq!(space.next_preallocation(), Some((UnitId(0), 10)), "the run ends at the unit in use");
        assert_eq!(space.next_preallocation(), None, "one preallocation at a time");
        assert!(!space.on_preallocated(true));
        assert_eq!(space.next_preallocation(), Some((UnitId(11), BATCH)));
        space.on_preallocated(true);
        assert!(!preallocate(&mut space, 1000));
        assert!(
            (PREALLOCATE_AHEAD..PREALLOCATE_AHEAD + BATCH as usize).contains(&space.free.len()),
            "enough units are preallocated"
        );
        assert_eq!(space.allocate(PgId::default(), id(0)), Some(UnitId(0)));
        assert_eq!(space.available(), 298);
    }

    #[test]
    fn grants_leave_preallocated_units_for_a_batch_of_reservations() {
        let mut space = UnitAllocator::new(300, true, std::iter::empty()).unwrap();
        preallocate(&mut space, 1000);
        space.granted = space.free.len() - 64;
        assert!(space.is_held_space_backed());
        space.granted += 1;
        assert!(!space.is_held_space_backed());
    }

    #[test]
    fn a_file_system_that_was_full_is_tried_again_although_enough_units_are_preallocated() {
        let mut space = UnitAllocator::new(1000, true, std::iter::empty()).unwrap();
        preallocate(&mut space, 1000);
        space.granted = 100;
        assert!(preallocate(&mut space, 0));
        space.granted = 0;
        assert!(space.available() < 200);
        space.allow_retry();
        preallocate(&mut space, 1000);
        assert_eq!(space.available(), 1000);
    }

    #[test]
    fn a_full_file_system_leaves_only_preallocated_units_until_a_discard_or_retry() {
        let mut space = UnitAllocator::new(200, true, std::iter::empty()).unwrap();
        assert!(preallocate(&mut space, 91), "news");
        assert_eq!((space.available(), space.unbackable()), (91, 109), "the last units are preallocated one by one");
        assert!(!space.reserve(PgId::default(), id(199), 91), "kept");
        (0..91).for_each(|index| assert!(space.reserve(PgId::default(), id(index), 0)));
        assert!(!space.reserve(PgId::default(), id(91), 0), "full");
        (0..91).for_each(|index| {
            assert!(space.allocate(PgId::default(), id(index)).is_some(), "a reserved unit can be allocated")
        });
        assert_eq!(space.allocate(PgId::default(), id(150)), None);
        assert_eq!(space.next_preallocation(), None, "no preallocation until a retry is allowed");
        space.allow_retry();
        assert_eq!(
            (space.next_preallocation(), space.available()),
            (Some((UnitId(91), 1)), 0),
            "a pending retry adds no space"
        );
        assert!(!space.on_preallocated(false), "a full file system is reported once");
        space.deallocate(UnitId(4), false);
        assert_eq!(space.available(), 1, "an undiscarded unit stays preallocated");
        space.deallocate(UnitId(3), true);
        assert_eq!(
            (space.next_preallocation(), space.available()),
            (Some((UnitId(3), 1)), 1),
            "the file system got a unit back"
        );
        assert!(!space.on_preallocated(true));
        assert_eq!((space.available(), space.unbackable()), (111, 0));
    }

    #[test]
    fn units_used_before_preallocation_are_preallocated_first_and_detect_a_full_file_system() {
        let mut space = UnitAllocator::new(300, true, std::iter::empty()).unwrap();
        assert_eq!(space.next_preallocation(), Some((UnitId(0), BATCH)));
        (0..100).for_each(|index| assert!(space.allocate(PgId::default(), id(index)).is_some()));
        space.on_preallocated(true);
        assert_eq!(space.next_preallocation(), Some((UnitId(16), BATCH)), "units 16 to 115 are in use");
        assert_eq!(space.available(), 200);
        space.on_preallocated(true);
        space.deallocate(UnitId(40), false);
        assert!(space.next_preallocation().is_some());
        assert!(
            preallocate(&mut space, 0) | space.on_preallocated(false) | preallocate(&mut space, 0),
            "the full file system is detected before the units are written"
        );
        assert_eq!(space.available(), 16, "only the units of the first preallocation");
        space.allow_retry();
        preallocate(&mut space, 1000);
        assert!(space.used_unbacked.is_empty() && space.unbackable() == 0);
        assert_eq!(space.available(), 201);
    }

    #[test]
    fn reservations_hold_while_the_last_units_are_being_preallocated() {
        let mut space = UnitAllocator::new(10, true, std::iter::empty()).unwrap();
        (0..10).for_each(|index| assert!(space.reserve(PgId::default(), id(index), 0)));
        assert_eq!(space.next_preallocation(), Some((UnitId(0), 10)));
        (0..10).for_each(|index| assert!(space.allocate(PgId::default(), id(index)).is_some(), "{index}"));
        assert_eq!(space.allocate(PgId::default(), id(11)), None);
        space.on_preallocated(true);
        assert_eq!((space.available(), space.next_preallocation()), (0, Some((UnitId(0), 10))));
        space.on_preallocated(true);
        assert_eq!(space.next_preallocation(), None);
    }

    #[test]
    fn units_in_use_at_open_are_preallocated_gradually_and_detect_a_full_file_system() {
        let mut space = UnitAllocator::new(3000, true, (0..2000).map(UnitId)).unwrap();
        assert!(!preallocate(&mut space, 5000));
        assert_eq!(space.old.len(), 2000, "free units are preallocated first, old ones after `allow_retry`");
        space.allow_retry();
        assert!(!preallocate(&mut space, 5000));
        assert_eq!(space.old.len(), 2000 - (OLD_BATCHES * BATCH) as usize);
        assert_eq!(space.available(), 1000);
        // A unit that was in use when the device was opened may lack file system space, also after it is freed.
        space.deallocate(UnitId(1999), false);
        assert!(space.unbacked.contains(&UnitId(1999)));
        space.allow_retry();
        assert!(preallocate(&mut space, 30), "news");
        assert_eq!(
            (space.old.len(), space.unbackable()),
            (2000 - (OLD_BATCHES * BATCH) as usize - 31, space.unbacked.len())
        );
        assert_eq!(space.available(), space.free.len(), "only preallocated units are available");
        for _ in 0..3 {
            space.allow_retry();
            preallocate(&mut space, 5000);
        }
        assert_eq!((space.old.len(), space.unbackable(), space.available()), (0, 0, 1001));
        assert!(UnitAllocator::new(3, false, [UnitId(1)].into_iter()).unwrap().old.first().is_none());
    }

    #[test]
    fn unbacked_reservations_are_cancelled_when_the_file_system_is_full() {
        let mut space = UnitAllocator::new(100, true, std::iter::empty()).unwrap();
        let pg = |index| PgId { index: pflex_proto::ids::PgIndex(index), ..PgId::default() };
        (0..20).for_each(|index| assert!(space.reserve(pg(index % 3), id(index.into()), 0)));
        assert!(preallocate(&mut space, 4), "news");
        assert_eq!((space.reserved(), space.available()), (4, 0));
        let taken = (0..20).filter(|index| space.allocate(pg(index % 3), id(u64::from(*index))).is_some());
        assert_eq!(taken.count(), 4, "only reservations with preallocated units remain");
        assert!(space.used_unbacked.is_empty());
        assert_eq!((space.reserved(), space.reserved.len()), (0, 0));
    }

    #[test]
    fn a_backlog_of_discards_holds_back_no_space_of_a_disk() {
        let mut space = UnitAllocator::new(100, false, (0..100).map(UnitId)).unwrap();
        space.discards.pace = Pace::Disk;
        (0..100).for_each(|unit| space.discard(UnitId(unit)));
        assert_eq!((space.available(), space.in_use(), space.discarding()), (100, 0, 0));
        (0..80).for_each(|index| assert!(space.reserve(PgId::default(), id(index), 0)));
        assert_eq!(space.next_discard(), Some(0..10));
        let taken: BTreeSet<_> = (0..100).filter_map(|index| space.allocate(PgId::default(), id(index))).collect();
        assert_eq!(taken, (10..100).map(UnitId).collect(), "no unit is written during its discard");
        space.on_discarded(Duration::ZERO);
        assert_eq!((space.available(), space.next_discard()), (10, None), "a reused unit is not discarded");
    }

    #[test]
    fn a_thick_device_needs_no_preallocation() {
        let mut space = UnitAllocator::new(3, false, std::iter::empty()).unwrap();
        assert_eq!((space.available(), space.next_preallocation()), (3, None));
        space.deallocate(UnitId(7), true);
        assert_eq!(space.available(), 4);
        assert_eq!(UnitAllocator::new(3, false, [UnitId(1), UnitId(1)].into_iter()).unwrap_err(), UnitId(1));
    }
}
