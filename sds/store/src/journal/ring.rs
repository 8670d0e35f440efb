//! The journal ring: placement of journal groups (the records of one group commit), and their replay.
//!
//! Positions are byte counts that never wrap (`lsn`). A group is stored at `lsn` modulo the ring's size, starts on a
//! block boundary and is contiguous: if it does not fit before the end of the ring, it starts the next lap. At most one
//! group is in flight, so a crash can tear only the last one, and a valid group with a higher sequence after a bad one
//! proves corruption. An unreadable block matters only where a group is expected.
//!
//! A group is a 128-byte header, the records, and zero padding to a whole block. Header, little-endian: magic 8, header
//! crc u32 (of the 128 bytes with this field zero), payload crc u32, device uuid 16, generation u64, incarnation u64,
//! sequence u64, own lsn u64, payload bytes u32, records u32, number of the first record u64, count of durable
//! metadata batches u64 (see `rollback_detection`; 0 in earlier releases), payload hash u64, tag 16, zeros.
//!
//! The tag is an HMAC of the bytes from the payload crc to the hash, so no content of a volume passes for a header; see
//! `key`. Releases up to 0.6.0 ignore the hash and the tag, and write zeros. From superblock 5 on, the payload crc is 0.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use pflex_checksum::ChecksumKind;
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{DeviceUuid, Incarnation},
};

use super::key::{Signer, TAG_BYTES};
use crate::{
    device::{self, ALIGNMENT, AlignedBuffer, Device, DeviceError},
    error::OpenError,
    superblock::{Geometry, Superblock},
};

/// The magic number that starts the header of every journal group (group commit).
const MAGIC: [u8; 8] = *b"pflexJNL";
/// Size in bytes of the header of a journal group (group commit).
pub(crate) const HEADER_BYTES: usize = 128;
const CRC_AT: usize = 8;
/// The bytes of a header that its tag covers. The tag follows them.
const TAGGED: Range<usize> = 12..96;
/// The largest journal group (one group commit): bounds both the latency of one durable write and the space wasted
/// where the ring wraps around.
pub(crate) const MAX_GROUP_BYTES: usize = 4 << 20;
/// A disk whose journal has more unreadable blocks is refused. It is failing as a whole, and each error takes seconds.
const MAX_UNREADABLE_BLOCKS: usize = 256;

/// A journal position: the group with this sequence starts at `lsn`, or at the start of the next lap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Position {
    pub(crate) lsn: u64,
    pub(crate) sequence: u64,
}

impl Position {
    /// Head and tail of an empty journal.
    pub(crate) const START: Self = Self { lsn: 0, sequence: 1 };
}

/// Space accounting of the journal ring. The bytes between tail and head are live; `reserved` bytes are held for
/// admitted changes.
#[derive(Debug)]
pub(crate) struct Ring {
    offset: u64,
    bytes: u64,
    /// How many bytes may be live at once, which bounds the memory of journaled blocks.
    usable: u64,
    pub(crate) head: Position,
    pub(crate) tail: Position,
    reserved: u64,
}

impl Ring {
    pub(crate) const fn new(geometry: &Geometry, tail: Position, head: Position) -> Self {
        let bytes = geometry.journal_bytes;
        Self { offset: geometry.journal_offset(), bytes, usable: bytes, head, tail, reserved: 0 }
    }

    pub(crate) fn limit_to(&mut self, usable: u64) {
        self.usable = usable.min(self.bytes);
    }

    pub(crate) const fn usable(&self) -> u64 {
        self.usable
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) const fn used(&self) -> u64 {
        self.head.lsn - self.tail.lsn
    }

    /// Reserves `bytes` of journal space for a change. Returns `false` if fewer than `keep` bytes would stay free
    /// (safety rule S24).
    pub(crate) const fn reserve(&mut self, bytes: u64, keep: u64) -> bool {
        // A journal group never wraps around, so up to one maximum-size group may be wasted at the end of the ring.
        if self.used() + self.reserved + bytes + keep + MAX_GROUP_BYTES as u64 > self.usable {
            return false;
        }
        self.reserved += bytes;
        true
    }

