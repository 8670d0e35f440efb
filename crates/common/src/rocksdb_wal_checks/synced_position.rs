//! The sync mark: records how far a database was synced, to tell a torn, unacknowledged tail from lost acknowledged
//! writes.
//!
//! RocksDB treats a record whose length points past the end of the write-ahead log as a torn tail, and opens with the
//! records before it. So one flipped bit in a length could silently lose acknowledged writes. Every write raises the
//! database's sequence number, and after each sync the number that it covers is written here. A database that opens
//! with a lower number has lost durable data.
//!
//! The mark itself is not synced. It is written after the sync that it describes, so any version that reaches the disk
//! is true; a stale one just detects less.
//!
//! File `synced-up-to`, 16 bytes, within one sector: magic `PFSY`, sequence number (u64), CRC32C of both;
//! little-endian.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, FlockOperation, StatxFlags, flock, statx};

use super::WalError;
use crate::durable_file;

pub(super) const NAME: &str = "synced-up-to";
const MAGIC: [u8; 4] = *b"PFSY";
const LENGTH: usize = 16;

/// The open file that records how far a RocksDB was synced; locked for as long as the database is open.
pub struct SyncMark(File);

impl SyncMark {
    /// Creates the mark of a new database.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn create(database: &Path) -> Result<(), WalError> {
        let path = path_in(database);
        Ok(durable_file::replace(&path, &encode(0))?)
    }

    /// Opens and checks the mark of a database that has just been opened at `sequence`.
    ///
    /// # Errors
    /// When `sequence` is below the synced sequence number, or the mark is damaged.
    pub fn open(database: &Path, sequence: u64) -> Result<Self, WalError> {
        match read(database)? {
            Some(synced) if sequence < synced => {
                return Err(WalError::damaged(database, missing_writes_message(sequence, synced)));
            }
            Some(_) => {}
            // The database is from a release that did not record how far its log was synced, so create that file.
            None => Self::create(database)?,
        }
        let path = path_in(database);
        let file = OpenOptions::new().write(true).open(&path).map_err(WalError::io("open", &path))?;
        // Blocks only briefly: the holder has just closed the database, or is `lock_database`, which will find it in
        // use.
        flock(&file, FlockOperation::LockExclusive).map_err(|error| WalError::io("lock", &path)(error.into()))?;
        Ok(Self(file))
    }

    /// Records that everything up to `sequence` is synced. Call it only after that sync.
    ///
    /// # Errors
    /// When the write fails, or the database was deleted: syncs of deleted files succeed, but keep nothing.
    pub fn advance(&self, sequence: u64) -> io::Result<()> {
        // Asking for the times too would make the next write update the inode.
        let status = statx(&self.0, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::NLINK);
        if status.is_ok_and(|status| status.stx_nlink == 0) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "the database was deleted while it was in use"));
        }
        self.0.write_all_at(&encode(sequence), 0)
    }
}

/// Returns the sequence number up to which the database was synced, or `None` if it has no sync mark file.
pub(super) fn read(database: &Path) -> Result<Option<u64>, WalError> {
    let path = path_in(database);
    let unknown = || {
        WalError::damaged(database, format!("its sync mark file {NAME} is corrupt (it records the last synced write)"))
    };
    match fs::read(&path) {
        Ok(bytes) => decode(&bytes).ok_or_else(unknown).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(WalError::io("read", &path)(error)),
    }
}

/// Returns the error text for a database that ends at `sequence` although `synced` was synced.
pub(super) fn missing_writes_message(sequence: u64, synced: u64) -> String {
    format!("acknowledged writes are missing: the database ends at write {sequence}, but {synced} writes were synced")
}

fn path_in(database: &Path) -> PathBuf {
    database.join(NAME)
}

fn encode(sequence: u64) -> [u8; LENGTH] {
    let mut bytes = [0; LENGTH];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4..12].copy_from_slice(&sequence.to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let (head, crc) = bytes.split_at_checked(12)?;
    let sequence = u64::from_le_bytes(head.strip_prefix(&MAGIC)?.try_into().ok()?);
    (crc == crc32c::crc32c(head).to_le_bytes()).then_some(sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_reads_back_and_any_flipped_bit_is_noticed() {
        let good = encode(0x0123_4567_89ab_cdef);
        assert_eq!(decode(&good), Some(0x0123_4567_89ab_cdef));
        for bit in 0..LENGTH * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        assert_eq!((decode(&[]), decode(&good[..15]), decode(&[0; LENGTH])), (None, None, None));
    }

    #[test]
    fn a_database_that_ends_before_what_was_synced_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        SyncMark::create(dir.path()).unwrap();
        SyncMark::open(dir.path(), 5).unwrap().advance(7).unwrap();
        assert!(SyncMark::open(dir.path(), 7).is_ok() && SyncMark::open(dir.path(), 8).is_ok());
        assert!(matches!(SyncMark::open(dir.path(), 6), Err(WalError::Damaged { .. })));
        fs::remove_file(path_in(dir.path())).unwrap();
        assert!(SyncMark::open(dir.path(), 6).is_ok(), "a database that predates sync marks");
    }

    #[test]
    fn a_deleted_database_acknowledges_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mark = SyncMark::open(dir.path(), 0).unwrap();
        mark.advance(1).unwrap();
        dir.close().unwrap();
        assert_eq!(mark.advance(2).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
