//! The label that shows other programs that a raw disk is in use: a GPT (UEFI specification, chapter 5) with one
//! partition, named `pflex` and of our own type. The server never reads it and goes on using the whole disk.
//!
//! It takes only bytes that the store leaves free: the first MiB from byte 446 on, and the sectors after the last unit.
//! Three cases need care:
//!
//! - The partition would look blank itself, so it starts with a second, empty GPT.
//! - A device-mapper volume gets no partition: udev maps those of a multipath disk, which claims the disk before the
//!   server can.
//! - A disk formatted by release 0.3 may have data up to its last sector. It gets the protective MBR alone, because
//!   firmware restores a missing backup GPT, and would overwrite that data.

use bytes::Bytes;
use uuid::{Uuid, uuid};

use super::{ALIGNMENT, Device, DeviceError, DiskLayout, Op, run};

/// The partition type of a pflex disk.
const PARTITION_TYPE: Uuid = uuid!("f4ad3496-e89c-4275-8e16-dd786d731153");
const PARTITION_NAME: &str = "pflex";
/// The partition starts inside the first MiB, so that there is room for the nested GPT before the journal.
const PARTITION_START: u64 = 512 << 10;
const NESTED_BYTES: u64 = 256 << 10;

/// The offset of the protective MBR's partition table on a raw disk; the superblock ends before it.
const MBR_TABLE_AT: usize = 446;
const MBR_BYTES: usize = 512;
const HEADER_BYTES: usize = 92;
const ENTRIES: u32 = 128;
const ENTRY_BYTES: u32 = 128;

/// The bytes of the GPT label that marks a raw disk as in use, and their offsets.
#[derive(Debug)]
pub struct Label {
    /// The part of the GPT label that begins at offset 0 of the disk.
    head: Vec<u8>,
    /// The other parts of the GPT label, each with its disk offset.
    rest: Vec<(u64, Vec<u8>)>,
}

impl Label {
    /// The bytes that a new store leaves free at the end of a disk, for the backup GPT.
    pub const TAIL_BYTES: u64 = 32 << 10;

    /// Builds the GPT label, with GUID `id`, for a store in the first `used_bytes`. Returns `None` unless on a raw
    /// disk.
    pub fn for_device(device: &dyn Device, used_bytes: u64, id: Uuid) -> Option<Self> {
        Some(Self::new(device.disk_layout()?, device.capacity(), used_bytes, id))
    }

    fn new(DiskLayout { sector_bytes, is_mapped }: DiskLayout, capacity: u64, used_bytes: u64, id: Uuid) -> Self {
        let derived = |n| Uuid::from_u128(id.as_u128() ^ n);
        let disk = Gpt { sector_bytes, sectors: capacity / sector_bytes, id };
        if disk.backup_offset() < used_bytes {
            return Self { head: disk.protective_mbr(), rest: Vec::new() };
        }
        if is_mapped {
            return Self { head: disk.primary(&[]), rest: vec![(disk.backup_offset(), disk.backup(&[]))] };
        }
        let entry = disk.entry(derived(1));
        let nested = Gpt { sector_bytes, sectors: NESTED_BYTES / sector_bytes, id: derived(2) };
        let rest = vec![
            (PARTITION_START, nested.primary(&[])),
            (PARTITION_START + nested.backup_offset(), nested.backup(&[])),
            (disk.backup_offset(), disk.backup(&entry)),
        ];
        Self { head: disk.primary(&entry), rest }
    }

    /// Copies the GPT label's part of the disk's first block into `block`, which also holds the superblock.
    pub fn fill_first_block(&self, block: &mut [u8]) {
        let end = self.head.len().min(ALIGNMENT);
        block[MBR_TABLE_AT..end].copy_from_slice(&self.head[MBR_TABLE_AT..end]);
    }

    /// Writes and syncs the parts of the GPT label after the disk's first block. Blocks the thread.
    ///
    /// # Errors
    /// The device's error.
    pub fn write_rest(mut self, device: &dyn Device) -> Result<(), DeviceError> {
        let head = (self.head.len() > ALIGNMENT).then(|| (ALIGNMENT as u64, self.head.split_off(ALIGNMENT)));
        for (offset, bytes) in head.into_iter().chain(self.rest) {
            run(device, Op::Write { offset, data: vec![Bytes::from(bytes)] })?;
        }
        run(device, Op::Sync).map(drop)
    }
}

/// A partition table over a range of sectors.
struct Gpt {
    sector_bytes: u64,
    sectors: u64,
    id: Uuid,
}

impl Gpt {
    const fn table_sectors(&self) -> u64 {
        ((ENTRIES * ENTRY_BYTES) as u64).div_ceil(self.sector_bytes)
    }

