//! The block devices behind [`Volume`](super::Volume): the SDC's internal volumes, or memory in tests.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use pflex_proto::ids::{ByteOffset, VolumeId};
use pflex_sdc::block::{BlockBackend as _, ByteRange, Durability, Extent, IoError, Payload, ZeroOptions};
use pflex_sdc::daemon::{InternalVolume, InternalVolumes};

/// How long the engine retries a request. Shorter than for applications, so that a transfer reports its problem soon.
const IO_DEADLINE: Duration = Duration::from_secs(30);
/// Maximum extents per page: enough for a fragmented range of at least 64 MiB.
const MAX_EXTENTS: usize = 16_384;

pub(crate) type Io<'a, T> = BoxFuture<'a, Result<T, IoError>>;

/// Opens devices by volume id.
pub(crate) trait Devices: Send + Sync {
    /// Waits until the volume is mapped to this worker.
    fn open(&self, id: VolumeId) -> BoxFuture<'_, Arc<dyn Device>>;
}

/// An object-safe subset of [`pflex_sdc::block::BlockBackend`]. Ranges are not empty, and lie within the device.
pub(crate) trait Device: Send + Sync {
    fn size(&self) -> u64;
    /// Sets whether later requests yield to applications.
    fn set_background(&self, is_background: bool);
    fn read(&self, range: ByteRange) -> Io<'_, Payload>;
    fn write(&self, offset: u64, data: Bytes) -> Io<'_, ()>;
    fn zero(&self, range: ByteRange) -> Io<'_, ()>;
    fn flush(&self) -> Io<'_, ()>;
    /// Describes a non-empty prefix of `range`. `Data` extents are allocated, or with `since`, differ from that volume.
    fn extents(&self, range: ByteRange, since: Option<VolumeId>) -> Io<'_, Vec<Extent>>;
}

impl Devices for InternalVolumes {
    fn open(&self, id: VolumeId) -> BoxFuture<'_, Arc<dyn Device>> {
        Box::pin(async move {
            let mut volume = Self::open(self, id).await;
            volume.backend.set_deadline(IO_DEADLINE);
            Arc::new(volume) as Arc<dyn Device>
        })
    }
}

impl Device for InternalVolume {
    fn size(&self) -> u64 {
        self.size.0
    }

    fn set_background(&self, is_background: bool) {
        self.backend.volume().set_background(is_background);
    }

    fn read(&self, range: ByteRange) -> Io<'_, Payload> {
        self.backend.read(range).boxed()
    }

    fn write(&self, offset: u64, data: Bytes) -> Io<'_, ()> {
        self.backend.write(ByteOffset(offset), data, Durability::Policy).boxed()
    }

    fn zero(&self, range: ByteRange) -> Io<'_, ()> {
        let options = ZeroOptions { durability: Durability::Policy, keep_provisioned: false, only_if_fast: false };
        self.backend.write_zeroes(range, options).boxed()
    }

    fn flush(&self) -> Io<'_, ()> {
        Box::pin(async {
            let flushed = self.backend.flush().await;
            if self.unmapped.is_cancelled() {
                Err(IoError::Unmapped(format!("volume {}", self.backend.volume().spec().name)))
            } else if self.session.is_cancelled() {
                Err(IoError::UnflushedWritesLost("the replicas of a placement group restarted".to_owned()))
            } else {
                flushed
            }
        })
    }

    fn extents(&self, range: ByteRange, since: Option<VolumeId>) -> Io<'_, Vec<Extent>> {
        match since {
            Some(since) => self.backend.volume().changes(since, range, MAX_EXTENTS, IO_DEADLINE).boxed(),
            None => self.backend.extents(range, MAX_EXTENTS).boxed(),
        }
    }
}
