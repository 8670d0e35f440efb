//! The IO of the unit allocator: discards released units, and preallocates free ones on a file system.

use std::time::Instant;

use pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE;

use super::{Store, chunk::Freed, discards::Pace, write_pipeline::Event};
use crate::device::{Op, Outcome};

impl Store {
    /// Makes freed disk space (units and slots) reusable once no checkpoint or read accesses it.
    pub(super) fn release_quarantine(&mut self) {
        let completed = self.checkpoint.completed();
        let mut waiting = Vec::new();
        let mut units = 0;
        for quarantined in std::mem::take(&mut self.space.quarantine) {
            let Freed { unit, discard, ref slots } = quarantined.freed;
            #[cfg(test)]
            if super::tests::is_injected(super::tests::Bug::SkipQuarantine) {
                if slots.as_ref().is_none_or(|slots| self.packed.deallocate(unit, slots)) {
                    self.space.deallocate(unit, false);
                }
                continue;
            }
            if quarantined.checkpoint > completed
                || self.readers.is_pinned(unit, slots.as_deref(), &self.awaits_readers)
            {
                units += usize::from(slots.is_none());
                waiting.push(quarantined);
            } else if slots.as_ref().is_some_and(|slots| !self.packed.deallocate(unit, slots)) {
                // Only some slots were freed; the rest of the 1 MiB unit is in use, so it is not discarded.
            } else if discard {
                self.space.discard(unit);
            } else {
                self.space.deallocate(unit, false);
            }
        }
        self.space.quarantine = waiting;
        self.space.quarantined = units;
        self.update_reserved_units();
    }

    /// Stops discarding freed space.
    pub const fn disable_discards(&mut self) {
        self.space.discards.pace = Pace::Never;
    }

    /// Discards the next run of freed units, if one is due.
    pub(super) fn discard(&mut self) {
        let Some(units) = self.space.next_discard() else { return };
        let offset = self.superblock.geometry.unit_offset(units.start);
        let length = units.len() as u64 * u64::from(CHUNK_SIZE);
        let sender = self.sender.clone();
        let began = Instant::now();
        // A discard that fails costs nothing but space on a sparse file.
        let done = move |_: Outcome| drop(sender.send(Event::Discarded(began.elapsed())));
        self.device.submit(Op::Discard { offset, length }, Box::new(done));
    }

    /// Asks the file system to preallocate the next batch of units, if one is due.
    pub(super) fn preallocate(&mut self) {
        let Some((first, count)) = self.space.next_preallocation() else { return };
        let geometry = &self.superblock.geometry;
        let offset = geometry.unit_offset(first.0);
        let length = u64::from(count) * u64::from(CHUNK_SIZE);
        let sender = self.sender.clone();
        let done = move |outcome: Outcome| drop(sender.send(Event::Preallocated(outcome.map(drop))));
        self.device.submit(Op::Allocate { offset, length }, Box::new(done));
    }

    /// Retries preallocation, because the file system may have gained free space. Call about once a second.
    pub fn retry_preallocation(&mut self) {
        self.space.allow_retry();
        self.advance();
    }
}
