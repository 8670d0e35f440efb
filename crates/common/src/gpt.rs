//! Encodes GUID partition tables (GPT). Pure.

use std::ops::Range;

use uuid::Uuid;

/// The offset of the protective MBR's partition table. The bytes before it are free.
pub const MBR_TABLE_AT: usize = 446;
const MBR_BYTES: usize = 512;
const HEADER_BYTES: usize = 92;
const ENTRIES: u32 = 128;
const ENTRY_BYTES: u32 = 128;
const PARTITION_NAME: &str = "pflex";

/// A partition table over a range of sectors.
#[derive(Clone, Copy, Debug)]
pub struct Gpt {
    /// The size of a sector.
    pub sector_bytes: u64,
    /// The length of the disk.
    pub sectors: u64,
    /// The GUID of the disk.
    pub id: Uuid,
}

impl Gpt {
    const fn table_sectors(&self) -> u64 {
        ((ENTRIES * ENTRY_BYTES) as u64).div_ceil(self.sector_bytes)
    }

    const fn backup_sector(&self) -> u64 {
        self.sectors - 1 - self.table_sectors()
    }

    /// Returns where [`Self::backup`] belongs, which is the end of the usable space.
    pub const fn backup_offset(&self) -> u64 {
        self.backup_sector() * self.sector_bytes
    }

    /// Returns an MBR with one partition of type 0xEE that covers as much of the disk as an MBR can address.
    pub fn protective_mbr(&self) -> Vec<u8> {
        let mut mbr = vec![0; MBR_TABLE_AT];
        mbr.extend([0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff]);
        mbr.extend(1_u32.to_le_bytes());
        mbr.extend(u32::try_from(self.sectors - 1).unwrap_or(u32::MAX).to_le_bytes());
        mbr.resize(MBR_BYTES - 2, 0);
        mbr.extend([0x55, 0xaa]);
        mbr
    }

    /// Returns the entry of a partition named `pflex` over these bytes.
    pub fn entry(&self, kind: Uuid, id: Uuid, bytes: Range<u64>) -> Vec<u8> {
        let mut entry = [kind.to_bytes_le(), id.to_bytes_le()].concat();
        let first = bytes.start / self.sector_bytes;
        let last = bytes.end / self.sector_bytes - 1;
        let attributes = 0;
        entry.extend([first, last, attributes].into_iter().flat_map(u64::to_le_bytes));
        entry.extend(PARTITION_NAME.encode_utf16().flat_map(u16::to_le_bytes));
        entry
    }

    /// Returns the first sectors of the disk.
    pub fn primary(&self, entries: &[u8]) -> Vec<u8> {
        let table = self.padded(entries, self.table_sectors());
        [self.padded(&self.protective_mbr(), 1), self.header(1, self.sectors - 1, 2, &table), table].concat()
    }

    /// Returns the last sectors of the disk.
    pub fn backup(&self, entries: &[u8]) -> Vec<u8> {
        let table = self.padded(entries, self.table_sectors());
        let header = self.header(self.sectors - 1, 1, self.backup_sector(), &table);
        [table, header].concat()
    }

    fn header(&self, own_sector: u64, other_sector: u64, table_sector: u64, table: &[u8]) -> Vec<u8> {
        const REVISION: u32 = 0x0001_0000;
        let first_usable = 2 + self.table_sectors();
        let last_usable = self.backup_sector() - 1;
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
    #[test]
    fn the_checksum_is_that_of_gpt() {
        assert_eq!(super::crc32(b"123456789"), 0xcbf4_3926);
    }
}
