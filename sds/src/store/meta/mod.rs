//! The part of `sds_local.db` that a device store needs: five tables of rows, read whole at open, changed by atomic
//! synced batches. RocksDB in daemons, a map in memory in crash tests.

pub(super) mod persist_watermarks_when_idle;
pub(super) mod pg_configs;
mod rocksdb_store;
pub(super) mod snapshot_trees;

use pflex_proto::ids::DeviceUuid;

pub use self::rocksdb_store::LocalDb;
use super::error::MetaError;
#[cfg(test)]
pub use super::testing::memory_meta_store::MemoryMeta;

/// A table of the server's metadata database. Each device has its own key space in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Table {
    /// The metadata table with one row for each device: its store generation and journal tail.
    Devices,
    /// The metadata table with one row for each placement group on a device.
    Pgs,
    /// The metadata table with one row for each chunk on a device.
    Chunks,
    /// The metadata table with each placement group's newest configuration, for rebuilding lost MDMs (safety rule S19).
    Configs,
    /// One progress record for each device (see `journal::rollback_detection`), and one row for each volume tree with
    /// layers (layer rule L13).
    Notes,
}

impl Table {
    /// All tables of the metadata database.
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
            Self::Notes => "default",
        }
    }
}

/// An atomic set of updates to the metadata database. A value of `None` deletes the row.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The rows to update: table, key without the device prefix, and value.
    pub rows: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>,
}

/// Rows of a metadata table: keys without the device prefix, and their values.
pub type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The callback of a metadata commit. Called once, on any thread, when the batch is durable or has failed.
pub type Committed = Box<dyn FnOnce(Result<(), MetaError>) + Send>;

/// Durable storage for the metadata rows of devices.
pub trait MetaStore: Send + Sync + 'static {
    /// All rows of a table of a device, in key order.
    ///
    /// # Errors
    /// When the database fails.
    fn rows(&self, device: DeviceUuid, table: Table) -> Result<Rows, MetaError>;

    /// Makes a batch durable; batches commit in the order of submission. Blocks at most while a bounded queue is full.
    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed);
}

/// Commits a metadata batch and waits for it; only for opening and formatting a device.
pub(super) fn commit_blocking(meta: &dyn MetaStore, device: DeviceUuid, batch: Batch) -> Result<(), MetaError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    meta.commit(device, batch, Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap_or_else(|_| Err(MetaError { message: "the database is closed".into() }))
}
