//! Errors of an MDM's store directory, worded so that an operator can act on them.

use std::{io, path::PathBuf};

use pflex_common::{durable_file::DurableError, rocksdb_wal_checks::WalError};
use pflex_proto::ids::{ClusterId, MdmId, StoreUuid};

/// Why a store could not be created, opened or written. Each message is one line that names the problem, the path and,
/// where possible, the remedy.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// There is no MDM store in the directory.
    #[error("{} holds no MDM store; create one with `pflex cluster init`, or use `pflex cluster replace-node` if this \
         MDM lost its store", dir.display())]
    Missing {
        /// The MDM's data directory.
        dir: PathBuf,
    },
    /// The directory already holds an MDM store.
    #[error("{} already holds an MDM store; choose an empty directory", dir.display())]
    Exists {
        /// The MDM's data directory.
        dir: PathBuf,
    },
    /// The MDM's data directory belongs to another cluster.
    #[error("{} belongs to cluster {found}, not to {expected}; point the MDM at its own data directory", dir.display())]
    OtherCluster {
        /// The MDM's data directory.
        dir: PathBuf,
        /// The cluster in this MDM's configuration.
        expected: ClusterId,
        /// The cluster that the data directory belongs to.
        found: ClusterId,
    },
    /// The data directory belongs to another MDM.
    #[error("{} belongs to MDM {found}, not to MDM {expected}; point the MDM at its own data directory", dir.display())]
    OtherNode {
        /// The MDM's data directory.
        dir: PathBuf,
        /// The MDM id in the configuration.
        expected: MdmId,
        /// The MDM that the data directory belongs to.
        found: MdmId,
    },
    /// Parts of the MDM's data directory come from stores with different uuids.
    #[error("{} holds parts of two stores ({header} and {part}); restore the directory whole, or replace the node", dir.display())]
    Mixed {
        /// The MDM's data directory.
        dir: PathBuf,
        /// The store uuid in the `STORE` file.
        header: StoreUuid,
        /// The store uuid in the database.
        part: StoreUuid,
    },
    /// A newer release wrote the MDM's store.
    #[error("{} has format {found}, this version reads up to {known}; start the version that wrote it", path.display())]
    NewerFormat {
        /// The file or database.
        path: PathBuf,
        /// The format version found on disk.
        found: u32,
        /// The newest format version that this build reads.
        known: u32,
    },
    /// Another process has the database open.
    #[error("{} is in use by another process; stop that one first", path.display())]
    InUse {
        /// The path of the locked database.
        path: PathBuf,
    },
    /// The store is corrupt or has lost data.
    #[error("{} is damaged: {what}; do not repair it by hand: the other MDMs have the data, so replace this one with \
         `pflex cluster replace-node`", path.display())]
    Damaged {
        /// The file or database.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// A file operation failed.
    #[error("cannot {doing} {}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Accessing the sync mark failed: the file that records how far a database was synced.
    #[error(transparent)]
    Mark(DurableError),
    /// A RocksDB operation failed.
    #[error("cannot {doing} {}", path.display())]
    Database {
        /// The operation that failed.
        doing: &'static str,
        /// The database.
        path: PathBuf,
        /// RocksDB's error.
        source: rocksdb::Error,
    },
    /// An earlier sync of the Raft log failed, so all writes are refused.
    #[error("the Raft log accepts no more writes after a failed disk sync: {0}")]
    Poisoned(String),
}

impl StoreError {
    /// Returns a `map_err` adapter that adds the operation and path to an I/O error.
    pub(crate) fn io(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { doing, path, source }
    }

    /// Returns a `map_err` adapter that classifies a RocksDB error as corruption, a held lock, or another failure.
    pub(crate) fn database(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(rocksdb::Error) -> Self {
        let path = path.into();
        move |source| match source.kind() {
            rocksdb::ErrorKind::Corruption => Self::Damaged { path, what: source.into_string() },
            rocksdb::ErrorKind::IOError if source.as_ref().contains("lock") => Self::InUse { path },
            _ => Self::Database { doing, path, source },
        }
    }
}

impl From<WalError> for StoreError {
    fn from(error: WalError) -> Self {
        match error {
            WalError::Damaged { path, what } => Self::Damaged { path, what },
            WalError::Io { doing, path, source } => Self::Io { doing, path, source },
            WalError::Mark(error) => Self::Mark(error),
        }
    }
}

impl From<StoreError> for io::Error {
    fn from(error: StoreError) -> Self {
        Self::other(error)
    }
}