    /// Releases reserved journal space that a change turned out not to need.
    pub(crate) const fn unreserve(&mut self, bytes: u64) {
        self.reserved -= bytes;
    }

    /// Returns the most journal space that a record of this encoded size can take, which is when it is alone in a group
    /// commit.
    pub(crate) const fn cost(record_bytes: usize) -> u64 {
        (HEADER_BYTES + record_bytes).next_multiple_of(ALIGNMENT) as u64
    }

    /// Allocates space for a journal group at the ring's head and releases the `reserved` bytes reserved for it.
    /// Returns the group's position and device offset.
    pub(crate) fn allocate(&mut self, group_bytes: u64, reserved: u64) -> (Position, u64) {
        let at = Position { lsn: start_of(self.head.lsn, group_bytes, self.bytes), sequence: self.head.sequence };
        self.reserved -= reserved;
        self.head = Position { lsn: at.lsn + group_bytes, sequence: at.sequence + 1 };
        debug_assert!(self.used() <= self.bytes, "the head never laps the tail");
        (at, self.offset + at.lsn % self.bytes)
    }
}

const fn start_of(lsn: u64, group_bytes: u64, ring_bytes: u64) -> u64 {
    if lsn % ring_bytes + group_bytes > ring_bytes { lsn.next_multiple_of(ring_bytes) } else { lsn }
}

/// Pads a journal group whose records are already in `buffer`, and fills in its header.
pub(crate) fn seal(
    buffer: &mut AlignedBuffer,
    (superblock, signer): (&Superblock, &Signer),
    at: Position,
    (records, first_record): (u32, u64),
    batches: u64,
) {
    let payload_bytes = buffer.len() - HEADER_BYTES;
    let payload = &buffer.as_slice()[HEADER_BYTES..];
    let payload_crc = match superblock.checksum {
        ChecksumKind::Crc32c => crc32c::crc32c(payload),
        // Only the releases that refuse such a device need the CRC.
        ChecksumKind::Xxh3 => 0,
    };
    let payload_hash = signer.hash(payload);
    buffer.pad();
    let header = Header {
        payload_crc,
        uuid: superblock.uuid,
        generation: superblock.generation,
        incarnation: superblock.incarnation,
        at,
        payload_bytes: payload_bytes as u32,
        records,
        first_record,
        batches,
        payload_hash,
    };
    buffer.as_mut_slice()[..HEADER_BYTES].copy_from_slice(&header.encode(Some(signer)));
}

#[derive(Clone, Copy, Debug)]
struct Header {
    payload_crc: u32,
    uuid: DeviceUuid,
    generation: u64,
    incarnation: Incarnation,
    at: Position,
    payload_bytes: u32,
    records: u32,
    first_record: u64,
    batches: u64,
    payload_hash: u64,
}

