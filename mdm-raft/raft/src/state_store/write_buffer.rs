//! Applied changes that are not in `state.db` yet.
//!
//! Most rows that a command writes are overwritten or deleted by the next few commands: the position, the session, the
//! cached outcome. So changes are buffered here, and only the last value of each row goes to RocksDB, in one atomic
//! batch with the applied position. A crash loses them, like RocksDB's own unsynced buffer, and they are replayed from
//! the log.

use std::collections::BTreeMap;

use pflex_mdm_core::state::{RowChange, Table};

use super::AppliedPosition;

/// Bytes of changes after which they are written: about a thousand small commands, which take the Raft thread a few
/// milliseconds.
const WRITE_AFTER_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct WriteBuffer {
    /// The last value of each changed metadata row that is not yet in RocksDB; `None` deletes the row.
    pub(super) rows: BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>,
    /// The Raft log position that the buffered metadata rows reflect; `None` if there is nothing to write.
    pub(super) position: Option<AppliedPosition>,
    /// Bytes of all buffered changes. Overwritten ones count too, so that this also bounds the replay after a restart.
    bytes: usize,
}

impl WriteBuffer {
    pub(super) fn add(&mut self, rows: Vec<RowChange>, position: &AppliedPosition) {
        for RowChange { table, key, value } in rows {
            self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            self.rows.insert((table, key), value);
        }
        self.position = Some(position.clone());
    }

    pub(super) const fn is_due(&self) -> bool {
        self.bytes >= WRITE_AFTER_BYTES
    }
}
