//! The unit allocator: free units, space reservations (S4), and quarantine.
//!
//! A released unit is not reusable at once, because a running checkpoint may still write to it and reads may still be
//! in flight. It stays in quarantine until both have finished.
//!
//! On a thin device (a file that takes its space from a file system) free units are preallocated, or *backed*, ahead of
//! their use. So a full file system is detected before a write that needs the space is ordered, and the device then
//! counts as full. Units in use at open may not be preallocated, because earlier builds did not do so. They are
//! preallocated in the background, a few batches per second ([`OLD_BATCHES`]); a failure there also makes the device
//! full.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ChunkId, PgId};

use super::{chunk::Freed, record::UnitId};

/// Units to keep preallocated beyond the reserved ones. Exceeds the number of chunks created during one preallocation:
/// the owner takes 64 requests before it sees the completion.
const AHEAD: usize = 128;
/// Preallocations per second for units that were in use at open: 1 GiB/s. Nearly all of those units are allocated
/// already, so a call costs only an extent lookup.
const OLD_BATCHES: u32 = 64;
/// Maximum units per preallocation. A failed one is retried at half the size, to use a file system's last megabytes
/// too.
const BATCH: u32 = 16;

/// The allocation state of a device's units.
#[derive(Debug, Default)]
pub(super) struct Space {
    total: u32,
    /// Units that are kept from clients for rebuilds.
    pub(super) spare: usize,
    /// Free units that have space. Allocated from the end, where the low units are.
    free: Vec<UnitId>,
    /// Free units that are not preallocated yet, in the same order.
    unbacked: Vec<UnitId>,
    thin: bool,
    /// Units that were allocated before being preallocated. They are preallocated first.
    trusted: BTreeSet<UnitId>,
    /// Units that were in use at open and are not known to be preallocated.
    old: BTreeSet<UnitId>,
    /// Preallocations left for `old` in the current second.
    old_batches: u32,
    /// The preallocation in flight: first unit and count.
    backing: Option<(UnitId, u32)>,
    /// The units in `backing` are already in use.
    in_use: bool,
    /// The file system is full: preallocating a single unit failed, and none has succeeded since.
    refused: bool,
    /// Preallocation should be retried despite `refused`.
    again: bool,
    /// Maximum units of the next preallocation.
    batch: u32,
    reserved: BTreeMap<PgId, BTreeSet<ChunkId>>,
    reserved_count: usize,
    /// Free units held for slot reservations of layers above 0 (see `packed`).
    pub(super) promised: usize,
    pub(super) quarantine: Vec<Quarantined>,
    /// Number of whole units in `quarantine`. Cached because the data thread reads it in every loop iteration.
    pub(super) quarantined: usize,
    /// Units whose discard is running.
    pub(super) discarding: usize,
}

/// A unit, or some of its slots, that was released and cannot be reused yet.
#[derive(Clone, Debug)]
pub(super) struct Quarantined {
    pub(super) freed: Freed,
    /// The checkpoint round that must complete before reuse.
    pub(super) checkpoint: u64,
}

impl Space {
    /// Builds the allocator from the units in use. The error is a unit that is used twice or out of range.
    pub(super) fn new(total: u32, thin: bool, used: impl Iterator<Item = UnitId>) -> Result<Self, UnitId> {
        let mut taken = vec![false; total as usize];
        for unit in used {
            match taken.get_mut(unit.0 as usize) {
                Some(slot @ false) => *slot = true,
                Some(true) | None => return Err(unit),
            }
        }
        let units: Vec<_> = (0..total).rev().filter(|unit| !taken[*unit as usize]).map(UnitId).collect();
        let (free, unbacked) = if thin { (Vec::new(), units) } else { (units, Vec::new()) };
        let old = (0..total).filter(|unit| thin && taken[*unit as usize]).map(UnitId).collect();
        Ok(Self { total, free, unbacked, thin, old, batch: BATCH, ..Self::default() })
    }

    pub(super) const fn total(&self) -> u32 {
        self.total
    }

    /// Returns the number of units that are neither used nor reserved, and not known to lack file system space.
    pub(super) fn available(&self) -> usize {
        let hoped = if self.refused { 0 } else { self.unbacked.len() + self.coming() };
        (self.free.len() + hoped).saturating_sub(self.reserved_count + self.promised)
    }

    /// Whether clients have at most `1 / divisor` of all units left, not counting spare units.
    pub(super) fn is_below(&self, divisor: usize) -> bool {
        self.available() <= self.spare + self.total as usize / divisor
    }

