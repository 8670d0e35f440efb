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
        /// The data directory in which no MDM store was found.
        dir: PathBuf,
    },
    /// A new MDM store cannot be created, because the directory already holds one.
    #[error("{} already holds an MDM store; choose an empty directory", dir.display())]
    Exists {
        /// The data directory that already holds an MDM store.
        dir: PathBuf,
    },
    /// The MDM's data directory belongs to another cluster than its configuration names.
    #[error("{} belongs to cluster {found}, not to {expected}; point the MDM at its own data directory", dir.display())]
    OtherCluster {
        /// The MDM data directory that belongs to another cluster than the configured one.
        dir: PathBuf,
        /// The cluster in this MDM's configuration, which its data directory does not match.
        expected: ClusterId,
        /// The cluster that the MDM's data directory belongs to, which is not the configured one.
        found: ClusterId,
    },
    /// The data directory belongs to another MDM id than the configured one.
    #[error("{} belongs to MDM {found}, not to MDM {expected}; point the MDM at its own data directory", dir.display())]
    OtherNode {
        /// The data directory that belongs to another MDM than the configured one.
        dir: PathBuf,
        /// The MDM id in the configuration, which the data directory does not match.
        expected: MdmId,
        /// The MDM that the data directory belongs to, which is not the configured one.
        found: MdmId,
    },
    /// Parts of the MDM's data directory come from stores with different uuids.
    #[error("{} holds parts of two stores ({header} and {part}); restore the directory whole, or replace the node", dir.display())]
    Mixed {
        /// The MDM data directory that holds parts of two different stores.
        dir: PathBuf,
        /// The store uuid in the `STORE` identity file of an MDM data directory that mixes two stores.
        header: StoreUuid,
        /// The store uuid in one of the MDM's databases, which differs from that in the `STORE` identity file.
        part: StoreUuid,
    },
    /// A newer release wrote the MDM's store.
    #[error("{} has format {found}, this version reads up to {known}; start the version that wrote it", path.display())]
    NewerFormat {
        /// The file or database of the MDM's store that a newer release wrote.
        path: PathBuf,
        /// The format version found in the MDM's store, which is too new for this build.
        found: u32,
        /// The newest format version of the MDM's store that this build reads.
        known: u32,
    },
    /// Another process has a database of the MDM's store open.
    #[error("{} is in use by another process; stop that one first", path.display())]
    InUse {
        /// The database of the MDM's store that another process has locked.
        path: PathBuf,
    },
    /// The MDM's store is corrupt or has lost data.
    #[error("{} is damaged: {what}; do not repair it by hand: the other MDMs have the data, so replace this one with \
         `pflex cluster replace-node`", path.display())]
    Damaged {
        /// The corrupt file or database of the MDM's store.
        path: PathBuf,
        /// How the MDM's store is corrupt, or what it has lost.
        what: String,
    },
    /// A file operation in the MDM's data directory failed.
    #[error("cannot {doing} {}", path.display())]
    Io {
        /// The file operation that failed in the MDM's data directory, for the error message.
        doing: &'static str,
        /// The file or directory of the MDM's store on which an operation failed.
        path: PathBuf,
        /// The operating system's error from a file operation in the MDM's data directory.
        source: io::Error,
    },
    /// Accessing the sync mark failed: the file that records how far a database was synced.
    #[error(transparent)]
    Mark(DurableError),
    /// A RocksDB operation on the MDM's Raft log or metadata database failed.
    #[error("cannot {doing} {}", path.display())]
    Database {
        /// The RocksDB operation that failed in the MDM's store, for the error message.
        doing: &'static str,
        /// The MDM's database on which a RocksDB operation failed.
        path: PathBuf,
        /// RocksDB's error from an operation on the MDM's Raft log or metadata database.
        source: rocksdb::Error,
    },
    /// An earlier sync of the Raft log failed, so all writes are refused.
    #[error("the Raft log accepts no more writes after a failed disk sync: {0}")]
    Poisoned(String),
}

impl StoreError {
    /// Returns a `map_err` adapter that adds the operation and path to an I/O error.
    pub fn io(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { doing, path, source }
    }

    /// Returns a `map_err` adapter that classifies a RocksDB error as corruption, a held lock, or another failure.
    pub(crate) fn database(doing: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(rocksdb::Error) -> Self {
        let path = path.into();
        move |source| match source.kind() {
            rocksdb::ErrorKind::Corruption => Self::Damaged { path, what: source.into_string() },
            rocksdb::ErrorKind::IOError if is_lock_held(source.as_ref()) => Self::InUse { path },
            _ => Self::Database { doing, path, source },
        }
    }
}

/// RocksDB has no error kind for a database that is open already, in another process or in this one.
fn is_lock_held(message: &str) -> bool {
    ["IO error: While lock file", "IO error: lock hold by current process"].iter().any(|it| message.starts_with(it))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_mentions_a_block_is_no_held_lock() {
        assert!(is_lock_held("IO error: While lock file: /srv/db/LOCK: Resource temporarily unavailable"));
        assert!(!is_lock_held("IO error: No space left on device: While appending to file: /srv/block/000004.log"));
    }
}
