//! The heap: the records that hold large rows, appended to one segment after another and never changed.
//!
//! A record, little-endian: crc u32 (of the rest, continuing the salt), [`Key`], length of the value u16, value. It
//! lies within one segment, and its header within one block. Each commit ends with zeros up to a block boundary, so no
//! write touches a block with committed records.

use pflex_proto::codec::{Reader, Wire as _};

use super::{
    area::{Area, SEGMENT},
    key::{Key, Location},
    segments::{Segments, start_of},
    writer::Failure,
};
use crate::device::ALIGNMENT;

const HEADER_BYTES: usize = 4 + Key::BYTES + 2;
/// Longer rows have several parts. This bounds the space that is wasted at the end of a segment.
pub(super) const PART_BYTES: usize = SEGMENT / 8 - 2 * HEADER_BYTES;

/// An encoded record.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) bytes: Vec<u8>,
    /// Another part of the same row follows.
    pub(super) has_more: bool,
}

impl Record {
    pub(super) fn new(salt: u32, key: Key, value: &[u8], has_more: bool) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + value.len());
        0_u32.encode(&mut bytes);
        key.encode(&mut bytes);
        (value.len() as u16).encode(&mut bytes);
        bytes.extend_from_slice(value);
        let checksum = crc32c::crc32c_append(salt, &bytes[4..]);
        bytes[..4].copy_from_slice(&checksum.to_le_bytes());
        Self { bytes, has_more }
    }
}

/// Returns the value of a record, unless it is damaged or has another key.
pub(super) fn value_of(salt: u32, key: Key, record: &[u8]) -> Option<&[u8]> {
    let (checksum, rest) = record.split_first_chunk()?;
    let is_intact = u32::from_le_bytes(*checksum) == crc32c::crc32c_append(salt, rest);
    (is_intact && header_of(record) == Some((key, record.len()))).then(|| &record[HEADER_BYTES..])
}

/// Lists the keys and offsets of what looks like records in a segment. After damage it may miss some, or invent some.
pub(super) fn records_in(segment: &[u8]) -> impl Iterator<Item = (Key, usize)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            at = start_of_record(at);
            let (key, bytes) = header_of(segment.get(at..)?)?;
            if key != Key::default() {
                at += bytes;
                return Some((key, at - bytes));
            }
            at = (at + 1).next_multiple_of(ALIGNMENT);
        }
    })
}

/// Returns the most segments that appending records of this total size takes.
pub(super) const fn segments_for(bytes: usize) -> usize {
    (bytes + bytes / 6).div_ceil(SEGMENT)
}

/// The end of the heap, where records are appended.
#[derive(Debug, Default)]
pub(super) struct Heap {
    /// The segment being filled, and how much of it is written.
    head: Option<(u32, usize)>,
    /// What follows the written part.
    buffer: Vec<u8>,
    /// The segments that the commit in progress has filled.
    pub(super) filled: Vec<u32>,
}

impl Heap {
    /// Appends a record. It is written by [`Self::flush`] at the latest.
    pub(super) fn append(
        &mut self,
        area: &Area,
        segments: &mut Segments,
        record: &Record,
    ) -> Result<Location, Failure> {
        self.buffer.resize(start_of_record(self.buffer.len()), 0);
        let (segment, written) = match self.head {
            Some((segment, written)) if written + self.buffer.len() + record.bytes.len() <= SEGMENT => {
                (segment, written)
            }
            Some(_) | None => {
                self.flush(area)?;
                self.filled.extend(self.head.map(|(segment, _)| segment));
                *self.head.insert((segments.take().ok_or(Failure::Full)?, 0))
            }
        };
        let address = start_of(segment) + (written + self.buffer.len()) as u64;
        self.buffer.extend_from_slice(&record.bytes);
        Ok(Location::new(address, record.bytes.len(), record.has_more))
    }

    pub(super) fn flush(&mut self, area: &Area) -> Result<(), Failure> {
        let mut data = std::mem::take(&mut self.buffer);
        if let Some((segment, written)) = self.head.as_mut().filter(|_| !data.is_empty()) {
            data.resize(data.len().next_multiple_of(ALIGNMENT), 0);
            let address = start_of(*segment) + *written as u64;
            *written += data.len();
            area.write(address, data.into())?;
        }
        Ok(())
    }
}

/// Returns a record's key and total length.
fn header_of(record: &[u8]) -> Option<(Key, usize)> {
    let mut reader = Reader::new(record.get(4..)?);
    Some((reader.get().ok()?, HEADER_BYTES + usize::from(reader.get::<u16>().ok()?)))
}

/// Skips the end of a block that has no room for a header.
const fn start_of_record(at: usize) -> usize {
    if ALIGNMENT - at % ALIGNMENT < HEADER_BYTES { at.next_multiple_of(ALIGNMENT) } else { at }
}
