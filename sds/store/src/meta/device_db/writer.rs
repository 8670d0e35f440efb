//! Commits: records to the heap and entries to the manifest -> sync -> anchor -> sync -> visible to reads.
//!
//! **Invariant:** a commit writes only where the durable anchor refers to nothing. So what a commit replaces becomes
//! free only after that commit's anchor is durable.
//!
//! Commits also carry the *sweep*, which logs the whole resident state again, a piece at a time. Once a sweep is
//! complete, the manifest before its start is not needed.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Shared,
    anchor::Anchor,
    area::segments_of,
    heap::{self, Heap, PART_BYTES, Record},
    key::{Key, Location},
    manifest::{self, Manifest, PAYLOAD_BYTES},
    segments::Segments,
    tables::{self, InlineKey, LOCATION_BYTES, MAX_LOCATION_BYTES, Tables},
};
#[cfg(test)]
use crate::tests::{Bug, is_injected};
use crate::{
    device::DeviceError,
    error::MetaError,
    meta::{Batch, Table, toggled},
};

/// A sweep logs this many locations for each one that changed. A faster sweep writes more, and leaves less to replay.
const SWEEP_PACE: usize = if cfg!(test) { 1 } else { 4 };
/// The least that a commit adds to a sweep in progress: most of the block that it writes anyway.
const MIN_SWEEP_STEP: usize = if cfg!(test) { 4 } else { 192 };
/// No sweep begins until the manifest has this many blocks more than the last one needed.
const MIN_SWEEP_BLOCKS: u64 = if cfg!(test) { 2 } else { 32 };
/// Locations that become visible under one hold of the lock. A whole commit would keep reads waiting for milliseconds.
const PUBLISH_STEP: usize = if cfg!(test) { 4 } else { 256 };
/// The minimum number of uncached rows to toggle for which concurrent reads are worth starting threads.
const MIN_CONCURRENT_TOGGLES: usize = 64;

/// Why a commit failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("the device's metadata area is full")]
    Full,
    #[error("a key is too long")]
    LongKey,
}

/// What one commit changes. `None` deletes.
#[derive(Debug, Default)]
pub(super) struct Changes {
    inline: BTreeMap<InlineKey, Option<Vec<u8>>>,
    pub(super) heap: BTreeMap<Key, Option<Record>>,
}

/// A commit's share of the sweep.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SweepStep {
    begins: bool,
    locations: usize,
}

