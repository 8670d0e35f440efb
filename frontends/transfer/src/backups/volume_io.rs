//! An internal volume as the source of a backup, or as the sink of a restore.

use bytes::Bytes;
use futures::future::BoxFuture;
use pflex_backup::{Error, Extent, ExtentBatch, Result, Sink, Source};
use pflex_common::display::size::format_size;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::BackupVolume;
use pflex_sdc::block::{ByteRange, IoError};
use tracing::warn;

use crate::{
    pacing::Pacer,
    volume::{Extents, Volume, Volumes, is_zero},
};

/// The steps in which a restore flushes, and so can resume (`BackupReader::restore`).
const RESUME_STEP: u64 = 1 << 30;
/// How much of an extent is read to confirm that a restore has written it.
const CONFIRM_BYTES: u64 = 1 << 20;

pub(super) struct VolumeIo {
    volume: Volume,
    /// The volume's name in the backup.
    name: String,
    base: Option<VolumeId>,
}

/// A sink that only applies the bandwidth limit, for verification.
pub(super) struct BandwidthSink(pub(super) Pacer);

impl VolumeIo {
    pub(super) async fn open(volumes: &Volumes, id: VolumeId, listed: &BackupVolume, pacer: &Pacer) -> Result<Self> {
        let name = listed.name.clone();
        let volume = volumes.open(id).await.map_err(|error| job_error("open", &name, &error))?;
        if volume.size() != listed.size_bytes {
            let actual = format_size(volume.size());
            let expected = format_size(listed.size_bytes);
            return Err(Error::permanent(format!(
                "volume {name} has {actual} in the cluster, but {expected} in the backup"
            )));
        }
        Ok(Self { volume: volume.paced(pacer), name, base: None })
    }

    /// Sets the snapshot that changes refer to. Returns `false` if the servers cannot compare the volume with it.
    pub(super) async fn set_base(&mut self, base: VolumeId) -> Result<bool> {
        match self.volume.changed(base, self.volume.size().saturating_sub(1)).next().await {
            Ok(_) => self.base = Some(base),
            Err(error @ (IoError::Invalid(_) | IoError::NotSupported(_))) => {
                warn!(volume = self.name, %error, "cannot find the changes since the last backup; making a full one");
            }
            Err(error) => return Err(job_error("compare", &self.name, &error)),
        }
        Ok(self.base.is_some())
    }

    /// Returns an offset in the last step that an earlier attempt to restore this volume has written to; 0 if none.
    pub(super) async fn restored_offset(&self) -> Result<u64> {
        let mut written = 0;
        let mut unwritten_step = self.volume.size().div_ceil(RESUME_STEP);
        while written / RESUME_STEP + 1 < unwritten_step {
            let step = (written / RESUME_STEP).midpoint(unwritten_step);
            match self.first_data(step * RESUME_STEP).await.map_err(|error| job_error("read", &self.name, &error))? {
                Some(offset) => written = offset,
                None => unwritten_step = step,
            }
        }
        Ok(written)
    }

    /// Returns the start of the first extent after `from`, if it really has data: a range whose servers do not answer
    /// is also reported as allocated, and resuming there would leave a gap.
    async fn first_data(&self, from: u64) -> std::result::Result<Option<u64>, IoError> {
        let Some(ByteRange { offset, length }) = self.volume.allocated(from).next().await? else { return Ok(None) };
        let data = self.volume.read(ByteRange::new(offset.0, length.0.min(CONFIRM_BYTES))).await?;
        Ok((!is_zero(&data)).then_some(offset.0))
    }

    async fn batch(&self, extents: Extents) -> Result<ExtentBatch> {
        let (ranges, end) = extents.into_page().await.map_err(|error| job_error("scan", &self.name, &error))?;
        let extent = |range: ByteRange| Extent { offset: range.offset.0, length: range.length.0, zero: false };
        Ok(ExtentBatch { extents: ranges.into_iter().map(extent).collect(), end })
    }
}

impl Source for VolumeIo {
    fn allocated(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>> {
        Box::pin(self.batch(self.volume.allocated(from)))
    }

    fn changed(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>> {
        Box::pin(async move {
            let base =
                self.base.ok_or_else(|| Error::permanent(format!("volume {} has no base snapshot", self.name)))?;
            self.batch(self.volume.changed(base, from)).await
        })
    }

    fn read(&self, offset: u64, length: u32) -> BoxFuture<'_, Result<Bytes>> {
        let read = self.volume.read(ByteRange::new(offset, length.into()));
        Box::pin(async { read.await.map_err(|error| job_error("read", &self.name, &error)) })
    }
}

impl Sink for VolumeIo {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        let written = self.volume.write(offset, data);
        Box::pin(async { written.await.map_err(|error| job_error("write", &self.name, &error)) })
    }

    fn flush(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.volume.flush().await.map_err(|error| job_error("flush", &self.name, &error)) })
    }
}

impl Sink for BandwidthSink {
    fn write(&self, _offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.0.spend_bandwidth(data.len() as u64).await;
            Ok(())
        })
    }

    fn flush(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

fn job_error(verb: &str, volume: &str, error: &IoError) -> Error {
    let message = format!("cannot {verb} volume {volume}: {error}");
    match error {
        IoError::ReadOnly | IoError::NotSupported(_) | IoError::Invalid(_) => Error::permanent(message),
        IoError::NoSpace => Error::transient(format!("{message}; add a device or free space")),
        // A worker that has lost its mappings for good also loses the job, which ends the retries.
        IoError::NotAllowed(_)
        | IoError::Unmapped(_)
        | IoError::ShuttingDown
        | IoError::UnflushedWritesLost(_)
        | IoError::Failed(_) => Error::transient(message),
    }
}
