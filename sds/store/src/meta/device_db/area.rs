//! The metadata area: the units that the database owns, addressed as one range and divided into segments.
//!
//! The *unit table* lists them, and only grows. It is an array of little-endian u32, in pages that are stored twice.
//! The first page is in the MiB of the second superblock copy; the last entry of a page names the unit that holds the
//! next one. The anchor has the table's length and checksum.

use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::{Bytes, BytesMut};
use pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE;

use crate::{
    Geometry,
    device::{ALIGNMENT, Device, DeviceError, Done, Op},
    journal::record::UnitId,
};

pub(super) const UNIT: u64 = CHUNK_SIZE as u64;
/// The area is filled and cleaned in segments of this size. Tests use small ones, so that few rows exercise every path.
pub(super) const SEGMENT: usize = if cfg!(test) { 32 << 10 } else { 256 << 10 };
pub(super) const SEGMENTS_PER_UNIT: usize = UNIT as usize / SEGMENT;
/// The offsets, within a MiB, of the two copies of the anchors and of a page of the unit table.
pub(super) const COPIES: [u64; 2] = [0, UNIT / 2];
/// A page starts behind the superblock copy and the anchors.
const PAGE_AT: u64 = 4 * ALIGNMENT as u64;
const PAGE_ENTRIES: usize = if cfg!(test) { 4 } else { 120 << 10 };

/// Reads and writes the metadata area. All IO blocks the calling thread.
pub(super) struct Area {
    device: Arc<dyn Device>,
    geometry: Geometry,
    table: RwLock<Vec<UnitId>>,
    /// How often each segment has been reused since the open.
    generations: Mutex<Vec<u32>>,
}

/// Returns the number of segments in an area with this number of units.
pub(super) const fn segments_of(units: usize) -> usize {
    (units - units / PAGE_ENTRIES) * SEGMENTS_PER_UNIT
}

impl Area {
    pub(super) fn new(device: Arc<dyn Device>, geometry: Geometry) -> Self {
        Self { device, geometry, table: RwLock::default(), generations: Mutex::default() }
    }

