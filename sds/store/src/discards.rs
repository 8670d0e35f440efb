//! The freed units that wait for their discard (TRIM, UNMAP, or a hole in a file), and the pace of those discards.
//!
//! Many disks serve nothing else during a discard, and complete only a few dozen a second. So one discard is in flight
//! at a time, adjacent units share it, and a raw disk spends only a small part of its time on them. The backlog takes
//! one bit for each unit, and is forgotten at a restart.

use std::{ops::Range, time::Duration};

use super::{journal::record::UnitId, unit_set::UnitSet};

/// The time in each second that a raw disk may spend on discards. Below 1 %, they do not show in the 99th percentile.
const DISK_TIME: Duration = Duration::from_millis(5);
/// The most units in one discard of a raw disk, whose cost hardly depends on its length.
const MAX_DISK_UNITS: usize = 256;
/// The same for a file, which is locked against all IO while a hole is punched.
const MAX_FILE_UNITS: usize = 16;

/// How a device's freed space is discarded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Pace {
    /// Without pauses, because the file system needs the space.
    #[default]
    File,
    Disk,
    Never,
}

#[derive(Debug, Default)]
pub(super) struct Discards {
    pub(super) pace: Pace,
    waiting: UnitSet,
    in_flight: Range<u32>,
    /// The time of the completed discards that no second's share has paid for yet.
    spent: Duration,
}

impl Discards {
    pub(super) fn add(&mut self, unit: UnitId) {
        self.waiting.insert(unit);
    }

    pub(super) const fn waiting(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Removes a waiting unit, so that it can be reused without its discard.
    pub(super) fn take(&mut self) -> Option<UnitId> {
        self.waiting.first().inspect(|unit| _ = self.waiting.remove(*unit))
    }

    /// Returns the units of the next discard, at most `most`, if one is due.
    pub(super) fn start(&mut self, most: usize) -> Option<Range<u32>> {
        let most = match self.pace {
            Pace::File => most.min(MAX_FILE_UNITS),
            Pace::Disk if self.spent < DISK_TIME => most.min(MAX_DISK_UNITS),
            Pace::Disk | Pace::Never => 0,
        };
        if most == 0 || !self.in_flight.is_empty() {
            return None;
        }
        let first = self.waiting.first()?.0;
        let count = (first..).take(most).take_while(|unit| self.waiting.remove(UnitId(*unit))).count();
        self.in_flight = first..first + count as u32;
        Some(self.in_flight.clone())
    }

    /// Ends the discard in flight, and returns its units.
    pub(super) fn finish(&mut self, took: Duration) -> Range<u32> {
        self.spent = self.spent.saturating_add(took);
        std::mem::take(&mut self.in_flight)
    }

    /// Called once a second.
    pub(super) const fn tick(&mut self) {
        self.spent = self.spent.saturating_sub(DISK_TIME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(pace: Pace, units: impl IntoIterator<Item = u32>) -> Discards {
        let mut discards = Discards { pace, ..Discards::default() };
        units.into_iter().for_each(|unit| discards.add(UnitId(unit)));
        discards
    }

    #[test]
    fn adjacent_units_share_a_discard_and_one_is_in_flight() {
        let mut discards = with(Pace::Disk, (10..400).rev().chain([3, 4]));
        for expected in [3..5, 10..266, 266..400] {
            assert_eq!([discards.start(1_000), discards.start(1_000)], [Some(expected.clone()), None]);
            assert_eq!(discards.finish(Duration::ZERO), expected);
        }
        assert_eq!((discards.start(1_000), discards.waiting()), (None, 0));
    }

    #[test]
    fn a_disk_spends_half_a_percent_of_its_time_on_discards_however_slow_they_are() {
        for took in [100, 1_300, 28_000, 900_000].map(Duration::from_micros) {
            let mut discards = with(Pace::Disk, (0..200_000).step_by(2));
            let mut busy = Duration::ZERO;
            for _second in 0..1_000 {
                while discards.start(1_000).is_some() {
                    discards.finish(took);
                    busy += took;
                }
                discards.tick();
            }
            assert!((DISK_TIME * 1_000..=DISK_TIME * 1_000 + took).contains(&busy), "{busy:?} with {took:?} each");
        }
    }
}
