//! An in-memory table that tracks the changes of the current apply. Stored rows, events and transition checks all
//! derive from this one record, so none can miss a change.

use std::{
    collections::{BTreeMap, btree_map},
    ops::RangeBounds,
};

use super::{
    rows::{Row, RowError},
    table::{RowChange, Table},
};

/// The rows of one table of the MDM state, ordered by key, with the current command's changes tracked.
#[derive(Clone)]
pub struct Tracked<R: Row> {
    rows: BTreeMap<R::Key, R>,
    /// Each changed row as it was before the current command first touched it.
    before: BTreeMap<R::Key, Option<R>>,
}

impl<R: Row> Default for Tracked<R> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), before: BTreeMap::new() }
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

    /// Returns whether this table of the MDM state has a row with this key.
    pub fn contains(&self, key: R::Key) -> bool {
        self.rows.contains_key(&key)
    }

    /// Returns every row of this table of the MDM state, in key order.
    pub fn values(&self) -> btree_map::Values<'_, R::Key, R> {
        self.rows.values()
    }

    /// Returns every key of this table of the MDM state, in order.
    pub fn keys(&self) -> impl Iterator<Item = R::Key> {
        self.rows.keys().copied()
    }

    /// Returns the rows of this table of the MDM state whose keys are in a range.
    pub fn range(&self, keys: impl RangeBounds<R::Key>) -> impl DoubleEndedIterator<Item = &R> {
        self.rows.range(keys).map(|(_, row)| row)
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
        let key = row.key();
        self.save_before(key);
        self.rows.insert(key, row);
    }

    /// Changes a row of the MDM state in place, if it exists.
    pub(super) fn update(&mut self, key: R::Key, change: impl FnOnce(&mut R)) {
        self.save_before(key);
        if let Some(row) = self.rows.get_mut(&key) {
            change(row);
            debug_assert!(row.key() == key, "an update never changes a key");
        }
    }

    pub(super) fn remove(&mut self, key: R::Key) -> Option<R> {
        self.save_before(key);
        self.rows.remove(&key)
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
        (table == R::TABLE && R::is_key(key))
            .then(|| R::decode(key, value).map(|row| drop(self.rows.insert(row.key(), row))))
    }

    pub(super) fn has_effects(&self) -> bool {
        self.changes().any(|(key, ..)| !R::is_bookkeeping(key))
    }

    /// Returns all rows in their stored encoding.
    pub(super) fn dump(&self) -> impl Iterator<Item = (Table, Box<[u8]>, Box<[u8]>)> {
        self.rows.iter().map(|(key, row)| (R::TABLE, R::encode_key(*key).into(), row.encode().into()))
    }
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