    const fn backup_sector(&self) -> u64 {
        self.sectors - 1 - self.table_sectors()
    }

    const fn backup_offset(&self) -> u64 {
        self.backup_sector() * self.sector_bytes
    }

    /// Returns an MBR with one partition of type 0xEE that covers as much of the disk as an MBR can address.
    fn protective_mbr(&self) -> Vec<u8> {
        let mut mbr = vec![0; MBR_TABLE_AT];
        mbr.extend([0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff]);
        mbr.extend(1_u32.to_le_bytes());
        mbr.extend(u32::try_from(self.sectors - 1).unwrap_or(u32::MAX).to_le_bytes());
        mbr.resize(MBR_BYTES - 2, 0);
        mbr.extend([0x55, 0xaa]);
        mbr
    }

    /// Returns the entry of the `pflex` partition, which extends to the last usable sector.
    fn entry(&self, id: Uuid) -> Vec<u8> {
        let mut entry = [PARTITION_TYPE.to_bytes_le(), id.to_bytes_le()].concat();
        let (first, last, attributes) = (PARTITION_START / self.sector_bytes, self.backup_sector() - 1, 0);
        entry.extend([first, last, attributes].into_iter().flat_map(u64::to_le_bytes));
        entry.extend(PARTITION_NAME.encode_utf16().flat_map(u16::to_le_bytes));
        entry
    }

    fn primary(&self, entries: &[u8]) -> Vec<u8> {
        let table = self.padded(entries, self.table_sectors());
        [self.padded(&self.protective_mbr(), 1), self.header(1, self.sectors - 1, 2, &table), table].concat()
    }

    fn backup(&self, entries: &[u8]) -> Vec<u8> {
        let table = self.padded(entries, self.table_sectors());
        let header = self.header(self.sectors - 1, 1, self.backup_sector(), &table);
        [table, header].concat()
    }

    fn header(&self, own_sector: u64, other_sector: u64, table_sector: u64, table: &[u8]) -> Vec<u8> {
        const REVISION: u32 = 0x0001_0000;
        let (first_usable, last_usable) = (2 + self.table_sectors(), self.backup_sector() - 1);
        let table_crc = crc32(&table[..(ENTRIES * ENTRY_BYTES) as usize]);
        let mut header = b"EFI PART".to_vec();
        // The zeros are the GPT header's checksum and a reserved field.
        header.extend([REVISION, HEADER_BYTES as u32, 0, 0].into_iter().flat_map(u32::to_le_bytes));
        header.extend([own_sector, other_sector, first_usable, last_usable].into_iter().flat_map(u64::to_le_bytes));
        header.extend(self.id.to_bytes_le());
        header.extend(table_sector.to_le_bytes());
        header.extend([ENTRIES, ENTRY_BYTES, table_crc].into_iter().flat_map(u32::to_le_bytes));
        let crc = crc32(&header);
        header[16..20].copy_from_slice(&crc.to_le_bytes());
        self.padded(&header, 1)
    }

    fn padded(&self, bytes: &[u8], sectors: u64) -> Vec<u8> {
        let mut padded = bytes.to_vec();
        padded.resize((sectors * self.sector_bytes) as usize, 0);
        padded
    }
}

/// The CRC-32 of IEEE 802.3, which GPT prescribes; the store's checksum is CRC32C.
fn crc32(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ (0xedb8_8320 * (crc & 1));
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_checksum_is_that_of_gpt() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
    }

    #[test]
    fn a_label_never_touches_the_store_and_is_complete_when_there_is_room() {
        let used = 5 << 40;
        for sector_bytes in [512, 4096] {
            for spare in [0, 16 << 10, (16 << 10) + sector_bytes, Label::TAIL_BYTES] {
                let layout = DiskLayout { sector_bytes, is_mapped: false };
                let label = Label::new(layout, used + spare, used, Uuid::max());
                for (offset, bytes) in label.rest.iter().chain([&(0, label.head.clone())]) {
                    let end = offset + bytes.len() as u64;
                    assert!(end <= MIB || (*offset >= used && end == used + spare), "{offset}..{end}");
                }
                let has_room = spare >= (16 << 10) + sector_bytes;
                assert_eq!(label.head.len() > MBR_BYTES, has_room, "no primary GPT without its backup");
            }
        }
    }

    #[test]
    fn a_device_mapper_volume_gets_a_table_without_a_partition() {
        for is_mapped in [false, true] {
            let label = Label::new(DiskLayout { sector_bytes: 512, is_mapped }, 300 * MIB, 299 * MIB, Uuid::max());
            assert_eq!(&label.head[512..520], b"EFI PART");
            assert_eq!(label.head[1024..].iter().all(|byte| *byte == 0), is_mapped);
        }
    }
}
