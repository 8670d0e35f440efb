//! Reads rows without holding a lock during IO, so that a slow read delays no commit and no other read.
//!
//! Meanwhile commits may replace or move the row, and reuse its segment. A checksum cannot tell that from damage, and
//! passes for a newer or uncommitted record of the same key.
//!
//! **Invariant:** a read counts only if none of its segments was reused since the lookup. Otherwise it starts again.

use std::thread;

use super::{
    DeviceDb, Shared, heap,
    key::{Key, Location},
    tables::{self, Tables},
};
use crate::{
    device::ALIGNMENT,
    error::MetaError,
    meta::{RowResult, Table},
};

/// Threads that share the reads of [`Shared::get_concurrently`].
const CONCURRENT_READS: usize = 16;

/// Where a part of a row is, and the generation of that segment.
pub(super) type Part = (Location, u32);

/// Where a row of one part is on the device, for a caller that reads it by itself.
#[derive(Debug)]
pub(crate) struct RowPlace {
    key: Key,
    part: Part,
    offset: u64,
}

impl RowPlace {
    /// Returns the offset and the length of the device's blocks that hold the row.
    pub(crate) const fn blocks(&self) -> (u64, usize) {
        (self.offset - self.start() as u64, (self.start() + self.part.0.bytes()).next_multiple_of(ALIGNMENT))
    }

    const fn start(&self) -> usize {
        (self.offset % ALIGNMENT as u64) as usize
    }
}

impl DeviceDb {
    /// Finds a row without waiting for a commit. `None` if only [`Shared::get`] can read it now.
    pub(crate) fn place_of(&self, table: Table, key: &[u8]) -> Option<RowPlace> {
        let key = Key::new(table, key)?;
        let area = &self.shared.area;
        let tables = self.shared.tables.try_read().ok()?;
        let at = tables.directory.get(key).filter(|at| !at.has_more())?;
        Some(RowPlace { key, part: (at, area.generation(at.address())), offset: area.offset(at.address()) })
    }

    /// Returns the row in the blocks that were read from `place`, unless it is damaged or may have been overwritten.
    pub(crate) fn row_at<'a>(&self, place: &RowPlace, blocks: &'a [u8]) -> Option<&'a [u8]> {
        let (at, generation) = place.part;
        let record = blocks.get(place.start()..place.start() + at.bytes())?;
        heap::value_of(self.shared.salt, place.key, record)
            .filter(|_| self.shared.area.generation(at.address()) == generation)
    }
}

impl Shared {
    pub(super) fn get(&self, table: Table, key: &[u8]) -> RowResult {
        if tables::is_inline(table, key) {
            return Ok(self.tables().get_inline(table, key).cloned());
        }
        Key::new(table, key).map_or(Ok(None), |key| self.read_row(key))
    }

    /// Reads many rows on threads of their own, so that the disk's latency does not add up.
    pub(super) fn get_concurrently(&self, table: Table, keys: &[&[u8]]) -> Vec<RowResult> {
        let read = |keys: &[&[u8]]| keys.iter().map(|key| self.get(table, key)).collect::<Vec<_>>();
        thread::scope(|scope| {
            let shares = keys.chunks(keys.len().div_ceil(CONCURRENT_READS).max(1));
            let started: Vec<_> =
                shares.map(|share| (share, thread::Builder::new().spawn_scoped(scope, move || read(share)))).collect();
            let mut rows = Vec::with_capacity(keys.len());
            for (share, thread) in started {
                rows.extend(thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(|| read(share)));
            }
            rows
        })
    }

    pub(super) fn scan(&self, table: Table, prefix: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let tables = self.tables();
        let inline = tables.inline_from(table, prefix).take_while(|(key, _)| key.starts_with(prefix));
        let inline: Vec<_> = inline.map(|(key, row)| (key.clone(), row.clone())).collect();
        drop(tables);
        // A table's inline rows have its shortest and lowest keys.
        if !inline.iter().all(|(key, row)| visit(key, row)) {
            return;
        }
        let mut from = Key::before(table, prefix);
        while let Some((key, bytes)) = self.next_row(table, prefix, from) {
            if self.read_row(key).unwrap_or(Some(Vec::new())).is_some_and(|row| !visit(&bytes, &row)) {
                return;
            }
            from = key.successor();
        }
    }

    /// Returns the parts of a row; none if it does not exist.
    pub(super) fn locate(&self, tables: &Tables, mut key: Key) -> Vec<Part> {
        let mut parts = Vec::new();
        while let Some(at) = tables.directory.get(key) {
            parts.push((at, self.area.generation(at.address())));
            if !at.has_more() {
                break;
            }
            key = key.next_part();
        }
        parts
    }

    /// Reads the parts of a row. A commit may reuse their segments meanwhile, which the caller must prevent or detect.
    pub(super) fn read_parts(&self, mut key: Key, parts: &[Part]) -> RowResult {
        let mut row = Vec::new();
        for (at, _) in parts {
            let record = self.area.read(at.address(), at.bytes());
            let record = record.inspect_err(|error| tracing::warn!(device = %self.uuid, %error, "cannot read a row"));
            let record = record.map_err(|error| MetaError { message: error.to_string() })?;
            let Some(part) = heap::value_of(self.salt, key, &record) else { break };
            row.extend_from_slice(part);
            if !at.has_more() {
                return Ok(Some(row));
            }
            key = key.next_part();
        }
        Ok((!parts.is_empty()).then(Vec::new))
    }

    fn read_row(&self, key: Key) -> RowResult {
        loop {
            let parts = self.locate(&self.tables(), key);
            let row = self.read_parts(key, &parts);
            if parts.iter().all(|(at, generation)| self.area.generation(at.address()) == *generation) {
                return row;
            }
        }
    }

    /// Returns the first row from `from` on that has the prefix.
    fn next_row(&self, table: Table, prefix: &[u8], from: Key) -> Option<(Key, Vec<u8>)> {
        let tables = self.tables();
        let keys = tables.directory.from(from).map(|(key, _)| key).take_while(|key| key.is_in(table));
        let mut rows = keys.filter(|key| key.is_first_part()).map(|key| (key, key.to_bytes()));
        rows.find(|(_, bytes)| bytes.as_slice() >= prefix).filter(|(_, bytes)| bytes.starts_with(prefix))
    }
}
