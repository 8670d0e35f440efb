//! The Raft log on `raft.db`: entries, vote, committed and purged, with group commit.
//!
//! openraft's core task writes to RocksDB's write-ahead log in order and without syncing, so an entry is readable when
//! `append` returns. The group commit thread then syncs the write-ahead log for all waiting writes. The sync in
//! progress is the batching window; there is no timer.
//!
//! Column family `log`: index as u64 big-endian -> `Entry`. Column family `meta`: `header`, `vote`, `committed`,
//! `purged`. All values are checksummed records (`record_codec::seal`).
//!
//! Invariants:
//! - what is on disk is a prefix of what was written: votes, entries, truncations share one write-ahead log;
//! - a database that lacks something that was synced is refused ([`SyncMark`]);
//! - the entries from `purged + 1` to the last have no gap, checked at open and at every append and read;
//! - after a failed sync nothing is written or acknowledged.

mod addresses;
mod entry_cache;
mod group_commit;
mod open;
mod openraft_writer;
mod reader;
mod reclaim;
mod wal_sync;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use pflex_common::rocksdb_wal_checks::SyncMark;
use rocksdb::{BoundColumnFamily, DBWithThreadMode, MultiThreaded};

use super::{
    fatal::FatalHook,
    openraft_types::{Entry, LogId, Vote},
    store_error::StoreError,
    store_identity::StoreIdentity,
    timings::StageTimings,
};
use group_commit::Flusher;
pub use group_commit::{SyncCount, SyncCounter, WalSync};

type Database = DBWithThreadMode<MultiThreaded>;

const LOG: &str = "log";
const META: &str = "meta";

/// A handle on the Raft log's database, `raft.db`; clones share it. Also openraft's log reader.
#[derive(Clone)]
pub struct LogStore(Arc<Inner>);

/// A handle that does not keep the database open.
pub(crate) struct WeakLogStore(Weak<Inner>, PathBuf);

struct Inner {
    reclaimer: reclaim::Reclaimer,
    db: Arc<Database>,
    path: PathBuf,
    flusher: Flusher,
    fatal: FatalHook,
    cached: Mutex<Cached>,
}

/// In-memory copy of the Raft log store's values that openraft reads frequently.
#[derive(Default)]
struct Cached {
    vote: Option<Vote>,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: Option<LogId>,
    /// The Raft commit index in memory is newer than the value in the database.
    committed_is_unwritten: bool,
    recent: entry_cache::EntryCache,
}

impl LogStore {
    /// Creates an empty `raft.db` for `identity` in `dir`, replacing any existing one.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn create(dir: &Path, identity: StoreIdentity) -> Result<(), StoreError> {
        open::create(&dir.join(open::NAME), identity)
    }

    /// Like [`create`](Self::create), for a log whose entries up to `purged` count as purged and covered by a Raft
    /// snapshot.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub(super) fn create_after(
        dir: &Path,
        identity: StoreIdentity,
        purged: LogId,
        vote: Vote,
    ) -> Result<(), StoreError> {
        let path = dir.join(open::NAME);
        open::create(&path, identity)?;
        open::init_after(&path, purged, vote)
    }

    /// Opens `raft.db` in `dir`, and verifies its identity and every record.
    ///
    /// # Errors
    /// When it belongs to another store, is damaged, of a newer format, or in use.
    pub fn open(dir: &Path, identity: StoreIdentity, fatal: FatalHook) -> Result<Self, StoreError> {
        Self::open_with(dir, identity, fatal, |sync| sync)
    }

    /// Like [`open`](Self::open), but `wrap` can intercept syncs, which lets tests make them fail.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_with(
        dir: &Path,
        identity: StoreIdentity,
        fatal: FatalHook,
        wrap: impl FnOnce(Box<dyn WalSync>) -> Box<dyn WalSync>,
    ) -> Result<Self, StoreError> {
        let path = dir.join(open::NAME);
        let db = Arc::new(open::database(&path, false)?);
        open::check_header(&db, &path, dir, identity)?;
        let cached = open::read_all(&db, &path)?;
        let mark = SyncMark::open(&path, db.latest_sequence_number())?;
        let sync = wrap(Box::new(wal_sync::RocksSync { db: db.clone(), mark }));
        let flusher = Flusher::start(sync, fatal.clone())?;
        Ok(Self(Arc::new(Inner {
            reclaimer: reclaim::Reclaimer::default(),
            db,
            path,
            flusher,
            fatal,
            cached: Mutex::new(cached),
        })))
    }

    /// Disables the cache of recent Raft log entries, so that all reads go to the database.
    #[cfg(test)]
    pub(super) fn without_cache(self) -> Self {
        self.0.cached().recent = entry_cache::EntryCache::with_capacity(0);
        self
    }

    pub(crate) fn downgrade(&self) -> WeakLogStore {
        WeakLogStore(Arc::downgrade(&self.0), self.0.path.clone())
    }

    /// Returns the recorder of when Raft log entries are written, synced, committed and applied.
    pub(super) fn timings(&self) -> StageTimings {
        self.0.flusher.timings().clone()
    }

    /// Returns the counters of the Raft log's durable writes and disk syncs.
    pub fn counter(&self) -> SyncCounter {
        self.0.flusher.counter()
    }
}

impl WeakLogStore {
    /// Returns all stored entries from `start` on.
    pub(crate) fn entries_from(&self, start: u64) -> Result<Vec<Entry>, StoreError> {
        let closed = || StoreError::io("read", self.1.clone())(std::io::Error::other("Raft has stopped"));
        self.0.upgrade().ok_or_else(closed)?.entries(start, u64::MAX, usize::MAX)
    }
}

impl Inner {
    fn cached(&self) -> MutexGuard<'_, Cached> {
        // Every update under the lock is a single assignment, so a panic cannot leave the data inconsistent.
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn column(&self, name: &str) -> Arc<BoundColumnFamily<'_>> {
        self.db.cf_handle(name).expect("opened with this column family")
    }
}
