//! The anchor: the commit record of the database, and the start of every open.
//!
//! Commits alternate between two slots, so a torn write leaves the previous anchor. Each slot is stored twice, so that
//! one damaged block does not undo a commit. The slots are the two blocks behind the second superblock copy.
//!
//! A block, little-endian: crc u32 (of the rest of the block, continuing that of the device's uuid), magic 8, then the
//! fields of [`Anchor`] in their order, and zeros.

use pflex_proto::{
    codec::{Reader, Wire as _},
    ids::DeviceUuid,
    wire_fields,
};

use super::{
    area::{Area, COPIES},
    key::Key,
};
use crate::device::{ALIGNMENT, DeviceError};

const MAGIC: [u8; 8] = *b"pflexMD1";

/// Names the committed state of the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Anchor {
    /// The number of commits. Of two valid anchors the higher wins.
    pub(super) sequence: u64,
    /// Starts every other checksum, so that nothing from an earlier database on this device is valid.
    pub(super) salt: u32,
    /// The length and checksum of the unit table.
    pub(super) units: u32,
    pub(super) table_checksum: u32,
    /// The manifest blocks to replay are `first..end`. The last of them is in `last_segment`.
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) last_segment: u32,
    /// The block at which the newest sweep began, and its next key if it is incomplete.
    pub(super) sweep_start: u64,
    pub(super) sweep_cursor: Option<Key>,
}

wire_fields!(Anchor { sequence, salt, units, table_checksum, first, end, last_segment, sweep_start, sweep_cursor });

impl Anchor {
    /// Returns the newest valid anchor.
    pub(super) fn read(area: &Area, device: DeviceUuid) -> Option<Self> {
        let decode = |at| {
            let block = area.read_header(at, ALIGNMENT).ok()?;
            let (stored, rest) = block.split_first_chunk()?;
            let fields = rest.strip_prefix(&MAGIC).filter(|_| *stored == checksum(device, rest))?;
            Reader::new(fields).get::<Self>().ok()
        };
        (0..2).flat_map(slot).filter_map(decode).max_by_key(|anchor| anchor.sequence)
    }

    /// Lets the numbers of an empty database start just below 2^32, with the first block of a segment.
    #[cfg(any(test, feature = "testing"))]
    pub(super) const fn aged(self) -> Self {
        let first = (1 << 32) - super::manifest::SEGMENT_BLOCKS;
        Self { sequence: pflex_proto::near_wrap::FAST_COUNTER, first, end: first, sweep_start: first, ..self }
    }

    /// Writes the anchor durably.
    pub(super) fn write(&self, area: &Area, device: DeviceUuid) -> Result<(), DeviceError> {
        let mut rest = MAGIC.to_vec();
        self.encode(&mut rest);
        rest.resize(ALIGNMENT - size_of::<u32>(), 0);
        let block = [&checksum(device, &rest)[..], &rest].concat();
        slot(self.sequence).try_for_each(|at| area.write_header(at, block.clone().into()))?;
        area.sync()
    }

    /// Durably erases the anchors of any earlier database.
    pub(super) fn erase(area: &Area) -> Result<(), DeviceError> {
        (0..2).flat_map(slot).try_for_each(|at| area.write_header(at, vec![0; ALIGNMENT].into()))?;
        area.sync()
    }
}

fn slot(sequence: u64) -> impl Iterator<Item = u64> {
    COPIES.into_iter().map(move |copy| copy + (1 + sequence % 2) * ALIGNMENT as u64)
}

fn checksum(device: DeviceUuid, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(device.as_bytes()), bytes).to_le_bytes()
}
