//! Frees segments by moving the records that are still needed out of the emptiest ones, in commits of their own.
//!
//! Records move unchanged, so a damaged one stays recognisable.

use super::{
    area::SEGMENT,
    heap::{self, Record},
    key::{Key, Location},
    manifest,
    segments::{segment_of, start_of},
    writer::{Changes, Failure, SweepStep, Writer},
};
use crate::device::DeviceError;

/// Free segments that commits leave to the cleaner, which must write live records before it can free a segment.
const RESERVE: usize = 4;
/// The most segments that one commit cleans: 8 MiB, like a checkpoint round.
const ROUND_SEGMENTS: usize = 32;

impl Writer {
    /// Cleans until a commit can take `needed` segments.
    pub(super) fn make_room(&mut self, needed: usize) -> Result<(), Failure> {
        // A large area reserves segments for a whole round, because a small round costs the same two syncs.
        let reserve = RESERVE.max(ROUND_SEGMENTS.min(self.segments.count() / 16));
        // Rounds need not gain a segment each, so their number is bounded too.
        for _ in 0..self.segments.count() {
            if self.segments.free() >= needed + reserve || !self.clean()? {
                break;
            }
        }
        Ok(())
    }

    /// Runs one round. Returns `false` if no segment can be cleaned.
    fn clean(&mut self) -> Result<bool, Failure> {
        let mut changes = Changes::default();
        let mut record_bytes = 0;
        let mut entry_bytes = 0;
        for victim in self.segments.victims(ROUND_SEGMENTS) {
            let mut moved = match self.read_live(victim) {
                Ok(moved) => moved,
                Err(error) => {
                    // The error may be transient, so the records stay where they are.
                    tracing::warn!(device = %self.shared.uuid, %error, "cannot read a segment of the metadata area");
                    self.segments.hold(victim);
                    continue;
                }
            };
            let (records, entries) = moved.sizes();
            record_bytes += records;
            entry_bytes += entries;
            if heap::segments_for(record_bytes) + manifest::segments_for(entry_bytes) > self.segments.free() {
                break;
            }
            changes.heap.append(&mut moved.heap);
        }
        if changes.heap.is_empty() {
            return Ok(false);
        }
        self.write(changes, SweepStep::default()).map(|()| true)
    }

    /// Reads the records of a segment that the directory refers to.
    fn read_live(&self, segment: u32) -> Result<Changes, DeviceError> {
        let area = &self.shared.area;
        let start = start_of(segment);
        // If one block is unreadable, the records may still be readable one by one.
        let content = area.read(start, SEGMENT).unwrap_or_default();
        let tables = self.shared.tables();
        let is_live = |(key, at): (Key, usize)| {
            let location = tables.directory.get(key).filter(|location| location.address() == start + at as u64)?;
            Some((key, location))
        };
        let mut live: Vec<(Key, Location)> = heap::records_in(&content).filter_map(is_live).collect();
        if live.iter().map(|(_, location)| location.bytes()).sum::<usize>() != self.segments.live(segment) {
            // Damage hides some records.
            let all = tables.directory.from(Key::default());
            live = all.filter(|(_, location)| segment_of(*location) == segment).collect();
        }
        let mut changes = Changes::default();
        for (key, location) in live {
            let at = (location.address() - start) as usize;
            // A record that looks damaged is read again. Otherwise the cleaner would make one bad transfer permanent.
            let is_intact = |bytes: &&[u8]| heap::value_of(self.shared.salt, key, bytes).is_some();
            let bytes = match content.get(at..at + location.bytes()).filter(is_intact) {
                Some(bytes) => bytes.to_vec(),
                None => area.read(location.address(), location.bytes())?.to_vec(),
            };
            changes.heap.insert(key, Some(Record { bytes, has_more: location.has_more() }));
        }
        Ok(changes)
    }
}
