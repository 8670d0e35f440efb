//! Finds the first invalid write in a RocksDB write-ahead log.
//!
//! Format (RocksDB wiki, "Write Ahead Log File Format"): blocks of 32 KiB hold records of CRC (4 bytes), length (2,
//! little-endian), type (1) and data; fewer than 7 bytes at the end of a block are padding. A write is one full record,
//! or a first, any middle and a last fragment. Its data begins with its sequence number (8 bytes) and operation count
//! (4).
//!
//! RocksDB 11 handles most damage itself, with three exceptions. It loops forever on a record type of recycled logs,
//! which ours never are. After a header of zeros it silently skips the rest of the block and applies later writes
//! despite the gap. And a page with an older log's content may hold valid records of older writes.

use std::{
    fmt, fs,
    fs::File,
    io::{self, Read},
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use super::WalError;

const BLOCK: usize = 32 << 10;
const HEADER: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// The record types of a recycled RocksDB write-ahead log: full, first, middle and last.
const RECYCLED: RangeInclusive<u8> = 5..=8;
/// The other record types of a recycled write-ahead log: timestamp sizes, and information on the preceding log.
const ALSO_RECYCLED: [u8; 2] = [11, 131];

/// Why the valid part of a RocksDB write-ahead log ends early.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TailDamage {
    /// The write-ahead log file ends in the middle of a write.
    Short,
    /// The bytes at the tail of the write-ahead log are not a valid write.
    Damaged,
    /// A write-ahead log record has a type on which RocksDB would loop forever.
    Endless,
}

/// A RocksDB write-ahead log with an invalid tail.
#[derive(Debug)]
pub(super) struct TornLog {
    pub(super) path: PathBuf,
    /// Offset of the first incomplete or invalid write in the write-ahead log.
    pub(super) at: u64,
    pub(super) why: TailDamage,
}

impl TornLog {
    /// Returns the length to truncate the log to. One extra byte stays, so that RocksDB sees a torn tail and applies a
    /// later log only if its sequence numbers follow without a gap.
    pub(super) const fn truncated_length(&self) -> u64 {
        self.at + 1
    }
}

impl fmt::Display for TornLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let why = match self.why {
            TailDamage::Short => "is incomplete",
            TailDamage::Damaged => "is unreadable",
            TailDamage::Endless => "has a record of an invalid type",
        };
        write!(f, "{name} {why} at byte {}", self.at)
    }
}

/// Returns the database's write-ahead logs that have an invalid tail.
pub(super) fn find_torn_logs(database: &Path) -> Result<Vec<TornLog>, WalError> {
    let mut torn = Vec::new();
    for file in fs::read_dir(database).map_err(WalError::io("list", database))? {
        let path = file.map_err(WalError::io("list", database))?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let found = File::open(&path).and_then(|mut log| first_invalid_write(&mut log, true));
            torn.extend(found.map_err(WalError::io("read", &path))?.map(|(at, why)| TornLog { path, at, why }));
        }
    }
    torn.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(torn)
}

