//! Runs one IO command on its volume.

use std::time::Duration;

use bytes::Bytes;
use pflex_proto::ids::VolumeId;
use tracing::warn;

use crate::{
    block::{BlockBackend, ByteRange, Durability, IoError, Payload, ZeroOptions},
    daemon::HostClient,
    nvme::{
        path::Path,
        protocol::{
            command::Status,
            io_command::{self, Operation},
        },
    },
};

/// A flush on one path cannot know the writes of another, so no write stays in a cache (safety rule S28).
const DURABILITY: Durability = Durability::Stable;
/// A host without another path sends a failed command again at once.
const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    path: &Path<HostClient>,
    volume: VolumeId,
    operation: Operation,
    data: Bytes,
) -> Result<Payload, Status> {
    let ranges = match operation {
        Operation::Deallocate { list_bytes, size, .. } => io_command::deallocated_ranges(&data[..list_bytes], size)?,
        _ => Vec::new(),
    };
    let client = path.client().await?;
    let backend = match client.backend(volume).await {
        Ok(backend) => backend,
        Err(error) => return Err(Box::pin(send_to_another_path(&client, volume, error)).await),
    };
    let outcome = async {
        match operation {
            Operation::Read(range) => return backend.read(range).await,
            Operation::Write(range) => backend.write(range.offset, data, DURABILITY).await?,
            // Boxed, so that these large futures do not enlarge that of every read and write.
            Operation::WriteZeroes { range, deallocate } => Box::pin(zero(&*backend, range, deallocate)).await?,
            Operation::Deallocate { .. } => Box::pin(deallocate(&*backend, ranges)).await?,
            Operation::Nothing => {}
        }
        Ok(Payload::default())
    };
    outcome.await.map_err(|error| status_of(&client, volume, &error))
}

/// A gateway that lacks a volume's key, or has an outdated map, must not fail IO that another one can do.
async fn send_to_another_path(client: &HostClient, volume: VolumeId, error: IoError) -> Status {
    if !client.is_lost() {
        warn!(%volume, %error, "cannot open a volume for an NVMe host");
        tokio::time::sleep(OPEN_RETRY_DELAY).await;
    }
    Status::PATH_IN_TRANSITION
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