impl Header {
    fn encode(&self, signer: Option<&Signer>) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(&MAGIC);
        0_u32.encode(&mut out);
        self.payload_crc.encode(&mut out);
        out.extend_from_slice(self.uuid.as_bytes());
        self.generation.encode(&mut out);
        self.incarnation.encode(&mut out);
        self.at.sequence.encode(&mut out);
        self.at.lsn.encode(&mut out);
        self.payload_bytes.encode(&mut out);
        self.records.encode(&mut out);
        self.first_record.encode(&mut out);
        self.batches.encode(&mut out);
        self.payload_hash.encode(&mut out);
        if let Some(signer) = signer {
            out.extend(signer.tag(&out[TAGGED]));
        }
        out.resize(HEADER_BYTES, 0);
        let crc = crc32c::crc32c(&out);
        out[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a journal group header. Returns `None` unless `block` starts with a valid one of this device and store
    /// generation.
    fn decode(block: &[u8], uuid: DeviceUuid, generation: u64) -> Option<Self> {
        if block[..8] != MAGIC {
            return None;
        }
        let mut copy = block[..HEADER_BYTES].to_vec();
        copy[CRC_AT..CRC_AT + 4].fill(0);
        let (crc, header) = Self::fields(&block[8..HEADER_BYTES]).ok()?;
        (crc == crc32c::crc32c(&copy) && header.uuid == uuid && header.generation == generation).then_some(header)
    }

    fn fields(bytes: &[u8]) -> Result<(u32, Self), CodecError> {
        let mut reader = Reader::new(bytes);
        let crc = reader.get()?;
        let payload_crc = reader.get()?;
        let uuid = reader.get()?;
        let generation = reader.get()?;
        let incarnation = reader.get()?;
        let sequence = reader.get()?;
        let lsn = reader.get()?;
        let payload_bytes = reader.get()?;
        let records = reader.get()?;
        let first_record = reader.get()?;
        let batches = reader.get()?;
        let payload_hash = reader.get()?;
        let at = Position { lsn, sequence };
        planted!(NarrowGroup => let at = Position { sequence: (at.sequence as u32).into(), ..at });
        Ok((
            crc,
            Self {
                payload_crc,
                uuid,
                generation,
                incarnation,
                at,
                payload_bytes,
                records,
                first_record,
                batches,
                payload_hash,
            },
        ))
    }
}

fn has_tag(header: &[u8], signer: &Signer) -> bool {
    header[TAGGED.end..][..TAG_BYTES] == signer.tag(&header[TAGGED])
}

/// Returns the device that has written the group header in `block`, if it has one.
pub fn header_owner(block: &[u8]) -> Option<DeviceUuid> {
    let (_, header) = Header::fields(block.get(MAGIC.len()..HEADER_BYTES)?).ok()?;
    Header::decode(block, header.uuid, header.generation).map(|header| header.uuid)
}

/// The highest counters found in any group header of the journal ring, including headers before the tail.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeaderMaxima {
    /// The highest sequence number of a journal group, even if that group is torn; 0 if there is none.
    pub(crate) group: u64,
    /// The highest count of durable metadata database batches that any journal header records.
    pub(crate) batches: u64,
}

/// A journal group (the records of one group commit) as read during replay.
pub(crate) struct JournalGroup {
    /// The position in the journal of the group commit being replayed.
    pub(crate) at: Position,
    /// The encoded journal records of the group commit being replayed.
    pub(crate) payload: Bytes,
    pub(crate) records: u32,
    pub(crate) first_record: u64,
}

/// What the ring has at the place of a group.
enum Found {
    Group(JournalGroup),
    /// An older group, or a torn one.
    Nothing,
    Unreadable,
}

/// Reads journal groups in order, starting at a given position.
pub(crate) struct Replay<'a> {
    device: &'a dyn Device,
    superblock: &'a Superblock,
    signer: Option<Signer>,
    may_lose_end: bool,
    pub(crate) maxima: HeaderMaxima,
    /// The device offsets of the ring's unreadable blocks.
    pub(crate) unreadable: Vec<u64>,
    /// The journal position at which replay expects the next group commit.
    pub(crate) next: Position,
}

impl<'a> Replay<'a> {
    /// Scans the whole journal ring for group headers and prepares to replay from `tail`. With `may_lose_end`, an
    /// unreadable last group counts as a torn one.
    pub(crate) fn new(
        device: &'a dyn Device,
        superblock: &'a Superblock,
        tail: Position,
        may_lose_end: bool,
    ) -> Result<Self, OpenError> {
        let key = &superblock.journal_key;
        let signer = key.is_set().then(|| key.signer());
        let maxima = HeaderMaxima { group: key.first_group.saturating_sub(1), batches: key.batches };
        let mut replay = Self { device, superblock, signer, may_lose_end, maxima, unreadable: Vec::new(), next: tail };
        replay.scan_headers()?;
        Ok(replay)
    }

