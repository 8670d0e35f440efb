//! Applied changes that are not in `state.db` yet.
//!
//! Most rows that a command writes are overwritten or deleted by the next few: the position, the session, the kept outcome. So
//! changes are collected here, and only the last value of each row goes to RocksDB, in one atomic batch with the mark. A crash
//! loses them as it loses RocksDB's own unsynced buffer, and the log applies them again.

use std::collections::BTreeMap;

use super::Mark;
use crate::state::{RowChange, Table};

/// Bytes of changes after which they are written: about a thousand small commands, which take the Raft thread a few milliseconds.
const WRITE_AFTER_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Pending {
    /// The last value of each changed row; `None` deletes it.
    pub(super) rows: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
    /// How far the state is with these rows; `None` if there is nothing to write.
    pub(super) mark: Option<Mark>,
    /// Overwritten changes count too, so that this also bounds what a restart applies again.
    bytes: usize,
}

impl Pending {
    pub(super) fn add(&mut self, rows: Vec<RowChange>, mark: &Mark) {
        for RowChange { table, key, value } in rows {
            self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            self.rows.insert((table, key), value);
        }
        self.mark = Some(mark.clone());
    }

    pub(super) const fn is_due(&self) -> bool {
        self.bytes >= WRITE_AFTER_BYTES
    }
}
