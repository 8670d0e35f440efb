//! Builds a snapshot: takes a RocksDB checkpoint, syncs and checksums its files, and writes the manifest. Runs
//! concurrently with apply.

use std::{io, path::Path, sync::Arc, time::Instant};

use openraft::RaftSnapshotBuilder;

use super::{FORMAT, INCOMING_PREFIX, SnapshotHandle, SnapshotStore, size_and_checksum};
use crate::{
    durable_fs, fatal::FatalHook, openraft_types::TypeConfig, pb, record_codec, state_store, store_error::StoreError,
};

type CheckpointFn = Arc<dyn Fn(&Path) -> Result<(), StoreError> + Send + Sync>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

/// Builds one Raft snapshot of the state as of the moment of its RocksDB checkpoint.
pub struct SnapshotBuilder {
    store: Arc<SnapshotStore>,
    checkpoint: CheckpointFn,
    fatal: FatalHook,
}

impl SnapshotBuilder {
    pub(crate) fn new(store: Arc<SnapshotStore>, checkpoint: CheckpointFn, fatal: FatalHook) -> Self {
        Self { store, checkpoint, fatal }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let store = self.store.clone();
        let copy = self.checkpoint.clone();
        let built = tokio::task::spawn_blocking(move || build(&store, &*copy)).await;
        let built = built.map_err(io::Error::other).and_then(|built| built.map_err(io::Error::from));
        // openraft stops after a failed snapshot anyway. Report the cause, such as a full disk, clearly.
        let handle = built.inspect_err(|error| self.fatal.fail("cannot build a Raft snapshot", error))?;
        Ok(Snapshot { meta: handle.meta(), snapshot: handle })
    }
}

pub(crate) fn build(
    store: &SnapshotStore,
    copy: &(dyn Fn(&Path) -> Result<(), StoreError> + Send + Sync),
) -> Result<SnapshotHandle, StoreError> {
    let started = Instant::now();
    let path = store.unique_path(INCOMING_PREFIX);
    copy(&path)?;
    // Read the applied position from the checkpoint itself, because apply has continued meanwhile.
    let position = state_store::read_checkpoint(&path, store.cluster)?;
    durable_fs::sync_files(&path).map_err(StoreError::io("sync", &path))?;
    let manifest = pb::SnapshotManifest {
        format: FORMAT,
        cluster: store.cluster.as_bytes().to_vec(),
        last_log: position.last_applied.as_ref().map(record_codec::log_id_to_pb),
        membership: Some(record_codec::stored_membership_to_pb(&position.membership)),
        files: list_files(&path)?,
    };
    let bytes: u64 = manifest.files.iter().map(|file| file.size).sum();
    let handle = SnapshotHandle::seal(path, manifest)?;
    store.adopt(&handle)?;
    tracing::info!(last_log = ?handle.last_log(), bytes, took = ?started.elapsed(), "built a Raft snapshot");
    // A newer Raft snapshot may have been installed while this one was built.
    Ok(store.current().unwrap_or(handle))
}

/// Lists the checkpoint's files with sizes and checksums, except the info logs and lock file left by opening it.
fn list_files(path: &Path) -> Result<Vec<pb::SnapshotFile>, StoreError> {
    let mut files = Vec::new();
    for name in durable_fs::names(path, "").map_err(StoreError::io("list", path))? {
        if name.starts_with("LOG") || name == "LOCK" {
            continue;
        }
        let (size, crc32c) = size_and_checksum(&path.join(&name)).map_err(StoreError::io("read", path.join(&name)))?;
        files.push(pb::SnapshotFile { name, size, crc32c });
    }
    Ok(files)
}