    /// Returns the number of free units whose preallocation is in flight.
    fn coming(&self) -> usize {
        self.backing.filter(|_| !self.in_use).map_or(0, |(_, count)| count as usize)
    }

    /// Free units for which the file system has no space.
    pub(super) fn refused(&self) -> usize {
        if self.refused { self.unbacked.len() } else { 0 }
    }

    /// Quarantines released units and slots until round `checkpoint` has completed.
    pub(super) fn quarantine(&mut self, freed: Vec<Freed>, checkpoint: u64) {
        self.quarantined += freed.iter().filter(|freed| freed.spots.is_none()).count();
        self.quarantine.extend(freed.into_iter().map(|freed| Quarantined { freed, checkpoint }));
    }

    pub(super) const fn reserved(&self) -> usize {
        self.reserved_count
    }

    /// Reserves a unit for a chunk if more than `keep` are available. Idempotent per chunk.
    pub(super) fn reserve(&mut self, pg: PgId, chunk: ChunkId, keep: usize) -> bool {
        if self.reserved.get(&pg).is_some_and(|chunks| chunks.contains(&chunk)) {
            return true;
        }
        if self.available() <= keep {
            return false;
        }
        self.reserved.entry(pg).or_default().insert(chunk);
        self.reserved_count += 1;
        true
    }

    pub(super) fn release_one(&mut self, pg: PgId, chunk: ChunkId) {
        if let Some(chunks) = self.reserved.get_mut(&pg)
            && chunks.remove(&chunk)
        {
            self.reserved_count -= 1;
            if chunks.is_empty() {
                self.reserved.remove(&pg);
            }
        }
    }

    pub(super) fn release(&mut self, pg: PgId) {
        self.reserved_count -= self.reserved.remove(&pg).map_or(0, |chunks| chunks.len());
    }

    /// Allocates a unit for a chunk, consuming its reservation if it has one.
    pub(super) fn take(&mut self, pg: PgId, chunk: ChunkId) -> Option<UnitId> {
        if let Some(chunks) = self.reserved.get_mut(&pg)
            && chunks.remove(&chunk)
        {
            self.reserved_count -= 1;
            if chunks.is_empty() {
                self.reserved.remove(&pg);
            }
        } else if self.available() == 0 {
            return None;
        }
        self.free.pop().or_else(|| self.take_on_trust())
    }

    /// Allocates a unit that is not preallocated yet, when demand outruns preallocation. The next preallocation covers
    /// it or finds the file system full.
    fn take_on_trust(&mut self) -> Option<UnitId> {
        let unit = match (self.unbacked.pop(), &mut self.backing) {
            (Some(unit), _) => unit,
            // Take a unit from the preallocation in flight, without waiting for the result.
            (None, Some((first, count))) if !self.in_use && *count > 0 => {
                *count -= 1;
                UnitId(first.0 + *count)
            }
            (None, Some(_) | None) => return None,
        };
        self.trusted.insert(unit);
        Some(unit)
    }

    /// Allocates a unit so that a large write can bypass the journal. This is optional, so some units are left for new
    /// chunks.
    pub(super) fn take_spare(&mut self) -> Option<UnitId> {
        let keep = (self.total as usize / 64).max(1);
        if self.available() <= keep { None } else { self.free.pop() }
    }

    /// Frees a unit. `discarded` means that its space was returned to the file system.
    pub(super) fn give_back(&mut self, unit: UnitId, discarded: bool) {
        let unbacked = self.trusted.remove(&unit) | self.old.remove(&unit);
        if (discarded || unbacked) && self.thin {
            self.unbacked.push(unit);
            self.again = true;
        } else {
            self.free.push(unit);
        }
    }

