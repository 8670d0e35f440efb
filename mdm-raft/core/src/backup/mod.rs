//! Backup files: the whole state of a cluster as of one moment, readable by later versions.
//!
//! ```text
//! "PFLEXBAK"  format u32                               2 if it has trees or snapshot barriers, else 1
//! block: length u32, kind u8, payload, crc32c u32      1 head, then 2 rows (many), then 3 end
//! ```
//! Numbers are little-endian, and `length` is the payload's length. A block's checksum also covers its sequence number
//! and kind, which detects missing, duplicated and reordered blocks. The end block holds the row count and the SHA-256
//! of everything before it. Payloads are defined in `proto/backup.proto`.
//!
//! A backup holds rows rather than RocksDB files, so that pflex controls the format. It omits exactly-once sessions, so
//! that no client gets an outcome from before the restore (safety rule S17). It also omits secrets, passwords and
//! credentials: a restored cluster creates new ones, and a stolen backup can neither sign nor authenticate (S19, I7).

mod read;
mod write;

pub use read::{BackupError, BackupReader, TableRows};
pub use write::BackupWriter;

use crate::{pb::pflex::mdm::backup::v1 as proto, state::Table};

/// The first bytes of a metadata backup file.
const MAGIC: &[u8; 8] = b"PFLEXBAK";
/// The newest metadata backup format this version knows.
const FORMAT: u32 = 2;
/// The format of a metadata backup without snapshot trees and snapshot barriers.
const FORMAT_WITHOUT_LAYERS: u32 = 1;
/// A larger block in a metadata backup counts as corruption: blocks are filled to 256 KiB, and a row is no larger than
/// a command.
const MAX_BLOCK_BYTES: u32 = 16 << 20;

const HEAD: u8 = 1;
const ROWS: u8 = 2;
const END: u8 = 3;

/// The header of a metadata backup file.
pub type Head = proto::Head;

/// Whether rows of this table belong into a metadata backup.
pub const fn is_backed_up(table: Table) -> bool {
    !matches!(
        table,
        Table::Sessions
            | Table::SessionOutcomes
            | Table::Secrets
            | Table::Passwords
            | Table::Credentials
            | Table::AuthorityKeys
            | Table::UnexportedSecrets
    )
}

/// The checksum of block `number` of a metadata backup file.
fn checksum(number: u64, kind: u8, payload: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&number.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, &[kind]), payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::StoredRow;

    fn file() -> (Vec<u8>, Vec<StoredRow>) {
        file_of(false)
    }

    fn file_of(layered: bool) -> (Vec<u8>, Vec<StoredRow>) {
        let row = |table, key: u8| -> StoredRow { (table, Box::from([key]), Box::from([key; 40])) };
        let mut rows: Vec<StoredRow> = (0..100).map(|key| row(Table::Volumes, key)).collect();
        rows.extend((0..9).map(|key| row(Table::Devices, key)));
        let mut bytes = Vec::new();
        let head = Head { cluster: vec![7; 16], revision: 9, ..Head::default() };
        let mut writer = BackupWriter::new(&mut bytes, &head, layered).unwrap();
        for (table, key, value) in &rows {
            writer.row(*table, key, value).unwrap();
        }
        writer.finish().unwrap();
        (bytes, rows)
    }

    fn read(bytes: &[u8]) -> Result<(Head, Vec<StoredRow>), BackupError> {
        let mut reader = BackupReader::new(bytes)?;
        let mut rows = Vec::new();
        while let Some(item) = reader.next_rows()? {
            rows.extend(item.rows.into_iter().map(|(key, value)| (item.table, key.into(), value.into())));
        }
        Ok((reader.head().clone(), rows))
    }

    #[test]
    fn what_was_written_is_read() {
        let (bytes, rows) = file();
        let (head, read) = read(&bytes).unwrap();
        assert_eq!((head.revision, read), (9, rows));
    }

    #[test]
    fn any_changed_byte_is_noticed() {
        let (bytes, _) = file();
        assert!(!bytes.is_empty());
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert!(read(&changed).is_err(), "a change of byte {at} was not detected");
        }
    }

    #[test]
    fn any_truncation_is_detected_with_its_offset() {
        let (bytes, _) = file();
        for length in 0..bytes.len() {
            let error = read(&bytes[..length]).unwrap_err();
            let is_reported = matches!(error, BackupError::Truncated { at } if at <= length as u64);
            assert!(is_reported, "truncated at {length}: {error}");
        }
        let longer = [bytes.as_slice(), b"x"].concat();
        assert!(matches!(read(&longer), Err(BackupError::Damaged { .. })));
    }

    #[test]
    fn a_block_that_moved_or_came_twice_is_noticed() {
        let (bytes, _) = file();
        let mut blocks = Vec::new();
        let mut at = 12;
        while at < bytes.len() {
            let length = u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize + 9;
            blocks.push(bytes[at..at + length].to_vec());
            at += length;
        }
        let build = |order: &[usize]| {
            let blocks = order.iter().flat_map(|block| blocks[*block].clone());
            bytes[..12].iter().copied().chain(blocks).collect::<Vec<u8>>()
        };
        assert_eq!(blocks.len(), 4, "head, two tables, end");
        assert!(read(&build(&[0, 1, 2, 3])).is_ok());
        for order in [&[0, 2, 1, 3][..], &[0, 1, 1, 2, 3], &[0, 1, 3], &[1, 2, 3]] {
            assert!(read(&build(order)).is_err(), "{order:?}");
        }
    }

    #[test]
    fn another_file_and_a_newer_format_are_told_apart() {
        assert!(matches!(read(b"PK\x03\x04 a zip file"), Err(BackupError::NotABackup)));
        let (mut bytes, _) = file();
        assert_eq!((bytes[8], file_of(true).0[8]), (1, 2), "only a backup with layers has the newer format");
        assert!(read(&file_of(true).0).is_ok());
        bytes[8] = 3;
        assert!(matches!(read(&bytes), Err(BackupError::NewerFormat { found: 3, known: 2 })));
    }
}
