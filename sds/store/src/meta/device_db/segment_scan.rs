//! Reads a whole table segment by segment. In key order, every row would cost a random read.

use std::collections::BTreeMap;

use super::{
    Shared,
    area::SEGMENT,
    heap,
    key::{Key, Location},
    segments::{segment_of, start_of},
};
use crate::meta::Table;

impl Shared {
    /// Passes each row of a table to `visit` once, until it returns `false`. Commits wait meanwhile, so
    /// this is only for an open.
    pub(super) fn scan_segments(&self, table: Table, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let tables = self.tables();
        if !tables.inline_from(table, &[]).all(|(key, row)| visit(key, row)) {
            return;
        }
        let is_whole_row = |key: Key, at: Location| key.is_in(table) && key.is_first_part() && !at.has_more();
        let entries = || tables.directory.from(Key::before(table, &[])).take_while(|(key, _)| key.is_in(table));
        // The number of whole rows in each segment that is not read yet.
        let mut unread = BTreeMap::<u32, usize>::new();
        for (_, location) in entries().filter(|(key, location)| is_whole_row(*key, *location)) {
            *unread.entry(segment_of(location)).or_default() += 1;
        }
        for (segment, count) in unread.clone() {
            let content = self.area.read(start_of(segment), SEGMENT).unwrap_or_default();
            let row = |(key, at): (Key, usize)| {
                let location = tables.directory.get(key).filter(|location| is_whole_row(key, *location))?;
                let record = content.get(at..at + location.bytes());
                let record = record.filter(|_| location.address() == start_of(segment) + at as u64)?;
                Some((key, heap::value_of(self.salt, key, record)?))
            };
            let rows: Vec<_> = heap::records_in(&content).filter_map(row).collect();
            // The rows of a damaged segment are read one by one.
            if rows.len() == count {
                unread.remove(&segment);
                if !rows.into_iter().all(|(key, row)| visit(&key.to_bytes(), row)) {
                    return;
                }
            }
        }
        for (key, location) in entries().filter(|(key, _)| key.is_first_part()) {
            let read = || self.read_parts(key, &self.locate(&tables, key)).ok().flatten().unwrap_or_default();
            if (location.has_more() || unread.contains_key(&segment_of(location))) && !visit(&key.to_bytes(), &read()) {
                return;
            }
        }
    }
}
