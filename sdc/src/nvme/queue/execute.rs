//! Runs one IO command on its volume.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pflex_proto::ids::VolumeId;
use tracing::warn;

use crate::{
    block::{BlockBackend, ByteRange, Durability, IoError, Payload, ZeroOptions},
    daemon::HostClient,
    engine::qos_and_stats_backend::MeteredBackend,
    nvme::{
        buffers::{Buffers, Reservation},
        path::Path,
        protocol::{
            MAX_IN_CAPSULE,
            command::Status,
            io_command::{self, Operation},
        },
    },
};

/// A flush on one path cannot know the writes of another, so no write stays in a cache (safety rule S28).
const DURABILITY: Durability = Durability::Stable;
/// A host without another path sends a failed command again at once.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A volume under the controller's claim. Commands that arrive together share it, which saves several locks for each.
pub(super) struct OpenVolume {
    pub(super) id: VolumeId,
    client: Arc<HostClient>,
    backend: Arc<MeteredBackend>,
}

impl OpenVolume {
    /// Returns the volume if the path is active, and has opened it.
    pub(super) fn find(path: &Path<HostClient>, id: VolumeId) -> Option<Arc<Self>> {
        let client = path.active_client()?;
        Some(Arc::new(Self { id, backend: client.backend(id)?, client }))
    }

    /// Waits until the path is active, and opens the volume.
    pub(super) async fn open(path: &Path<HostClient>, id: VolumeId) -> Result<Arc<Self>, Status> {
        let client = path.client().await?;
        let opened = match client.backend(id) {
            Some(backend) => Ok(backend),
            None => client.open(id).await,
        };
        match opened {
            Ok(backend) => return Ok(Arc::new(Self { id, client, backend })),
            Err(_) if client.is_lost() => {}
            Err(error) => {
                warn!(volume = %id, %error, "cannot open a volume for an NVMe host");
                tokio::time::sleep(OPEN_RETRY_DELAY).await;
            }
        }
        // Another gateway may have the volume's key, or a newer map.
        Err(Status::PATH_IN_TRANSITION)
    }

    /// Whether the operation must pass [`Self::admit`] before it runs.
    pub(super) fn needs_admission(&self, operation: Operation) -> bool {
        operation.block_bytes() > MAX_IN_CAPSULE || self.backend.is_limited()
    }

    /// Waits for the mapping's limits, and only then for memory, so that throttled commands hold none. Cancel-safe.
    pub(super) async fn admit(&self, operation: Operation, buffers: &Buffers) -> Result<Option<Reservation>, Status> {
        let bytes = operation.block_bytes();
        let writes = matches!(operation, Operation::Write(_));
        self.backend.admit(bytes as u64).await.map_err(|error| status_of(&self.client, self.id, &error))?;
        // Unmapping lifts the limits. The released writes must not transfer their data only to fail.
        if self.client.backend(self.id).is_none() {
            return Err(Status::INTERNAL_PATH_ERROR);
        }
        Ok(if bytes > MAX_IN_CAPSULE { Some(buffers.reserve(self.id, writes, bytes as u32).await) } else { None })
    }

    pub(super) async fn run(&self, operation: Operation, data: Bytes) -> Result<Payload, Status> {
        let backend = &*self.backend;
        let nothing = |()| Payload::default();
        let outcome = match operation {
            Operation::Read(range) => backend.read(range).await,
            Operation::Write(range) => backend.write(range.offset, data, DURABILITY).await.map(nothing),
            // Boxed, so that these large futures do not enlarge that of every read and write.
            Operation::WriteZeroes { range, deallocate } => {
                Box::pin(zero(backend, range, deallocate)).await.map(nothing)
            }
            Operation::Deallocate { list_bytes, size, .. } => {
                let ranges = io_command::deallocated_ranges(&data[..list_bytes], size)?;
                Box::pin(deallocate(backend, ranges)).await.map(nothing)
            }
            Operation::Nothing => Ok(Payload::default()),
        };
        outcome.map_err(|error| status_of(&self.client, self.id, &error))
    }
}

async fn zero(backend: &impl BlockBackend, range: ByteRange, deallocate: bool) -> Result<(), IoError> {
    let options = ZeroOptions { durability: DURABILITY, keep_provisioned: !deallocate, only_if_fast: false };
    backend.write_zeroes(range, options).await
}

/// A trim leaves partial blocks as they are, but deallocated blocks must read as zeros.
async fn deallocate(backend: &impl BlockBackend, ranges: Vec<ByteRange>) -> Result<(), IoError> {
    for range in ranges {
        if (range.offset.0 | range.length.0).is_multiple_of(4096) {
            backend.trim(range, DURABILITY).await?;
        } else {
            zero(backend, range, true).await?;
        }
    }
    Ok(())
}

fn status_of(client: &HostClient, volume: VolumeId, error: &IoError) -> Status {
    if client.is_lost() {
        return Status::PATH_IN_TRANSITION;
    }
    warn!(%volume, %error, "an NVMe command failed");
    match error {
        IoError::ReadOnly => Status::WRITE_PROTECTED,
        IoError::NoSpace => Status::CAPACITY_EXCEEDED,
        IoError::Unmapped(_) => Status::INVALID_NAMESPACE,
        IoError::Invalid(_) | IoError::NotSupported(_) => Status::INVALID_FIELD,
        IoError::ShuttingDown => Status::PATH_IN_TRANSITION,
        IoError::NotAllowed(_) | IoError::UnflushedWritesLost(_) | IoError::Failed(_) => Status::INTERNAL_ERROR,
    }
}
