//! Checks that run before a RocksDB is opened, so that it recovers cleanly after a power loss and the loss of synced
//! data is detected. They work on the database's files and do not use the library.
//!
//! A file system may journal the new size of a write-ahead log before its data. The unsynced tail is then zeros,
//! garbage or stale content instead of missing. RocksDB may refuse such a log, skip the damage and apply later records,
//! or loop forever. So each log is truncated at its first invalid write (`find_torn_tail`) before RocksDB reads it, and
//! point-in-time recovery continues from there.
//!
//! The sync mark ([`SyncMark`]) shows whether truncating would drop synced writes. That is tested on a copy, so a
//! refused database is left unchanged.

mod find_torn_tail;
mod synced_position;
mod truncated_trial_copy;

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use crate::durable_file::DurableError;
use find_torn_tail::{TailDamage, TornLog};
use rustix::{
    fs::{FlockOperation, fcntl_lock, flock},
    io::Errno,
};
pub use synced_position::SyncMark;
use truncated_trial_copy::TrialCopy;

/// Why the check of a RocksDB database's write-ahead log failed, so that it cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A file operation failed while checking or repairing a database's write-ahead log.
    #[error("cannot {doing} {}", path.display())]
    Io {
        /// The operation on the database's files that failed, for the error message.
        doing: &'static str,
        /// The database file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error from the operation on the database's files.
        source: io::Error,
    },
    /// Creating the sync mark, the file that records how far the database was synced, failed.
    #[error(transparent)]
    Mark(#[from] DurableError),
    /// The database's data is missing or unreadable in a way that a power loss cannot explain.
    #[error("{} is damaged: {what}", path.display())]
    Damaged {
        /// The directory of the damaged RocksDB database.
        path: PathBuf,
        /// A description of the damage to the RocksDB database.
        what: String,
    },
}

impl WalError {
    fn io(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { doing, path, source }
    }

    fn damaged(path: &Path, what: String) -> Self {
        Self::Damaged { path: path.to_owned(), what }
    }
}

/// Checks, without changing anything, that RocksDB would not loop forever on the database's logs or manifest.
///
/// # Errors
/// When it would, or when the files cannot be read.
pub fn check(database: &Path) -> Result<(), WalError> {
    find_torn_tail::check_manifest(database)?;
    match find_torn_tail::find_torn_logs(database)?.iter().find(|torn| torn.why == TailDamage::Endless) {
        Some(torn) => Err(WalError::damaged(database, torn.to_string())),
        None => Ok(()),
    }
}

/// Truncates each write-ahead log at its first invalid write, for a database that tolerates losing any suffix of its
/// writes. The database must not be open, because a log that is being written looks torn.
///
/// # Errors
/// When its files cannot be read or written, or its manifest is damaged.
pub fn truncate_torn(database: &Path) -> Result<(), WalError> {
    find_torn_tail::check_manifest(database)?;
    find_torn_tail::find_torn_logs(database)?.iter().try_for_each(truncate_log)
}

/// Truncates the torn write-ahead logs of a database with a [`SyncMark`], provided that no synced write is lost.
/// `last_write` must open the given copy read-only and return its latest sequence number.
///
/// # Errors
/// When synced data is missing. The database is then left unchanged.
pub fn repair<E: From<WalError>>(database: &Path, last_write: impl FnOnce(&Path) -> Result<u64, E>) -> Result<(), E> {
    if !database.join("CURRENT").exists() {
        return match synced_position::read(database)? {
            Some(_) => Err(WalError::damaged(database, "its files are missing".into()).into()),
            None => Ok(()),
        };
    }
    find_torn_tail::check_manifest(database)?;
    if find_torn_tail::find_torn_logs(database)?.is_empty() {
        return Ok(());
    }
    // If the database is in use, its active write-ahead log only looks torn. Leave it; RocksDB's open reports the held
    // lock.
    let Some(_claim) = lock_database(database).map_err(WalError::io("lock", database))? else { return Ok(()) };
    let torn = find_torn_tail::find_torn_logs(database)?;
    let Some(synced) = synced_position::read(database)? else {
        // The database is from a release that did not record how far it was synced. A short tail is just an interrupted
        // write, but any other damage may have hit synced data.
        return match torn.iter().find(|torn| torn.why != TailDamage::Short) {
            Some(torn) => Err(WalError::damaged(database, torn.to_string()).into()),
            None => Ok(()),
        };
    };
    let copy = TrialCopy::create(database, &torn)?;
    let found = last_write(copy.path())?;
    drop(copy);
    if found < synced {
        let what = format!("{}; {}", torn[0], synced_position::missing_writes_message(found, synced));
        return Err(WalError::damaged(database, what).into());
    }
    Ok(torn.iter().try_for_each(truncate_log)?)
}

/// Takes both locks that a user of the database holds: the `flock` on the sync mark file, which also excludes this
/// process, and RocksDB's own, which every release takes. Returns `None` if the database is in use.
fn lock_database(database: &Path) -> io::Result<Option<[Option<File>; 2]>> {
    let mark = File::open(database.join(synced_position::NAME)).ok();
    let taken = |taken: rustix::io::Result<()>| match taken {
        Ok(()) => Ok(true),
        Err(Errno::AGAIN | Errno::ACCESS) => Ok(false),
        Err(error) => Err(io::Error::from(error)),
    };
    // Try the sync mark file's lock first: if this process has the database open, closing `LOCK` here would release
    // RocksDB's POSIX lock.
    if let Some(mark) = &mark
        && !taken(flock(mark, FlockOperation::NonBlockingLockExclusive))?
    {
        return Ok(None);
    }
    let lock = File::options().write(true).create(true).truncate(false).open(database.join("LOCK"))?;
    Ok(taken(fcntl_lock(&lock, FlockOperation::NonBlockingLockExclusive))?.then_some([mark, Some(lock)]))
}

fn truncate_log(torn: &TornLog) -> Result<(), WalError> {
    tracing::info!("{torn}; truncating it there, which drops no synced write");
    let file = File::options().write(true).open(&torn.path).map_err(WalError::io("open", &torn.path))?;
    file.set_len(torn.truncated_length()).and_then(|()| file.sync_all()).map_err(WalError::io("cut", &torn.path))
}

#[cfg(test)]
mod tests;