    pub(super) fn units(&self) -> Vec<UnitId> {
        self.table.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn unit_count(&self) -> usize {
        self.table.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Adds units in memory; [`Self::save_table`] writes them.
    pub(super) fn extend(&self, units: &[UnitId]) {
        self.table.write().unwrap_or_else(PoisonError::into_inner).extend(units);
    }

    /// Reads bytes of one segment.
    pub(super) fn read(&self, address: u64, length: usize) -> Result<BytesMut, DeviceError> {
        self.read_device(self.offset(address), length)
    }

    /// Writes bytes to one segment. Every use of a segment begins with a write at its start.
    pub(super) fn write(&self, address: u64, data: Bytes) -> Result<(), DeviceError> {
        if address.is_multiple_of(SEGMENT as u64) {
            let segment = (address / SEGMENT as u64) as usize;
            let mut generations = self.generations.lock().unwrap_or_else(PoisonError::into_inner);
            if generations.len() <= segment {
                generations.resize(segment + 1, 0);
            }
            generations[segment] = generations[segment].wrapping_add(1);
        }
        self.write_device(self.offset(address), data)
    }

    /// Returns a number that changes before anything in the segment of `address` is overwritten.
    pub(super) fn generation(&self, address: u64) -> u32 {
        let generations = self.generations.lock().unwrap_or_else(PoisonError::into_inner);
        generations.get((address / SEGMENT as u64) as usize).copied().unwrap_or(0)
    }

    /// Reads from the MiB of the second superblock copy.
    pub(super) fn read_header(&self, at: u64, length: usize) -> Result<BytesMut, DeviceError> {
        self.read_device(self.geometry.front_bytes() + at, length)
    }

    pub(super) fn write_header(&self, at: u64, data: Bytes) -> Result<(), DeviceError> {
        self.write_device(self.geometry.front_bytes() + at, data)
    }

    pub(super) fn sync(&self) -> Result<(), DeviceError> {
        self.device.run_now(Op::Sync).map(drop)
    }

    /// Makes sure that a file system has space for the anchors and for `units`.
    pub(super) fn preallocate(&self, units: &[UnitId]) -> Result<(), DeviceError> {
        let runs = units.chunk_by(|a, b| a.0 + 1 == b.0);
        let ranges = runs.map(|run| (self.geometry.unit_offset(run[0].0), run.len() as u64 * UNIT));
        let mut ranges = ranges.chain([(self.geometry.front_bytes(), UNIT)]).filter(|_| self.device.is_thin());
        ranges.try_for_each(|(offset, length)| self.device.run_now(Op::Allocate { offset, length }).map(drop))
    }

    /// Writes the table's entries `saved..count`, and returns the checksum of the first `count`. The first new entry
    /// shares its block with older entries. So one copy is durable before the other is touched, or a power loss could
    /// tear the older entries in both.
    pub(super) fn save_table(&self, saved: usize, count: usize) -> Result<u32, DeviceError> {
        let mut units = self.units();
        units.truncate(count);
        for copy in COPIES {
            for (page, entries) in units.chunks(PAGE_ENTRIES).enumerate().skip(saved / PAGE_ENTRIES) {
                // Write whole blocks: the kernel reads a block before a partial write, and that block may be damaged.
                let first = saved.saturating_sub(page * PAGE_ENTRIES) / (ALIGNMENT / 4) * (ALIGNMENT / 4);
                let mut bytes = encode(&entries[first..]);
                bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
                let offset = self.page_offset(&units, page) + copy + 4 * first as u64;
                self.write_device(offset, bytes.into())?;
            }
            self.sync()?;
        }
        Ok(crc32c::crc32c(&encode(&units)))
    }

    /// Loads the table. Returns how many of its copies are intact.
    pub(super) fn load_table(&self, count: usize, checksum: u32) -> usize {
        let read = |copy: u64| {
            let mut units = Vec::new();
            while units.len() < count {
                let offset = self.page_offset(&units, units.len() / PAGE_ENTRIES) + copy;
                let page = self.read_device(offset, 4 * (count - units.len()).min(PAGE_ENTRIES)).ok()?;
                units.extend(page.as_chunks().0.iter().map(|entry| UnitId(u32::from_le_bytes(*entry))));
            }
            (crc32c::crc32c(&encode(&units)) == checksum).then_some(units)
        };
        let intact: Vec<_> = COPIES.into_iter().filter_map(read).collect();
        self.extend(intact.first().map_or(&[], Vec::as_slice));
        intact.len()
    }

    fn page_offset(&self, units: &[UnitId], page: usize) -> u64 {
        let holder = (page * PAGE_ENTRIES).checked_sub(1).map(|at| units[at]);
        holder.map_or(self.geometry.front_bytes(), |unit| self.geometry.unit_offset(unit.0)) + PAGE_AT
    }

    /// Maps an address to the device. An address beyond the area maps beyond the device, so that the IO fails and
    /// cannot touch a chunk's data.
    pub(super) fn offset(&self, address: u64) -> u64 {
        let nth = (address / UNIT) as usize;
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        let unit = table.get(nth + nth / (PAGE_ENTRIES - 1));
        unit.map_or(u64::MAX, |unit| self.geometry.unit_offset(unit.0) + address % UNIT)
    }

    fn read_device(&self, offset: u64, length: usize) -> Result<BytesMut, DeviceError> {
        match self.device.run_now(Op::Read { offset, length })? {
            Done::Read(bytes) => Ok(bytes),
            Done::Ok => Err(DeviceError::Closed),
        }
    }

    fn write_device(&self, offset: u64, data: Bytes) -> Result<(), DeviceError> {
        self.device.run_now(Op::Write { offset, data: vec![data] }).map(drop)
    }
}

fn encode(units: &[UnitId]) -> Vec<u8> {
    units.iter().flat_map(|unit| unit.0.to_le_bytes()).collect()
}

const _: () = assert!(PAGE_AT + 4 * PAGE_ENTRIES as u64 <= COPIES[1], "the copies of a page do not overlap");
