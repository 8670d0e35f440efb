//! Streams a metadata backup to a client. A blocking thread reads the rows, throttled by the stream's flow control.

use std::io::{self, Write};

use pflex_common::clock::wall_ms;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{BackupPart, SnapshotReply},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::api::{Mdm, cluster::service::ClusterService, error};

/// The maximum number of messages of a streamed metadata backup that are queued for one client.
const MAX_QUEUED_PARTS: usize = 4;
/// The size of one message of a streamed metadata backup.
const PART_BYTES: usize = 256 << 10;

pub(crate) type BackupParts = ReceiverStream<Result<BackupPart, Status>>;

impl Mdm {
    /// Streams a point-in-time backup that includes everything acknowledged before the call. With `stale`, it has only
    /// what this MDM has applied.
    pub(in crate::api) async fn back_up(&self, stale: bool) -> Result<BackupParts, Status> {
        if !stale {
            self.group().read_barrier().await.map_err(error::from_read)?;
        }
        if self.read_local(|state| state.cluster().is_none()) {
            return Err(error::not_bootstrapped());
        }
        let (sender, parts) = mpsc::channel(MAX_QUEUED_PARTS);
        let group = self.group().clone();
        tokio::task::spawn_blocking(move || {
            let to = PartWriter { sender: sender.clone(), part: Vec::with_capacity(PART_BYTES) };
            match group.back_up(to, wall_ms()) {
                Ok(rows) => tracing::info!(rows, "metadata backup completed"),
                // Report the failed backup to the client; that send fails only if the client has disconnected.
                Err(error) => {
                    tracing::warn!("metadata backup failed: {error}");
                    drop(sender.blocking_send(Err(grpc_error_status::status(
                        Reason::Internal,
                        format!("metadata backup failed: {error}"),
                    ))));
                }
            }
        });
        Ok(ReceiverStream::new(parts))
    }
}

impl ClusterService {
    /// Builds a Raft snapshot of this MDM's state.
    pub(in crate::api) async fn build_snapshot(&self) -> Result<SnapshotReply, Status> {
        self.mdm.require_leader()?;
        if let Some(why) = self.mdm.group().disk_space().await.and_then(|space| space.snapshot_refusal()) {
            let what = format!("MDM {} cannot build a Raft snapshot: {why}", self.mdm.group().identity().node);
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        let (last_index, bytes) = self.mdm.group().snapshot_now().await.ok_or_else(|| {
            grpc_error_status::status(
                Reason::UnknownOutcome,
                "the Raft snapshot did not finish in time; it may still complete, so check the MDM's log",
            )
        })?;
        Ok(SnapshotReply { last_index, bytes })
    }
}

/// A writer that streams a metadata backup to the client in messages of about `PART_BYTES`.
struct PartWriter {
    sender: mpsc::Sender<Result<BackupPart, Status>>,
    part: Vec<u8>,
}

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.part.extend_from_slice(bytes);
        if self.part.len() >= PART_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.part.is_empty() {
            return Ok(());
        }
        let data = std::mem::replace(&mut self.part, Vec::with_capacity(PART_BYTES));
        let disconnected = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected");
        self.sender.blocking_send(Ok(BackupPart { data })).map_err(disconnected)
    }
}
