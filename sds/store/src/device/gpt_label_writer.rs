//! The label that shows other programs that a raw disk is in use: a GPT (UEFI specification, chapter 5) with one
//! partition, named `pflex` and of our own type. The server ignores it and goes on using the whole disk.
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
use pflex_common::gpt::{Gpt, MBR_TABLE_AT};
use uuid::{Uuid, uuid};

use super::{ALIGNMENT, Device, DeviceError, DiskLayout, Op, run};

/// The partition type of a pflex disk.
const PARTITION_TYPE: Uuid = uuid!("f4ad3496-e89c-4275-8e16-dd786d731153");

/// The partition starts inside the first MiB, so that there is room for the nested GPT before the journal.
const PARTITION_START: u64 = 512 << 10;
const NESTED_BYTES: u64 = 256 << 10;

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
        let entry = disk.entry(PARTITION_TYPE, derived(1), PARTITION_START..disk.backup_offset());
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

    /// Returns the first `length` bytes of a disk that has only this label.
    pub fn image(&self, length: usize) -> Vec<u8> {
        let mut image = vec![0; length];
        for (offset, bytes) in self.rest.iter().map(|(offset, bytes)| (*offset, bytes)).chain([(0, &self.head)]) {
            image.iter_mut().skip(offset as usize).zip(bytes).for_each(|(to, from)| *to = *from);
        }
        image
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

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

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
                assert_eq!(label.head.len() > 512, has_room, "no primary GPT without its backup");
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
