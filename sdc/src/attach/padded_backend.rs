//! A volume as the only partition of a much larger disk, for drivers whose disks cannot be resized safely.
//!
//! Outside the volume the disk reads as zeros, because the kernel and udev probe its start and end.

use std::sync::Arc;

use bytes::Bytes;
use pflex_common::attach::PADDED_DISK_BYTES;
use pflex_proto::ids::{ByteCount, ByteOffset};

use crate::block::{BlockBackend, ByteRange, Durability, IoError, Payload, Piece, ZeroOptions};

/// Shifts the requests of one connection to the volume.
pub(super) struct PaddedBackend<B> {
    inner: Arc<B>,
    /// Where the volume is on the disk.
    volume: ByteRange,
}

impl<B> PaddedBackend<B> {
    /// With a `data_offset` of 0 the disk is the volume itself.
    pub(super) fn new(inner: Arc<B>, data_offset: u64, size: ByteCount) -> Self {
        Self { inner, volume: ByteRange::new(data_offset.min(PADDED_DISK_BYTES), size.0) }
    }

    pub(super) const fn disk_size(&self) -> ByteCount {
        if self.volume.offset.0 == 0 { self.volume.length } else { ByteCount(PADDED_DISK_BYTES) }
    }

    /// Returns the part of a range of the disk that is in the volume, as a range of the volume.
    fn clip(&self, range: ByteRange) -> Option<ByteRange> {
        let (start, end) = (range.offset.0.max(self.volume.offset.0), range.end().0.min(self.volume.end().0));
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
        let Some(inside) = self.clip(range) else { return Ok(Payload::of([Piece::Hole(range.length.0 as usize)])) };
        let data = self.inner.read(inside).await?;
        if inside.length == range.length {
            return Ok(data);
        }
        let before = self.volume.offset.0.saturating_sub(range.offset.0);
        let [before, after] = [before, range.length.0 - before - inside.length.0].map(|gap| Piece::Hole(gap as usize));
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