    /// Returns the first unit and the count of the next preallocation, or `None` if none is due.
    pub(super) fn back_next(&mut self) -> Option<(UnitId, u32)> {
        let vain = self.refused && !self.again;
        if self.backing.is_some() || vain {
            return None;
        }
        let first = self.trusted.first().copied();
        let short = self.free.len() < self.reserved_count + AHEAD;
        let ahead = if first.is_none() && short { self.unbacked.pop() } else { None };
        let old =
            if first.is_none() && ahead.is_none() && self.old_batches > 0 { self.old.first().copied() } else { None };
        self.in_use = ahead.is_none();
        self.old_batches -= u32::from(old.is_some());
        let first = first.or(ahead).or(old)?;
        self.again = false;
        let mut count = 1;
        while count < self.batch {
            let next = UnitId(first.0 + count);
            let follows = match (ahead, old) {
                (Some(_), _) => self.unbacked.pop_if(|unit| *unit == next).is_some(),
                (None, Some(_)) => self.old.contains(&next),
                (None, None) => self.trusted.contains(&next),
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
    pub(super) fn backed(&mut self, done: bool) -> bool {
        let Some((first, count)) = self.backing.take() else { return false };
        let units = (first.0..first.0 + count).rev().map(UnitId);
        if done {
            if self.in_use {
                units.for_each(|unit| _ = self.trusted.remove(&unit) | self.old.remove(&unit));
            } else {
                self.free.splice(0..0, units);
            }
            self.refused = false;
            self.batch = (self.batch * 2).min(BATCH);
            return false;
        }
        if !self.in_use {
            self.unbacked.extend(units);
        }
        self.batch = (count / 2).max(1);
        if count > 1 {
            self.again = true;
            return false;
        }
        self.give_up_hopes();
        !std::mem::replace(&mut self.refused, true)
    }

    /// Cancels the reservations that exceed the preallocated units. A write that relied on one is refused, which costs
    /// its PG this replica; writing without space would fail the whole device.
    fn give_up_hopes(&mut self) {
        while self.reserved_count > self.free.len() {
            let Some(mut group) = self.reserved.last_entry() else { return };
            group.get_mut().pop_last();
            self.reserved_count -= 1;
            if group.get().is_empty() {
                group.remove();
            }
        }
    }

    /// Called each second: allows a retry, as the file system may have gained space, and renews the budget for `old`.
    pub(super) const fn ask_again(&mut self) {
        self.again = true;
        self.old_batches = OLD_BATCHES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> ChunkId {
        ChunkId { index: pflex_proto::ids::ChunkIndex(index), ..ChunkId::default() }
    }

    /// Runs all due preallocations with file system space for `room` units. Returns whether it was newly found full.
    fn back(space: &mut Space, mut room: u32) -> bool {
        let mut news = false;
        while let Some((_, count)) = space.back_next() {
            news |= space.backed(count <= room);
            room -= if count <= room { count } else { 0 };
        }
        news
    }

    #[test]
    fn units_are_backed_ahead_of_their_use_in_runs_and_low_ones_first() {
        let mut space = Space::new(300, true, [UnitId(10)].into_iter()).unwrap();
        assert_eq!(space.available(), 299);
        assert_eq!(space.back_next(), Some((UnitId(0), 10)), "up to the one in use");
        assert_eq!(space.back_next(), None, "one at a time");
        assert!(!space.backed(true));
        assert_eq!(space.back_next(), Some((UnitId(11), BATCH)));
        space.backed(true);
        assert!(!back(&mut space, 1000));
        assert!((AHEAD..AHEAD + BATCH as usize).contains(&space.free.len()), "enough is ahead");
        assert_eq!(space.take(PgId::default(), id(0)), Some(UnitId(0)));
        assert_eq!(space.available(), 298);
    }

    #[test]
    fn without_space_only_what_was_backed_is_available_and_a_discard_or_time_brings_hope() {
        let mut space = Space::new(200, true, std::iter::empty()).unwrap();
        assert!(back(&mut space, 91), "news");
        assert_eq!((space.available(), space.refused()), (91, 109), "the last ones one by one");
        assert!(!space.reserve(PgId::default(), id(199), 91), "kept");
        (0..91).for_each(|index| assert!(space.reserve(PgId::default(), id(index), 0)));
        assert!(!space.reserve(PgId::default(), id(91), 0), "full");
        (0..91)
            .for_each(|index| assert!(space.take(PgId::default(), id(index)).is_some(), "what is reserved is there"));
        assert_eq!(space.take(PgId::default(), id(150)), None);
        assert_eq!(space.back_next(), None, "not asked in vain");
        space.ask_again();
        assert_eq!((space.back_next(), space.available()), (Some((UnitId(91), 1)), 0), "hope is no space");
        assert!(!space.backed(false), "no news");
        space.give_back(UnitId(4), false);
        assert_eq!(space.available(), 1, "this one never lost its space");
        space.give_back(UnitId(3), true);
        assert_eq!(
            (space.back_next(), space.available()),
            (Some((UnitId(3), 1)), 1),
            "the file system got a unit back"
        );
        assert!(!space.backed(true));
        assert_eq!((space.available(), space.refused()), (111, 0));
    }

    #[test]
    fn what_was_taken_on_trust_is_backed_first_and_shows_when_there_is_no_space() {
        let mut space = Space::new(300, true, std::iter::empty()).unwrap();
        assert_eq!(space.back_next(), Some((UnitId(0), BATCH)));
        (0..100).for_each(|index| assert!(space.take(PgId::default(), id(index)).is_some()));
        space.backed(true);
        assert_eq!(space.back_next(), Some((UnitId(16), BATCH)), "units 16 to 115 are in use");
        assert_eq!(space.available(), 200);
        space.backed(true);
        space.give_back(UnitId(40), false);
        assert!(space.back_next().is_some());
        assert!(back(&mut space, 0) | space.backed(false) | back(&mut space, 0), "it is known before they are written");
        assert_eq!(space.available(), 16, "those of the first allocation");
        space.ask_again();
        back(&mut space, 1000);
        assert!(space.trusted.is_empty() && space.refused() == 0);
        assert_eq!(space.available(), 201);
    }

    #[test]
    fn what_is_reserved_is_there_while_the_last_units_are_being_backed() {
        let mut space = Space::new(10, true, std::iter::empty()).unwrap();
        (0..10).for_each(|index| assert!(space.reserve(PgId::default(), id(index), 0)));
        assert_eq!(space.back_next(), Some((UnitId(0), 10)));
        (0..10).for_each(|index| assert!(space.take(PgId::default(), id(index)).is_some(), "{index}"));
        assert_eq!(space.take(PgId::default(), id(11)), None);
        space.backed(true);
        assert_eq!((space.available(), space.back_next()), (0, Some((UnitId(0), 10))));
        space.backed(true);
        assert_eq!(space.back_next(), None);
    }

    #[test]
    fn units_of_before_are_backed_beside_a_few_at_a_time_and_show_when_there_is_no_space() {
        let mut space = Space::new(3000, true, (0..2000).map(UnitId)).unwrap();
        assert!(!back(&mut space, 5000));
        assert_eq!(space.old.len(), 2000, "what is to come goes first, and the rest when the owner looks");
        space.ask_again();
        assert!(!back(&mut space, 5000));
        assert_eq!(space.old.len(), 2000 - (OLD_BATCHES * BATCH) as usize);
        assert_eq!(space.available(), 1000);
        // A freed unit that was in use at open may not be preallocated.
        space.give_back(UnitId(1999), false);
        assert!(space.unbacked.contains(&UnitId(1999)));
        space.ask_again();
        assert!(back(&mut space, 30), "news");
        assert_eq!(
            (space.old.len(), space.refused()),
            (2000 - (OLD_BATCHES * BATCH) as usize - 31, space.unbacked.len())
        );
        assert_eq!(space.available(), space.free.len(), "only what is backed");
        for _ in 0..3 {
            space.ask_again();
            back(&mut space, 5000);
        }
        assert_eq!((space.old.len(), space.refused(), space.available()), (0, 0, 1001));
        assert!(Space::new(3, false, [UnitId(1)].into_iter()).unwrap().old.is_empty());
    }

    #[test]
    fn what_was_set_aside_in_hope_is_given_back_when_there_is_no_space() {
        let mut space = Space::new(100, true, std::iter::empty()).unwrap();
        let group = |index| PgId { index: pflex_proto::ids::PgIndex(index), ..PgId::default() };
        (0..20).for_each(|index| assert!(space.reserve(group(index % 3), id(index.into()), 0)));
        assert!(back(&mut space, 4), "news");
        assert_eq!((space.reserved(), space.available()), (4, 0));
        let taken = (0..20).filter(|index| space.take(group(index % 3), id(u64::from(*index))).is_some());
        assert_eq!(taken.count(), 4, "what is left of it is there, and nothing is taken on trust");
        assert!(space.trusted.is_empty());
        assert_eq!((space.reserved(), space.reserved.len()), (0, 0));
    }

    #[test]
    fn a_device_of_its_own_has_its_space_from_the_start() {
        let mut space = Space::new(3, false, std::iter::empty()).unwrap();
        assert_eq!((space.available(), space.back_next()), (3, None));
        space.give_back(UnitId(7), true);
        assert_eq!(space.available(), 4);
        assert_eq!(Space::new(3, false, [UnitId(1), UnitId(1)].into_iter()).unwrap_err(), UnitId(1));
    }
}
