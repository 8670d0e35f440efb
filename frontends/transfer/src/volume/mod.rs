//! The internal volumes that a worker reads and writes. Encrypted volumes are moved as ciphertext.

mod device;
mod extents;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::ids::VolumeId;
use pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE;
use pflex_sdc::block::{ByteRange, IoError, Payload, Piece};
use pflex_sdc::daemon::InternalVolumes;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use device::{Device, Devices, Io};
pub use extents::Extents;

use crate::pacing::{Pacer, joined};

/// How long this client's cluster map may lag behind an assignment.
const MAP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum chunks in flight of one read or write.
const MAX_CONCURRENT_CHUNKS: usize = 16;
const CHUNK: u64 = CHUNK_SIZE as u64;

/// Opens the internal volumes that are mapped to this worker.
#[derive(Clone)]
pub struct Volumes(pub(crate) Arc<dyn Devices>);

/// An open internal volume. Its IO has a deadline, so callers retry after errors.
#[derive(Clone)]
pub struct Volume {
    device: Arc<dyn Device>,
    pacer: Pacer,
}

impl Volumes {
    pub(crate) fn of_client(volumes: Arc<InternalVolumes>) -> Self {
        Self(volumes)
    }

    /// Opens a volume as soon as the cluster map shows it.
    ///
    /// # Errors
    /// [`IoError::Unmapped`] if the volume does not appear in time.
    pub async fn open(&self, id: VolumeId) -> Result<Volume, IoError> {
        let device = tokio::time::timeout(MAP_TIMEOUT, self.0.open(id)).await;
        device.map(Volume::new).map_err(|_elapsed| IoError::Unmapped(format!("internal volume {id}")))
    }
}

impl Volume {
    pub(crate) fn new(device: Arc<dyn Device>) -> Self {
        Self { device, pacer: Pacer::new(0) }
    }

    /// Makes reads and writes follow the pacer's urgency and bandwidth limit.
    #[must_use]
    pub fn paced(self, pacer: &Pacer) -> Self {
        Self { pacer: pacer.clone(), ..self }
    }

    /// Returns the size that the volume had when it was opened.
    pub fn size(&self) -> u64 {
        self.device.size()
    }

    /// Reads exactly `range`. Holes, and bytes past the end of the volume, are zeros.
    ///
    /// # Errors
    /// If the cluster does not serve the read in time.
    pub async fn read(&self, range: ByteRange) -> Result<Bytes, IoError> {
        let within = ByteRange::new(range.offset.0, range.length.0.min(self.size().saturating_sub(range.offset.0)));
        let payloads = self.for_chunks(within, |device, part| device.read(part)).await?;
        let mut pieces: Vec<Piece> = payloads.into_iter().flat_map(Payload::into_pieces).collect();
        let length = range.length.0 as usize;
        if let [Piece::Data(data)] = &mut pieces[..]
            && data.len() == length
        {
            return Ok(std::mem::take(data));
        }
        let mut data = Vec::with_capacity(length);
        for piece in pieces {
            match piece {
                Piece::Data(bytes) => data.extend_from_slice(&bytes),
                Piece::Hole(length) => data.resize(data.len() + length, 0),
            }
        }
        data.resize(length, 0);
        Ok(data.into())
    }

    /// Writes `data`, which is durable after the next [`flush`](Self::flush).
    ///
    /// # Errors
    /// If the range is outside the volume, the pool is full, or the cluster does not serve the write in time.
    pub async fn write(&self, offset: u64, data: Bytes) -> Result<(), IoError> {
        let range = self.checked(offset, data.len() as u64)?;
        let written = self.for_chunks(range, move |device, part| {
            device.write(part.offset.0, data.slice((part.offset.0 - offset) as usize..(part.end().0 - offset) as usize))
        });
        written.await.map(drop)
    }