/// The only writer of a database.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) segments: Segments,
    anchor: Anchor,
    manifest: Manifest,
    heap: Heap,
    /// How many entries of the unit table are intact in both copies.
    saved_units: usize,
    /// The bytes of changes that were logged since the sweep last advanced.
    unswept_bytes: usize,
    failure: Option<Failure>,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        anchor: Anchor,
        manifest: Manifest,
        segments: Segments,
        saved: usize,
    ) -> Self {
        let heap = Heap::default();
        Self { shared, segments, anchor, manifest, heap, saved_units: saved, unswept_bytes: 0, failure: None }
    }

    /// Makes a batch durable. After a failure, every later commit fails too.
    pub(super) fn commit(&mut self, batch: Batch) -> Result<(), MetaError> {
        if self.failure.is_none() {
            self.failure = self.try_commit(batch).err();
        }
        self.failure.as_ref().map_or(Ok(()), |failure| Err(MetaError { message: failure.to_string() }))
    }

    /// Starts using the units that were granted since the last call.
    pub(super) fn grow(&mut self) {
        self.segments.grow_to(segments_of(self.shared.area.unit_count()));
    }

    fn try_commit(&mut self, batch: Batch) -> Result<(), Failure> {
        self.grow();
        let changes = self.resolve(batch)?;
        let (record_bytes, entry_bytes) = changes.sizes();
        let (step, sweep_bytes) = self.plan_sweep(entry_bytes);
        self.make_room(heap::segments_for(record_bytes) + manifest::segments_for(entry_bytes + sweep_bytes))?;
        self.write(changes, step)
    }

    /// Turns a batch into changes of single keys.
    fn resolve(&self, batch: Batch) -> Result<Changes, Failure> {
        let mut rows = batch.rows;
        let keys: Vec<_> = batch.toggles.iter().map(|(key, _)| key.as_slice()).collect();
        let before = match keys.len() < MIN_CONCURRENT_TOGGLES || self.shared.timer.is_fast() {
            true => keys.iter().map(|key| self.shared.get(Table::Index, key)).collect(),
            false => self.shared.get_concurrently(Table::Index, &keys),
        };
        for ((key, toggles), before) in batch.toggles.into_iter().zip(before) {
            let row = match before {
                Ok(row) if row.as_ref().is_none_or(|row| !row.is_empty()) => toggled(row.as_deref(), toggles),
                // An unreadable row cannot take these toggles, and would be wrong if the error passed. So the commit
                // stores the row as damaged, and the next open rebuilds the index.
                Ok(_) | Err(_) => Some(Vec::new()),
            };
            rows.push((Table::Index, key, row));
        }
        let mut changes = Changes::default();
        let tables = self.shared.tables();
        for (table, range) in batch.deleted {
            let inline = tables.inline_from(table, &range.start).take_while(|(key, _)| **key < range.end);
            changes.inline.extend(inline.map(|(key, _)| ((table as u8, key.clone()), None)));
            let keys = tables.directory.from(Key::before(table, &range.start)).map(|(key, _)| key);
            let rows = keys.take_while(|key| key.is_in(table)).filter(|key| key.is_first_part());
            for key in rows.take_while(|key| key.to_bytes() < range.end).filter(|key| key.to_bytes() >= range.start) {
                changes.delete(&tables, key);
            }
        }
        for (table, key, value) in rows {
            if tables::is_inline(table, &key) {
                u8::try_from(key.len()).map_err(|_| Failure::LongKey)?;
                changes.inline.insert((table as u8, key), value);
                continue;
            }
            let key = Key::new(table, &key).ok_or(Failure::LongKey)?;
            changes.delete(&tables, key);
            if let Some(value) = value {
                changes.put(self.shared.salt, key, &value);
            }
        }
        Ok(changes)
    }

    /// Returns the sweep's next step, and the most that it adds to the manifest.
    fn plan_sweep(&mut self, entry_bytes: usize) -> (SweepStep, usize) {
        let Anchor { end, sweep_start, sweep_cursor, .. } = self.anchor;
        let tables = self.shared.tables();
        let inline = tables.inline_bytes();
        let directory = tables.directory.encoded_bytes();
        let blocks = ((inline + directory) / 4 * 5 / PAYLOAD_BYTES) as u64;
        let begins = sweep_cursor.is_none() && end - sweep_start > blocks + MIN_SWEEP_BLOCKS;
        let changed = (std::mem::take(&mut self.unswept_bytes) / LOCATION_BYTES).max(entry_bytes / MAX_LOCATION_BYTES);
        if !begins && sweep_cursor.is_none() {
            return (SweepStep::default(), 0);
        }
        let locations = (changed * SWEEP_PACE).max(MIN_SWEEP_STEP);
        let bytes = directory.min(locations * MAX_LOCATION_BYTES) + if begins { inline } else { 0 };
        (SweepStep { begins, locations }, bytes)
    }

    /// Logs a piece of the state from before this commit. The commit's changes must follow that piece in the manifest,
    /// or a replay would put the older state over them.
    fn sweep(&mut self, step: SweepStep, entries: &mut Vec<u8>) {
        let anchor = &mut self.anchor;
        let tables = self.shared.tables();
        if step.begins {
            anchor.sweep_start = anchor.end;
            anchor.sweep_cursor = Some(Key::default());
            tables.encode_all_inline(entries);
            planted!(TrimAtSweepStart => anchor.first = anchor.sweep_start);
        }
        let Some(cursor) = anchor.sweep_cursor.filter(|_| step.locations > 0) else { return };
        let mut rest = tables.directory.from(cursor);
        tables::encode_locations(&rest.by_ref().take(step.locations).collect::<Vec<_>>(), entries);
        anchor.sweep_cursor = rest.next().map(|(key, _)| key);
        if anchor.sweep_cursor.is_none() {
            anchor.first = anchor.sweep_start;
        }
    }

    /// Commits changes for which there is room.
    pub(super) fn write(&mut self, changes: Changes, step: SweepStep) -> Result<(), Failure> {
        let shared = Arc::clone(&self.shared);
        let mut entries = Vec::new();
        let area = &shared.area;
        let units = area.unit_count();
        if self.saved_units < units {
            self.anchor.table_checksum = area.save_table(self.saved_units, units)?;
            self.anchor.units = units as u32;
            self.saved_units = units;
        }
        self.sweep(step, &mut entries);
        let swept_bytes = entries.len();
        let mut locations = Vec::with_capacity(changes.heap.len());
        for (key, record) in changes.heap {
            planted!(FreeBeforeAnchor => self.free_early(key));
            let location = record.map(|record| self.heap.append(area, &mut self.segments, &record)).transpose()?;
            locations.push((key, location.unwrap_or(Location::DELETED)));
        }
        self.heap.flush(area)?;
        changes.inline.iter().for_each(|(key, value)| tables::encode_inline(key, value.as_ref(), &mut entries));
        tables::encode_locations(&locations, &mut entries);
        self.unswept_bytes += entries.len() - swept_bytes;
        self.manifest.append(area, &mut self.segments, &mut self.anchor, &entries)?;
        #[cfg(not(test))]
        area.sync()?;
        #[cfg(test)]
        if !is_injected(Bug::AnchorBeforeSync) {
            area.sync()?;
        }
        self.anchor.sequence += 1;
        self.anchor.write(area, shared.uuid)?;
        self.publish(changes.inline, locations);
        Ok(())
    }

    /// Shows a durable commit to reads, and frees what it has replaced. Rows change atomically, in several steps.
    fn publish(&mut self, inline: BTreeMap<InlineKey, Option<Vec<u8>>>, locations: Vec<(Key, Location)>) {
        let shared = Arc::clone(&self.shared);
        let (whole_rows, parts): (Vec<_>, Vec<_>) =
            locations.into_iter().partition(|(key, location)| key.is_first_part() && !location.has_more());
        for step in whole_rows.chunks(PUBLISH_STEP) {
            // `count_live` takes the processor's cache misses under the shared lock, while reads can proceed.
            self.count_live(&shared.tables(), step);
            let mut tables = shared.tables_mut();
            for (key, location) in step {
                tables.directory.set(*key, *location);
            }
        }
        self.count_live(&shared.tables(), &parts);
        let mut tables = shared.tables_mut();
        for (key, location) in parts {
            tables.directory.set(key, location);
        }
        inline.into_iter().for_each(|(key, value)| tables.set_inline(key, value));
        shared.publish_sizes(&tables);
        drop(tables);
        self.heap.filled.drain(..).for_each(|segment| self.segments.close(segment));
        self.manifest.trim(&mut self.segments, &self.anchor);
    }

    /// Accounts for records that are about to replace those in `tables`.
    fn count_live(&mut self, tables: &Tables, locations: &[(Key, Location)]) {
        for (key, location) in locations {
            if *location != Location::DELETED {
                self.segments.add(*location);
            }
            if let Some(replaced) = tables.directory.get(*key) {
                self.segments.remove(replaced);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn manifest_segments(&self) -> usize {
        self.manifest.segments().len()
    }

    #[cfg(test)]
    fn free_early(&mut self, key: Key) {
        if let Some(replaced) = self.shared.tables_mut().directory.set(key, Location::DELETED) {
            self.segments.remove(replaced);
        }
    }
}

impl Changes {
    /// Returns the size of the records, and the most that the manifest entries take.
    pub(super) fn sizes(&self) -> (usize, usize) {
        let inline = self.inline.iter().map(|((_, key), value)| 7 + key.len() + value.as_ref().map_or(0, Vec::len));
        let records = self.heap.values().flatten().map(|record| record.bytes.len());
        (records.sum(), inline.sum::<usize>() + self.heap.len() * MAX_LOCATION_BYTES)
    }

    /// Deletes all parts of a row: stored ones, and those that this commit has put.
    fn delete(&mut self, tables: &Tables, mut key: Key) {
        while tables.directory.get(key).is_some() || self.heap.contains_key(&key) {
            self.heap.insert(key, None);
            key = key.next_part();
        }
    }

    fn put(&mut self, salt: u32, mut key: Key, mut value: &[u8]) {
        loop {
            let part;
            (part, value) = value.split_at(value.len().min(PART_BYTES));
            self.heap.insert(key, Some(Record::new(salt, key, part, !value.is_empty())));
            if value.is_empty() {
                return;
            }
            key = key.next_part();
        }
    }
}
