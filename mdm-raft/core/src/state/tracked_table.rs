//! An in-memory table that tracks the changes of the current apply. Stored rows, events and transition checks all
//! derive from this one record, so none can miss a change.

use std::{collections::BTreeMap, ops::RangeBounds};

use pflex_base::cow_map::{self, CowMap, CowSet};

use super::{
    rows::{Row, RowError},
    table::{RowChange, Table},
    tag::Tag,
};

/// The rows of one table of the MDM state, ordered by key, with the current command's changes tracked.
#[derive(Clone)]
pub struct Tracked<R: Row> {
    rows: CowMap<R::Key, R>,
    /// Each row under each of its tags.
    index: CowSet<(Tag, R::Key)>,
    /// Each changed row as it was before the current command first touched it.
    before: BTreeMap<R::Key, Option<R>>,
}

impl<R: Row> Default for Tracked<R> {
    fn default() -> Self {
        Self { rows: CowMap::default(), index: CowSet::default(), before: BTreeMap::new() }
    }
}

impl<R: Row> PartialEq for Tracked<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row> Tracked<R> {
    /// Returns the row with this key in this table of the MDM state.
    pub fn get(&self, key: R::Key) -> Option<&R> {
        self.rows.get(&key)
    }

    /// Returns the row with this key as it was before the current command.
    pub(super) fn get_before(&self, key: R::Key) -> Option<&R> {
        self.before.get(&key).map_or_else(|| self.get(key), Option::as_ref)
    }

    /// Returns whether this table of the MDM state has a row with this key.
    pub fn contains(&self, key: R::Key) -> bool {
        self.rows.contains_key(&key)
    }

