//! Reads and verifies a backup. The digest is checked at the end block, so callers must read to the end before acting
//! on any row.

use std::io::{self, Read};

use prost::Message as _;
use ring::digest::{self, SHA256};

use super::{END, FORMAT, HEAD, Head, MAGIC, MAX_BLOCK_BYTES, ROWS, checksum, proto};
use crate::state::Table;

/// Why a file is rejected as a backup. Each `Display` is one line that says what is wrong and where.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file does not start with the magic bytes of a metadata backup.
    #[error("the file is not a pflex metadata backup")]
    NotABackup,
    /// The metadata backup file has a newer format than this build reads.
    #[error(
        "the file has backup format {found}, this version reads up to {known}; restore with the version that made it"
    )]
    NewerFormat {
        /// The format version of the metadata backup file, which is too new for this build.
        found: u32,
        /// The newest metadata backup format that this build reads.
        known: u32,
    },
    /// The backup file is truncated before its end block.
    #[error("the backup file is truncated in the block at byte {at}; use another copy of the file")]
    Truncated {
        /// The offset in the truncated metadata backup file at which its last, incomplete block begins.
        at: u64,
    },
    /// The metadata backup file is corrupt.
    #[error("the backup file is damaged at byte {at}: {what}; use another copy of the file")]
    Damaged {
        /// The offset in the metadata backup file at which the corrupt block begins.
        at: u64,
        /// What is wrong with the corrupt block of the metadata backup file.
        what: String,
    },
    /// The backup file has a metadata table that this build does not know.
    #[error(
        "the backup has the table {table}, which this version does not know; restore with the version that made it"
    )]
    NewerTable {
        /// The name of the table in the metadata backup that this build does not know.
        table: String,
    },
    /// Reading the metadata backup file failed.
    #[error("the backup file cannot be read: {0}")]
    Io(#[source] io::Error),
}

/// Rows of one metadata table, as read from a backup.
#[derive(Debug)]
pub struct TableRows {
    /// The metadata table that these rows of a backup belong to.
    pub table: Table,
    /// The encoded keys and values of one metadata table's rows, as read from a backup.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Reads one metadata backup file.
pub struct BackupReader<R> {
    from: R,
    digest: digest::Context,
    offset: u64,
    block_number: u64,
    rows: u64,
    head: Head,
    ended: bool,
}

impl<R: Read> BackupReader<R> {
    /// Reads and checks the magic, the format version and the header block.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn new(from: R) -> Result<Self, BackupError> {
        let digest = digest::Context::new(&SHA256);
        let head = Head::default();
        let mut reader = Self { from, digest, offset: 0, block_number: 0, rows: 0, head, ended: false };
        let magic = reader.read_bytes(MAGIC.len(), 0)?;
        if magic != MAGIC {
            return Err(BackupError::NotABackup);
        }
        let format = reader.read_u32(0)?;
        if format > FORMAT {
            return Err(BackupError::NewerFormat { found: format, known: FORMAT });
        }
        let (at, kind, payload) = reader.block()?;
        let head = (kind == HEAD).then(|| Head::decode(payload.as_slice()).ok()).flatten();
        reader.head = head.ok_or_else(|| damaged(at, "the header block is missing"))?;
        Ok(reader)
    }

    /// Returns the header of the metadata backup file.
    pub const fn head(&self) -> &Head {
        &self.head
    }

    /// Returns the next block of rows, or `None` after the end block, which must be last in the file.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn next_rows(&mut self) -> Result<Option<TableRows>, BackupError> {
        if self.ended {
            return Ok(None);
        }
        let before = self.digest.clone();
        let (at, kind, payload) = self.block()?;
        match kind {
            ROWS => {
                let rows = proto::Rows::decode(payload.as_slice()).map_err(|error| damaged(at, error))?;
                let table = Table::ALL.iter().find(|table| table.name() == rows.table);
                let table = *table.ok_or(BackupError::NewerTable { table: rows.table })?;
                self.rows += rows.rows.len() as u64;
                let rows = rows.rows.into_iter().map(|row| (row.key, row.value)).collect();
                Ok(Some(TableRows { table, rows }))
            }
            END => {
                let end = proto::End::decode(payload.as_slice()).map_err(|error| damaged(at, error))?;
                if end.rows != self.rows || end.sha256 != before.finish().as_ref() {
                    return Err(damaged(at, "the file digest does not match"));
                }
                if self.from.read(&mut [0]).map_err(BackupError::Io)? != 0 {
                    return Err(damaged(self.offset, "unexpected data after the end block"));
                }
                self.ended = true;
                Ok(None)
            }
            other => Err(damaged(at, format!("unknown block kind {other}"))),
        }
    }

    fn block(&mut self) -> Result<(u64, u8, Vec<u8>), BackupError> {
        let at = self.offset;
        let length = self.read_u32(at)?;
        if length > MAX_BLOCK_BYTES {
            return Err(damaged(at, format!("invalid block length {length}")));
        }
        let kind = self.read_bytes(1, at)?[0];
        let payload = self.read_bytes(length as usize, at)?;
        let crc = self.read_u32(at)?;
        if crc != checksum(self.block_number, kind, &payload) {
            return Err(damaged(at, format!("the checksum of block {} is wrong", self.block_number)));
        }
        self.block_number += 1;
        Ok((at, kind, payload))
    }

    fn read_u32(&mut self, block: u64) -> Result<u32, BackupError> {
        let bytes = self.read_bytes(4, block)?;
        Ok(u32::from_le_bytes(bytes.try_into().expect("four bytes were read")))
    }

    /// Reads exactly `length` bytes of the backup file. `block` is the current block's offset, for errors.
    fn read_bytes(&mut self, length: usize, block: u64) -> Result<Vec<u8>, BackupError> {
        let mut bytes = vec![0; length];
        match self.from.read_exact(&mut bytes) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(BackupError::Truncated { at: block });
            }
            Err(error) => return Err(BackupError::Io(error)),
        }
        self.digest.update(&bytes);
        self.offset += length as u64;
        Ok(bytes)
    }
}

fn damaged(at: u64, what: impl ToString) -> BackupError {
    BackupError::Damaged { at, what: what.to_string() }
}