    /// Makes `range` read as zeros, by punching holes. It costs no bandwidth.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub async fn zero(&self, range: ByteRange) -> Result<(), IoError> {
        let range = self.checked(range.offset.0, range.length.0)?;
        if range.length.0 == 0 { Ok(()) } else { self.device.zero(range).await }
    }

    /// Makes all finished writes durable.
    ///
    /// # Errors
    /// After [`IoError::UnflushedWritesLost`], open the volume again and repeat all writes since the last flush.
    pub async fn flush(&self) -> Result<(), IoError> {
        self.device.flush().await
    }

    /// Iterates over the ranges at and after `from` that may hold data.
    pub fn allocated(&self, from: u64) -> Extents {
        Extents::new(Arc::clone(&self.device), None, from)
    }

    /// Iterates over the ranges at and after `from` that may differ from `since`, a frozen volume of the same tree.
    pub fn changed(&self, since: VolumeId, from: u64) -> Extents {
        Extents::new(Arc::clone(&self.device), Some(since), from)
    }

    fn checked(&self, offset: u64, length: u64) -> Result<ByteRange, IoError> {
        if offset.checked_add(length).is_none_or(|end| end > self.size()) {
            return Err(IoError::Invalid(format!("{length} bytes at offset {offset} are past the end of the volume")));
        }
        Ok(ByteRange::new(offset, length))
    }

    /// Covers `range` with paced requests, in one task per chunk, and returns their results in order.
    async fn for_chunks<T: Send + 'static>(
        &self,
        range: ByteRange,
        request: impl Fn(&dyn Device, ByteRange) -> Io<'_, T> + Clone + Send + Sync + 'static,
    ) -> Result<Vec<T>, IoError> {
        let start = range.offset.0;
        let end = range.end().0;
        let volume = self.clone();
        let chunks = if start < end { start / CHUNK..end.div_ceil(CHUNK) } else { 0..0 };
        let tasks = chunks.map(move |chunk| {
            let from = start.max(chunk * CHUNK);
            let part = ByteRange::new(from, end.min((chunk + 1) * CHUNK) - from);
            let Self { device, pacer } = volume.clone();
            let request = request.clone();
            let task = tokio::spawn(async move {
                let _permit = pacer.admit(part.length.0).await;
                device.set_background(!pacer.is_urgent());
                request(&*device, part).await
            });
            let task = AbortOnDropHandle::new(task);
            async move { joined(task.await).await }
        });
        stream::iter(tasks).buffered(MAX_CONCURRENT_CHUNKS).try_collect().await
    }
}

/// Whether all bytes are zero.
pub fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    data.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MemoryVolumes;

    async fn list(mut extents: Extents) -> Vec<(u64, u64)> {
        let mut ranges = Vec::new();
        while let Some(range) = extents.next().await.unwrap() {
            ranges.push((range.offset.0, range.length.0));
        }
        ranges
    }

    #[tokio::test(start_paused = true)]
    async fn requests_across_chunks_keep_their_order() {
        let volume = MemoryVolumes::default().create(VolumeId(1), 3 * CHUNK);
        let data: Bytes = (0..2 * CHUNK).map(|at| (at / 4093) as u8).collect();
        volume.write(8192, data.clone()).await.unwrap();
        let read = volume.read(ByteRange::new(4096, 4 * CHUNK)).await.unwrap();
        assert!(read.len() == 4 * CHUNK as usize && read[4096..][..data.len()] == data);
        assert!(is_zero(&read[..4096]) && is_zero(&read[4096 + data.len()..]) && !is_zero(&read));
        assert!(matches!(volume.write(2 * CHUNK, data).await, Err(IoError::Invalid(_))));
        assert!(matches!(volume.write(u64::MAX, vec![1].into()).await, Err(IoError::Invalid(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn extents_span_pages_and_changes_include_trimmed_ranges() {
        let memory = MemoryVolumes::default();
        let volume = memory.create(VolumeId(1), CHUNK);
        let blocks: Vec<_> = (0..20).map(|nth| (nth * 8192, 4096)).collect();
        for (offset, _) in &blocks {
            volume.write(*offset, vec![1; 4096].into()).await.unwrap();
        }
        assert_eq!(list(volume.allocated(8192)).await, blocks[1..]);
        memory.clone_volume(VolumeId(1), VolumeId(2), CHUNK);
        volume.zero(ByteRange::new(8192, 4096)).await.unwrap();
        assert_eq!(list(volume.changed(VolumeId(2), 0)).await, [(8192, 4096)]);
        assert_eq!(memory.content(VolumeId(2))[8192], 1);
        memory.remove(VolumeId(1));
        assert!(matches!(volume.flush().await, Err(IoError::Unmapped(_))));
        assert!(matches!(memory.volumes().open(VolumeId(1)).await, Err(IoError::Unmapped(_))));
    }
}