    /// Returns the next group commit to replay, or `None` at the end of the journal.
    pub(crate) fn next_group(&mut self) -> Result<Option<JournalGroup>, OpenError> {
        let ring = self.superblock.geometry.journal_bytes;
        let mut is_hidden = false;
        for lsn in [self.next.lsn, self.next.lsn.next_multiple_of(ring)] {
            let at = Position { lsn, sequence: self.next.sequence };
            match self.group_at(at)? {
                Found::Group(group) => {
                    let bytes = (HEADER_BYTES + group.payload.len()).next_multiple_of(ALIGNMENT) as u64;
                    self.next = Position { lsn: lsn + bytes, sequence: at.sequence + 1 };
                    return Ok(Some(group));
                }
                // Only a group that does not fit before the end of the ring starts the next lap.
                Found::Unreadable => is_hidden |= lsn - self.next.lsn < MAX_GROUP_BYTES as u64,
                Found::Nothing => {}
            }
        }
        self.check_end(is_hidden)?;
        Ok(None)
    }

    fn group_at(&self, at: Position) -> Result<Found, OpenError> {
        let Superblock { geometry, uuid, generation, .. } = *self.superblock;
        let inside = at.lsn % geometry.journal_bytes;
        let offset = geometry.journal_offset() + inside;
        if self.unreadable.contains(&offset) {
            return Ok(Found::Unreadable);
        }
        let block = device::read_blocking(self.device, offset, HEADER_BYTES)?;
        let Some(header) = Header::decode(&block, uuid, generation) else { return Ok(Found::Nothing) };
        let bytes = HEADER_BYTES as u64 + u64::from(header.payload_bytes);
        let signer = self.signer.as_ref().filter(|_| at.sequence >= self.superblock.journal_key.first_group);
        let is_forged = signer.is_some_and(|signer| !has_tag(&block, signer));
        if header.at != at || inside + bytes > geometry.journal_bytes || is_forged {
            return Ok(Found::Nothing);
        }
        if self.unreadable.iter().any(|block| (offset..offset + bytes).contains(block)) {
            return Ok(Found::Unreadable);
        }
        let payload = device::read_blocking(self.device, offset + HEADER_BYTES as u64, header.payload_bytes as usize)?;
        let is_whole = match signer {
            Some(signer) => signer.hash(&payload) == header.payload_hash,
            None => crc32c::crc32c(&payload) == header.payload_crc,
        };
        if !is_whole {
            return Ok(Found::Nothing);
        }
        let records = header.records;
        let first_record = header.first_record;
        Ok(Found::Group(JournalGroup { at, payload: payload.freeze(), records, first_record }))
    }

    /// A torn last group is normal. But a gap before later groups means that acknowledged writes are lost, and so may
    /// an unreadable last group. The device must not start without them (safety rule S26).
    fn check_end(&self, is_hidden: bool) -> Result<(), OpenError> {
        let geometry = &self.superblock.geometry;
        let offset = geometry.journal_offset() + self.next.lsn % geometry.journal_bytes;
        let group = format!("group {} at offset {offset}", self.next.sequence);
        let what = if self.maxima.group > self.next.sequence {
            format!("the journal is corrupt: {group} is unreadable, but later groups exist")
        } else if is_hidden && !self.may_lose_end {
            format!("the journal ends at a bad sector, in place of {group}, so the last writes may be missing")
        } else {
            return Ok(());
        };
        Err(OpenError::Incomplete { superblock: Box::new(*self.superblock), what })
    }