    /// Returns every row of this table of the MDM state, in key order.
    pub fn values(&self) -> cow_map::Values<'_, R::Key, R> {
        self.rows.values()
    }

    /// Returns every key of this table of the MDM state, in order.
    pub fn keys(&self) -> impl Iterator<Item = R::Key> {
        self.rows.iter().map(|(key, _)| *key)
    }

    /// Returns the rows of this table of the MDM state whose keys are in a range.
    pub fn range(&self, keys: impl RangeBounds<R::Key>) -> impl DoubleEndedIterator<Item = &R> + ExactSizeIterator {
        self.rows.range(keys).map(|(_, row)| row)
    }

    /// Returns the rows with a tag, in key order.
    pub(super) fn tagged(&self, tag: Tag) -> impl DoubleEndedIterator<Item = &R> + ExactSizeIterator {
        self.index.between(move |entry| entry.0 < tag, move |entry| entry.0 <= tag).map(|entry| self.indexed(entry))
    }

    /// Returns the rows with a tag whose keys are above `key`.
    pub(super) fn tagged_after(&self, tag: Tag, key: R::Key) -> impl DoubleEndedIterator<Item = &R> {
        let entries = self.index.between(move |entry| *entry <= (tag, key), move |entry| entry.0 <= tag);
        entries.map(|entry| self.indexed(entry))
    }

    /// Returns the last row with the highest tag from `low` to `high`.
    pub(super) fn last_up_to(&self, low: Tag, high: Tag) -> Option<&R> {
        self.index.between(|entry| entry.0 < low, |entry| entry.0 <= high).next_back().map(|it| self.indexed(it))
    }

    /// Returns every `step`th row, without visiting the others.
    pub(super) fn every(&self, step: usize) -> impl Iterator<Item = &R> {
        self.rows.iter().step_by(step).map(|(_, row)| row)
    }

    fn indexed(&self, (_, key): &(Tag, R::Key)) -> &R {
        self.rows.get(key).expect("every write of a row updates the index")
    }

    /// Compares the index with a scan of the rows.
    pub(super) fn has_correct_index(&self) -> bool {
        let mut scanned: Vec<_> = self.values().flat_map(index_entries).collect();
        scanned.sort_unstable();
        scanned.dedup();
        self.index.iter().eq(&scanned)
    }

    /// Lets a test plant a violation of an invariant.
    #[cfg(test)]
    pub(super) fn clear_index(&mut self) {
        self.index = CowSet::default();
    }

    /// Returns the number of rows in this table of the MDM state.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns whether this table of the MDM state has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn put(&mut self, row: R) {
        self.save_before(row.key());
        self.insert(row);
    }

    fn insert(&mut self, row: R) {
        let now = index_entries(&row);
        let before = self.rows.insert(row.key(), row);
        self.index.replace(&before.as_ref().map(index_entries).unwrap_or_default(), &now);
    }

    /// Changes a row of the MDM state in place, if it exists.
    pub(super) fn update(&mut self, key: R::Key, change: impl FnOnce(&mut R)) {
        self.save_before(key);
        if let Some(row) = self.rows.get_mut(&key) {
            let before = index_entries(row);
            change(row);
            debug_assert!(row.key() == key, "an update never changes a key");
            self.index.replace(&before, &index_entries(row));
        }
    }

    pub(super) fn remove(&mut self, key: R::Key) -> Option<R> {
        self.save_before(key);
        self.rows.remove(&key).inspect(|row| self.index.replace(&index_entries(row), &[]))
    }

    fn save_before(&mut self, key: R::Key) {
        self.before.entry(key).or_insert_with(|| self.rows.get(&key).cloned());
    }

    /// Returns the rows that the current apply changed, as key, old row and new row. Writes without effect are omitted.
    pub(super) fn changes(&self) -> impl Iterator<Item = (R::Key, Option<&R>, Option<&R>)> {
        self.before
            .iter()
            .map(|(key, before)| (*key, before.as_ref(), self.rows.get(key)))
            .filter(|(_, before, now)| before != now)
    }

    /// Returns the keys that the current apply has written, also those whose change it has undone since.
    pub(super) fn touched(&self) -> impl Iterator<Item = R::Key> {
        self.before.keys().copied()
    }

    /// Appends the table's encoded row changes to `into` and resets the change tracking.
    pub(super) fn drain(&mut self, into: &mut Vec<RowChange>) {
        into.extend(self.changes().map(|(key, _, now)| RowChange {
            table: R::TABLE,
            key: R::encode_key(key),
            value: now.map(Row::encode),
        }));
        self.before.clear();
    }

    /// Inserts a stored row, without tracking it as a change; `None` if it is not of this type.
    pub(super) fn load(&mut self, table: Table, key: &[u8], value: &[u8]) -> Option<Result<(), RowError>> {
        (table == R::TABLE && R::is_key(key)).then(|| R::decode(key, value).map(|row| self.insert(row)))
    }

    pub(super) fn has_effects(&self) -> bool {
        self.changes().any(|(key, ..)| !R::is_bookkeeping(key))
    }

    /// Returns all rows in their stored encoding.
    pub(super) fn dump(&self) -> impl Iterator<Item = (Table, Box<[u8]>, Box<[u8]>)> {
        self.rows.iter().map(|(key, row)| (R::TABLE, R::encode_key(*key).into(), row.encode().into()))
    }
}

fn index_entries<R: Row>(row: &R) -> Vec<(Tag, R::Key)> {
    row.tags().into_iter().map(|tag| (tag, row.key())).collect()
}

/// Declares the tables that a feature owns. Only the declaring module can change them; others get read access.
macro_rules! owned_tables {
    ($(#[$doc:meta])* $name:ident { $($field:ident: $row:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Default)]
        pub(in crate::state) struct $name {
            $($field: $crate::state::Tracked<$row>,)*
        }

        impl $name {
            $(pub(in crate::state) const fn $field(&self) -> &$crate::state::Tracked<$row> {
                &self.$field
            })*

            pub(in crate::state) fn has_effects(&self) -> bool {
                $(self.$field.has_effects())||*
            }

            pub(in crate::state) fn drain(&mut self, into: &mut Vec<$crate::state::RowChange>) {
                $(self.$field.drain(into);)*
            }

            pub(in crate::state) fn dump(&self) -> impl Iterator<Item = $crate::state::StoredRow> {
                std::iter::empty()$(.chain(self.$field.dump()))*
            }

            pub(in crate::state) fn load(
                &mut self,
                table: $crate::state::Table,
                key: &[u8],
                value: &[u8],
            ) -> Option<Result<(), $crate::state::rows::RowError>> {
                None$(.or_else(|| self.$field.load(table, key, value)))*
            }
        }
    };
}
pub(super) use owned_tables;
