//! Syncs `raft.db` and records the synced sequence number ([`SyncMark`]). A log that opens with a lower number has lost
//! acknowledged votes or entries, and is refused.

use std::{io, sync::Arc};

use pflex_common::rocksdb_wal_checks::SyncMark;

use super::{Database, WalSync};

/// The production `WalSync`: syncs RocksDB's write-ahead log, then advances the sync mark.
pub(super) struct RocksSync {
    pub(super) db: Arc<Database>,
    pub(super) mark: SyncMark,
}

impl WalSync for RocksSync {
    fn sync(&mut self) -> io::Result<()> {
        // Read RocksDB's sequence number before the sync, because the sync may not cover concurrent writes.
        let sequence = self.db.latest_sequence_number();
        self.db.flush_wal(true).map_err(io::Error::other)?;
        self.mark.advance(sequence)
    }

    #[cfg(test)]
    fn flush_to_os(&mut self) -> io::Result<()> {
        self.db.flush_wal(false).map_err(io::Error::other)
    }
}
