//! A volume as the only partition of a much larger disk, for drivers whose disks cannot be resized safely.
//!
//! Outside the volume the disk reads as zeros, because the kernel and udev probe its start and end.
//!
//! A ublk disk also has a partition table. Without one `partprobe` removes the partition, whose device number the
//! kernel then gives to the next partition of any disk.

use std::sync::Arc;

use bytes::Bytes;
use pflex_common::{attach::PADDED_DISK_BYTES, gpt::Gpt};
use pflex_proto::ids::{ByteCount, ByteOffset};
use uuid::{Uuid, uuid};

use crate::block::{BlockBackend, ByteRange, Durability, IoError, Payload, Piece, ZeroOptions};

const SECTOR: u64 = 512;
/// Covers the partition table at either end of the disk.
const TABLE_BYTES: u64 = 32 << 10;
const LINUX_DATA: Uuid = uuid!("0fc63daf-8483-4772-8e79-3d69d8477de4");

/// Shifts the requests of one connection to the volume.
pub(super) struct PaddedBackend<B> {
    inner: Arc<B>,
    /// Where the volume is on the disk.
    volume: ByteRange,
    /// The disk's GUID, if it has a partition table.
    table: Option<Uuid>,
}

impl<B> PaddedBackend<B> {
    /// With a `data_offset` of 0 the disk is the volume itself.
    pub(super) fn new(inner: Arc<B>, data_offset: u64, size: ByteCount) -> Self {
        Self { inner, volume: ByteRange::new(data_offset.min(PADDED_DISK_BYTES), size.0), table: None }
    }

    pub(super) fn with_table(self, id: Option<Uuid>) -> Self {
        Self { table: id, ..self }
    }

    /// Returns a range of the disk outside the volume.
    fn padding(&self, start: u64, end: u64) -> Piece {
        let is_at_an_end = start < TABLE_BYTES || end > PADDED_DISK_BYTES - TABLE_BYTES;
        let Some(id) = self.table.filter(|_| is_at_an_end) else { return Piece::Hole((end - start) as usize) };
        let gpt = Gpt { sector_bytes: SECTOR, sectors: PADDED_DISK_BYTES / SECTOR, id };
        let entry = gpt.entry(LINUX_DATA, Uuid::from_u128(id.as_u128() ^ 1), self.volume.offset.0..self.volume.end().0);
        let mut bytes = vec![0; (end - start) as usize];
        for (offset, part) in [(0, gpt.primary(&entry)), (gpt.backup_offset(), gpt.backup(&entry))] {
            let inside = (offset..).zip(part).filter(|(at, _)| (start..end).contains(at));
            inside.for_each(|(at, byte)| bytes[(at - start) as usize] = byte);
        }
        Piece::Data(bytes.into())
    }

    pub(super) const fn disk_size(&self) -> ByteCount {
        if self.volume.offset.0 == 0 { self.volume.length } else { ByteCount(PADDED_DISK_BYTES) }
    }

    /// Returns the part of a range of the disk that is in the volume, as a range of the volume.
    fn clip(&self, range: ByteRange) -> Option<ByteRange> {
        let start = range.offset.0.max(self.volume.offset.0);
        let end = range.end().0.min(self.volume.end().0);
        (start < end).then(|| ByteRange::new(start - self.volume.offset.0, end - start))
    }

    fn inside(&self, range: ByteRange) -> Result<ByteRange, IoError> {
        let inside = self.clip(range).filter(|clipped| clipped.length == range.length);
        inside.ok_or_else(|| IoError::Invalid("a write outside the volume's partition".to_owned()))
    }
}

impl<B: BlockBackend> BlockBackend for PaddedBackend<B> {
    fn max_bytes_in_flight(&self) -> usize {
        self.inner.max_bytes_in_flight()
    }

    fn waiting_for_space(&self) -> usize {
        self.inner.waiting_for_space()
    }

    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        let start = range.offset.0;
        let end = range.end().0;
        let Some(inside) = self.clip(range) else { return Ok(Payload::of([self.padding(start, end)])) };
        let data = self.inner.read(inside).await?;
        if inside.length == range.length {
            return Ok(data);
        }
        let before = self.padding(start, start.max(self.volume.offset.0));
        let after = self.padding(end.min(self.volume.end().0), end);
        Ok(Payload::of([before].into_iter().chain(data.into_pieces()).chain([after]).filter(|piece| !piece.is_empty())))
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        let range = self.inside(ByteRange::new(offset.0, data.len() as u64))?;
        self.inner.write(range.offset, data, durability).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.inner.flush().await
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        self.inner.trim(self.inside(range)?, durability).await
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.inner.write_zeroes(self.inside(range)?, options).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::MemoryBackend;

    #[tokio::test]
    async fn the_padding_reads_as_zeros_and_cannot_be_written() {
        let volume = Arc::new(MemoryBackend::new(ByteCount(4)));
        let disk = PaddedBackend::new(Arc::clone(&volume), 8, ByteCount(4));
        let write = |offset| disk.write(ByteOffset(offset), Bytes::from_static(b"abcd"), Durability::Policy);
        let bytes = |payload: Result<Payload, IoError>| payload.unwrap().pieces().collect::<Vec<_>>().concat();
        write(8).await.unwrap();
        assert!(write(7).await.is_err() && write(9).await.is_err());
        assert_eq!(bytes(volume.read(ByteRange::new(0, 4)).await), b"abcd");
        assert_eq!(bytes(disk.read(ByteRange::new(6, 9)).await), b"\0\0abcd\0\0\0");
        assert_eq!(bytes(disk.read(ByteRange::new(10, 3)).await), b"cd\0");
        assert_eq!(bytes(disk.read(ByteRange::new(PADDED_DISK_BYTES - 2, 2)).await), b"\0\0");
    }
}