    fn scan_headers(&mut self) -> Result<(), OpenError> {
        const SCAN_BYTES: usize = 1 << 20;
        let Superblock { geometry, uuid, generation, .. } = *self.superblock;
        let start = geometry.journal_offset();
        // The last header that counted, and the place in the ring where its group ends.
        let mut last: Option<(Position, u64)> = None;
        for offset in (start..start + geometry.journal_bytes).step_by(SCAN_BYTES) {
            let bytes = match device::read_blocking(self.device, offset, SCAN_BYTES) {
                Err(DeviceError::Io { .. }) => self.read_by_block(offset, SCAN_BYTES)?,
                read => read?,
            };
            for (at, block) in (offset - start..).step_by(ALIGNMENT).zip(bytes.chunks_exact(ALIGNMENT)) {
                let Some(header) = Header::decode(block, uuid, generation) else { continue };
                let is_data = match (&self.signer, last) {
                    _ if header.at.lsn % geometry.journal_bytes != at => true,
                    (Some(signer), _) => !has_tag(block, signer),
                    // Without a key, only an intact group around it shows that a header is a volume's data.
                    (None, Some((around, end))) => at < end && matches!(self.group_at(around)?, Found::Group(_)),
                    (None, None) => false,
                };
                if is_data {
                    continue;
                }
                last = Some((header.at, at + HEADER_BYTES as u64 + u64::from(header.payload_bytes)));
                self.maxima.group = self.maxima.group.max(header.at.sequence);
                self.maxima.batches = self.maxima.batches.max(header.batches);
            }
        }
        Ok(())
    }

    /// Returns zeros for the blocks that cannot be read, and records them.
    fn read_by_block(&mut self, offset: u64, length: usize) -> Result<BytesMut, DeviceError> {
        let mut bytes = BytesMut::zeroed(length);
        for (at, block) in (offset..).step_by(ALIGNMENT).zip(bytes.chunks_exact_mut(ALIGNMENT)) {
            match device::read_blocking(self.device, at, ALIGNMENT) {
                Err(DeviceError::Io { .. }) if self.unreadable.len() < MAX_UNREADABLE_BLOCKS => {
                    self.unreadable.push(at)
                }
                read => block.copy_from_slice(&read?),
            }
        }
        Ok(bytes)
    }
}

/// Overwrites unreadable blocks that the journal does not need, which makes the disk remap their sectors.
pub(crate) fn rewrite(device: &dyn Device, superblock: &Superblock, blocks: &[u64]) -> Result<(), DeviceError> {
    for &offset in blocks {
        tracing::warn!(device = %superblock.uuid, offset, "rewriting an unreadable sector of the journal");
        device.run_now(device::Op::WriteDurable { offset, data: AlignedBuffer::padded(&[0; ALIGNMENT]) })?;
    }
    Ok(())
}

const _: () = assert!(TAGGED.end + TAG_BYTES <= HEADER_BYTES, "the header's fields fit");
const _: () = assert!(crate::superblock::MIN_JOURNAL >= 4 * MAX_GROUP_BYTES as u64, "a ring holds several groups");

#[cfg(test)]
mod tests {
    use super::*;

    /// A journal group header as written by commit 15f8ebe, without its trailing zeros.
    const EARLIER: [&str; 2] = [
        "70666c65784a4e4c17b6897944332211020202020202020202020202020202020100000000000000",
        "0300000000000000070000000000000000200000000000002c010000020000000900000000000000",
    ];

    #[test]
    fn a_group_header_without_a_batch_count_is_readable() {
        let hex = EARLIER.concat();
        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
        let mut block: Vec<u8> = bytes.collect();
        block.resize(ALIGNMENT, 0);
        let header = Header::decode(&block, DeviceUuid::from_bytes([2; 16]), 1).expect("the header is valid");
        assert_eq!(header.at, Position { lsn: 8192, sequence: 7 });
        assert_eq!(
            (header.incarnation, header.records, header.first_record, header.batches),
            (Incarnation(3), 2, 9, 0)
        );
        assert_eq!(header.encode(None), block[..HEADER_BYTES], "the encoding is unchanged");
    }
}