/// Fails if RocksDB would loop forever on the manifest, which has the same record format. Other damage is left to
/// RocksDB.
pub(super) fn check_manifest(database: &Path) -> Result<(), WalError> {
    let Ok(current) = fs::read_to_string(database.join("CURRENT")) else { return Ok(()) };
    let path = database.join(current.trim_end());
    let Ok(mut manifest) = File::open(&path) else { return Ok(()) };
    match first_invalid_write(&mut manifest, false).map_err(WalError::io("read", &path))? {
        Some((at, why @ TailDamage::Endless)) => {
            Err(WalError::damaged(database, TornLog { path, at, why }.to_string()))
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns the offset of the first invalid write and the reason, or `None` if the whole log is valid.
fn first_invalid_write(log: &mut impl Read, has_sequences: bool) -> io::Result<Option<(u64, TailDamage)>> {
    let mut block = Vec::with_capacity(BLOCK);
    let mut block_at = 0;
    // The start offset of the fragmented write being read, and the lowest sequence number allowed for the next write.
    let mut write_at = None;
    let mut next_sequence = 0;
    loop {
        block.clear();
        log.by_ref().take(BLOCK as u64).read_to_end(&mut block)?;
        let mut at = 0;
        while at < block.len() && BLOCK - at >= HEADER {
            let here = block_at + at as u64;
            let broken = |why| Ok(Some((write_at.unwrap_or(here), why)));
            let Some(header) = block.get(at..at + HEADER) else { return broken(TailDamage::Short) };
            let length = usize::from(u16::from_le_bytes([header[4], header[5]]));
            let kind = header[6];
            if RECYCLED.contains(&kind) || ALSO_RECYCLED.contains(&kind) {
                return broken(TailDamage::Endless);
            }
            let Some(data) = block.get(at + HEADER..at + HEADER + length) else {
                return broken(if block.len() < BLOCK { TailDamage::Short } else { TailDamage::Damaged });
            };
            let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), data);
            if header[..4] != masked(crc).to_le_bytes() || (matches!(kind, MIDDLE | LAST) && write_at.is_none()) {
                return broken(TailDamage::Damaged);
            }
            if has_sequences
                && matches!(kind, FULL | FIRST)
                && let Some((sequence, count)) = sequence_and_count(data)
            {
                if sequence < next_sequence {
                    return broken(TailDamage::Damaged);
                }
                next_sequence = sequence.saturating_add(count);
            }
            match kind {
                FIRST => write_at = Some(here),
                FULL | LAST => write_at = None,
                _ => {}
            }
            at += HEADER + length;
        }
        if block.len() < BLOCK {
            return Ok(write_at.map(|at| (at, TailDamage::Short)));
        }
        block_at += BLOCK as u64;
    }
}

/// Masks a CRC as RocksDB does before storing it, which keeps checksums reliable for data that embeds CRCs.
const fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Returns a write's sequence number and operation count, or `None` if `data` is too short.
fn sequence_and_count(data: &[u8]) -> Option<(u64, u64)> {
    let (sequence, rest) = data.split_first_chunk()?;
    let count = rest.first_chunk()?;
    Some((u64::from_le_bytes(*sequence), u32::from_le_bytes(*count).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: u8, data: &[u8]) -> Vec<u8> {
        let crc = masked(crc32c::crc32c_append(crc32c::crc32c(&[kind]), data));
        let length = u16::try_from(data.len()).unwrap();
        [crc.to_le_bytes().as_slice(), &length.to_le_bytes(), &[kind], data].concat()
    }

    /// Builds a RocksDB write batch of two operations, as the write-ahead log stores it.
    fn write(sequence: u64, length: usize) -> Vec<u8> {
        let mut data = [sequence.to_le_bytes().as_slice(), &2_u32.to_le_bytes()].concat();
        data.resize(length, 0xaa);
        data
    }

    fn broken(log: &[u8]) -> Option<(u64, TailDamage)> {
        first_invalid_write(&mut &log[..], true).unwrap()
    }

    #[test]
    fn a_log_ends_where_its_first_unreadable_write_begins() {
        let long = write(3, BLOCK);
        let remaining = BLOCK - 107 - HEADER;
        let good = [record(FULL, &write(1, 100)), record(FIRST, &long[..remaining]), record(LAST, &long[remaining..])]
            .concat();
        assert_eq!((broken(&good), broken(&[])), (None, None));
        for (length, at) in [(1, 0), (106, 0), (108, 107), (BLOCK, 107), (good.len() - 1, 107)] {
            assert_eq!(broken(&good[..length]), Some((at, TailDamage::Short)), "{length} bytes of it");
        }
        assert_eq!(broken(&good[..107]), None, "only the sync mark detects the loss of whole writes");
        for flipped in [0, 3, 4, 6, 50] {
            let mut bad = good.clone();
            bad[107 + flipped] ^= 1;
            assert_eq!(broken(&bad).unwrap().0, 107, "byte {flipped} of the second record");
        }
        let follows = |more: Vec<u8>| broken(&[good.clone(), more].concat());
        let end = good.len() as u64;
        assert_eq!(follows(record(FULL, &write(5, 50))), None);
        assert_eq!(follows(vec![0; 50]), Some((end, TailDamage::Damaged)), "zeros");
        assert_eq!(follows(record(FULL, &write(1, 50))), Some((end, TailDamage::Damaged)), "an older log's write");
        assert_eq!(
            follows(record(LAST, &write(5, 50))),
            Some((end, TailDamage::Damaged)),
            "a last fragment without a first"
        );
        for kind in RECYCLED {
            assert_eq!(follows(record(kind, &write(5, 50))), Some((end, TailDamage::Endless)));
        }
    }
}
