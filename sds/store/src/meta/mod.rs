//! A device's metadata: tables of rows, changed by atomic synced batches.
//!
//! A self-contained device has them in its own database (`device_db`). An older one has them in the server's
//! `sds_local.db` (`rocksdb_store`) until its `conversion`. Crash tests replace that with a map in memory.

pub(super) mod conversion;
pub(super) mod device_db;
pub(super) mod location;
pub(super) mod pg_configs;
pub(super) mod progress_copy;
mod read_timer;
mod rocksdb_store;
pub(super) mod snapshot_trees;
pub(super) mod watermarks;

use std::ops::Range;

use pflex_proto::ids::DeviceUuid;

pub use self::rocksdb_store::LocalDb;
use super::error::MetaError;

/// A table of a device's metadata. Its number is stored on self-contained devices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Table {
    /// The metadata table with one row for each device: its store generation and journal tail.
    Devices = 0,
    /// The metadata table with one row for each placement group on a device.
    Pgs = 1,
    /// The metadata table with one row for each chunk on a device.
    Chunks = 2,
    /// The metadata table with each placement group's newest configuration, for rebuilding lost MDMs (safety rule S19).
    Configs = 3,
    /// One progress record for each device (see `journal::rollback_detection`), one row for each volume tree with
    /// layers (layer rule L13), and one for each damaged chunk (see `chunk_table::damage`).
    Notes = 4,
    /// Rows derived from [`Self::Chunks`]; see `chunk_table::saved_index`.
    Index = 5,
    /// The catalog. Only a device's own database has this table.
    Catalog = 6,
}

impl Table {
    /// The tables that have a column family of their own in `sds_local.db`.
    pub const ALL: [Self; 5] = [Self::Devices, Self::Pgs, Self::Chunks, Self::Configs, Self::Notes];

    /// Returns the name of the metadata table's RocksDB column family.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Devices => "devices",
            Self::Pgs => "pgs",
            Self::Chunks => "chunks",
            Self::Configs => "configs",
            // Every RocksDB database has this column family, so earlier releases can open the database and ignore these
            // rows.
            Self::Notes | Self::Index | Self::Catalog => "default",
        }
    }
}

/// An atomic set of updates to the metadata database. Keys lack the device prefix.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Ranges of keys to delete before `rows` are written.
    pub deleted: Vec<(Table, Range<Vec<u8>>)>,
    /// The rows to update: table, key and value. A value of `None` deletes the row.
    pub rows: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>,
    /// Bytes to XOR into rows of [`Table::Index`] that the batch does not change otherwise.
    pub toggles: Rows,
}

impl Batch {
    /// Creates a batch that only writes or deletes single rows.
    pub const fn of(rows: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>) -> Self {
        Self { deleted: Vec::new(), rows, toggles: Vec::new() }
    }

    /// Deletes all of a device's rows in a table, if it has any.
    pub(super) fn clear(&mut self, meta: &dyn MetaStore, device: DeviceUuid, table: Table) -> Result<(), MetaError> {
        const BEYOND_ALL_KEYS: [u8; 32] = [u8::MAX; 32];
        meta.scan(device, table, &[], &mut |_, _| {
            self.deleted.push((table, Vec::new()..BEYOND_ALL_KEYS.to_vec()));
            false
        })
    }

    /// Deletes all of a device's rows, except for its catalog.
    pub(super) fn clear_all(&mut self, meta: &dyn MetaStore, device: DeviceUuid) -> Result<(), MetaError> {
        Table::ALL.into_iter().chain([Table::Index]).try_for_each(|table| self.clear(meta, device, table))
    }
}

/// Applies an entry of [`Batch::toggles`] to a row. A row of zeros is not stored.
pub(super) fn toggled(row: Option<&[u8]>, mut toggles: Vec<u8>) -> Option<Vec<u8>> {
    toggles.iter_mut().zip(row.unwrap_or_default()).for_each(|(toggle, old)| *toggle ^= old);
    toggles.iter().any(|byte| *byte != 0).then_some(toggles)
}

/// Rows of a metadata table: keys without the device prefix, and their values.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The callback of a metadata commit. Called once, on any thread, when the batch is durable or has failed.
pub type Committed = Box<dyn FnOnce(Result<(), MetaError>) + Send>;

/// The result of reading one row: its value, or `None` if there is no such row.
pub type RowResult = Result<Option<Vec<u8>>, MetaError>;

/// The callback of an asynchronous read of one row. Called once, on any thread.
pub type RowRead = Box<dyn FnOnce(RowResult) + Send>;

/// Durable storage for the metadata rows of devices.
pub trait MetaStore: Send + Sync + 'static {
    /// Passes a device's rows whose key starts with `prefix` to `visit`, in key order, until it returns `false`.
    ///
    /// # Errors
    /// When the database fails.
    fn scan(
        &self,
        device: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError>;

    /// Like [`Self::scan`], for all rows from the key `from` on.
    ///
    /// # Errors
    /// When the database fails.
    fn scan_from(
        &self,
        device: DeviceUuid,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.scan(device, table, &[], &mut |key, row| key < from || visit(key, row))
    }

    /// Like [`Self::scan`], for all rows of a large table, in the order in which the database reads them fastest.
    ///
    /// # Errors
    /// When the database fails.
    fn scan_unordered(
        &self,
        device: DeviceUuid,
        table: Table,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.scan(device, table, &[], visit)
    }

    /// All rows of a small table of a device, in key order.
    ///
    /// # Errors
    /// When the database fails.
    fn rows(&self, device: DeviceUuid, table: Table) -> Result<Rows, MetaError> {
        let mut rows = Vec::new();
        self.scan(device, table, &[], &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            true
        })?;
        Ok(rows)
    }

    /// Reads one row, and may wait for a disk.
    ///
    /// # Errors
    /// When the database fails.
    fn get(&self, device: DeviceUuid, table: Table, key: &[u8]) -> RowResult;

    /// Reads one row on another thread. Blocks at most while a bounded queue is full.
    fn get_async(&self, device: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead);

    /// Whether recent reads were so fast that [`Self::get`] is cheaper than [`Self::get_async`].
    fn has_fast_reads(&self) -> bool;

    /// Makes a batch durable; batches commit in the order of submission. Blocks at most while a bounded queue is full.
    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed);

    /// Whether a test decides when commits and reads complete. A device's own database then follows this one's pace.
    #[cfg(any(test, feature = "testing"))]
    fn is_simulated(&self) -> bool {
        false
    }
}

/// Commits a metadata batch and waits for it; only for opening and formatting a device.
pub(super) fn commit_blocking(meta: &dyn MetaStore, device: DeviceUuid, batch: Batch) -> Result<(), MetaError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    meta.commit(device, batch, Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap_or_else(|_| Err(MetaError { message: "the database is closed".into() }))
}
