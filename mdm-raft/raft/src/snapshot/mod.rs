//! Raft snapshots: directories of RocksDB files with a manifest. A snapshot is durable before it is reported.
//!
//! ```text
//! snapshots/snap-00000000000000010000-<random>/   a copy of state.db and `SNAPSHOT`, the sealed manifest
//! snapshots/incoming-<random>/                    being received, or received and not yet installed
//! ```
//!
//! A directory without `SNAPSHOT` is incomplete: that file is written last, after the others are synced. Only the
//! newest snapshot is kept; an older one is deleted when its last user, such as a transfer, has finished.

mod build;
mod receive;

use std::{
    collections::HashSet,
    fmt,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

pub use build::SnapshotBuilder;
pub(super) use build::build as build_now;
use pflex_proto::ids::ClusterId;
pub(super) use receive::Incoming;

use super::{
    durable_fs,
    openraft_types::{LogId, SnapshotMeta},
    record_codec,
    store_error::StoreError,
};
use crate::pb;

const DIRECTORY: &str = "snapshots";
const MANIFEST: &str = "SNAPSHOT";
const COMPLETE_PREFIX: &str = "snap-";
const INCOMING_PREFIX: &str = "incoming-";
const FORMAT: u32 = 1;
const READ_BYTES: usize = 1 << 20;

/// The Raft snapshots in one MDM's data directory.
pub struct SnapshotStore {
    root: PathBuf,
    cluster: ClusterId,
    current: Mutex<Option<SnapshotHandle>>,
}

/// A complete Raft snapshot on disk. Clones share it; the directory stays as long as one is held.
#[derive(Clone)]
pub struct SnapshotHandle(Arc<Directory>);

struct Directory {
    // The Raft snapshot's directory. Changes once, when `persist` renames it.
    path: Mutex<PathBuf>,
    manifest: pb::SnapshotManifest,
    meta: SnapshotMeta,
    is_persistent: AtomicBool,
}

impl SnapshotStore {
    pub(super) fn create(dir: &Path) -> Result<(), StoreError> {
        let root = dir.join(DIRECTORY);
        durable_fs::remove_dir(&root).map_err(StoreError::io("clear", &root))?;
        durable_fs::make_dir(&root).map_err(StoreError::io("create", root))
    }

    /// Finds the newest complete Raft snapshot and deletes all other directories.
    pub(super) fn open(dir: &Path, cluster: ClusterId) -> Result<Self, StoreError> {
        let root = dir.join(DIRECTORY);
        durable_fs::make_dir(&root).map_err(StoreError::io("create", root.clone()))?;
        let mut current: Option<SnapshotHandle> = None;
        for name in durable_fs::names(&root, "").map_err(StoreError::io("list", root.clone()))? {
            let path = root.join(&name);
            let found = if name.starts_with(COMPLETE_PREFIX) { SnapshotHandle::open(&path, cluster)? } else { None };
            match found {
                // The older of two Raft snapshots is deleted when its handle is dropped here.
                Some(found) if current.as_ref().is_none_or(|current| current.last_log() < found.last_log()) => {
                    if let Some(older) = current.replace(found) {
                        older.mark_for_deletion();
                    }
                }
                Some(older) => older.mark_for_deletion(),
                None => durable_fs::remove_dir(&path).map_err(StoreError::io("remove", path))?,
            }
        }
        Ok(Self { root, cluster, current: Mutex::new(current) })
    }

    /// The newest complete Raft snapshot.
    pub fn current(&self) -> Option<SnapshotHandle> {
        self.lock().clone()
    }

    /// Durably makes `handle` the current Raft snapshot, unless the current one is newer.
    pub(super) fn adopt(&self, handle: &SnapshotHandle) -> Result<(), StoreError> {
        let mut current = self.lock();
        match &*current {
            Some(current) if Arc::ptr_eq(&current.0, &handle.0) => return Ok(()),
            Some(current) if current.last_log() > handle.last_log() => return Ok(()),
            Some(_) | None => {}
        }
        handle.persist(&self.root)?;
        if let Some(older) = current.replace(handle.clone()) {
            older.mark_for_deletion();
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Option<SnapshotHandle>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a unique path for a new Raft snapshot directory whose name starts with `prefix`.
    fn unique_path(&self, prefix: &str) -> PathBuf {
        self.root.join(format!("{prefix}{}", uuid::Uuid::new_v4().simple()))
    }
}

impl SnapshotHandle {
    /// Completes a Raft snapshot by writing the manifest into a directory whose files are already synced.
    fn seal(path: PathBuf, manifest: pb::SnapshotManifest) -> Result<Self, StoreError> {
        let record = record_codec::seal(MANIFEST.as_bytes(), &manifest);
        durable_fs::write_file(&path.join(MANIFEST), &record).map_err(StoreError::io("write", path.join(MANIFEST)))?;
        Self::new(path, manifest, false)
    }

    /// Opens a Raft snapshot directory. Returns `None` if it has no manifest and so is incomplete.
    fn open(path: &Path, cluster: ClusterId) -> Result<Option<Self>, StoreError> {
        let file = path.join(MANIFEST);
        let record = match fs::read(&file) {
            Ok(record) => record,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(StoreError::io("read", file)(error)),
        };
        let manifest: pb::SnapshotManifest = record_codec::unseal(MANIFEST.as_bytes(), &record)
            .map_err(|error| StoreError::Damaged { path: file.clone(), what: error.to_string() })?;
        if manifest.format > FORMAT {
            return Err(StoreError::NewerFormat { path: file, found: manifest.format, known: FORMAT });
        }
        if let Ok(found) = ClusterId::from_slice(&manifest.cluster)
            && found != cluster
        {
            return Err(StoreError::OtherCluster { dir: path.into(), expected: cluster, found });
        }
        Self::new(path.into(), manifest, true).map(Some)
    }

    fn new(path: PathBuf, manifest: pb::SnapshotManifest, persistent: bool) -> Result<Self, StoreError> {
        let membership = record_codec::stored_membership_from_pb(manifest.membership.clone().unwrap_or_default())
            .map_err(|error| StoreError::Damaged { path: path.join(MANIFEST), what: error.to_string() })?;
        let last_log_id = manifest.last_log.map(record_codec::log_id_from_pb);
        let meta = SnapshotMeta { last_log_id, last_membership: membership };
        Ok(Self(Arc::new(Directory {
            path: Mutex::new(path),
            manifest,
            meta,
            is_persistent: AtomicBool::new(persistent),
        })))
    }

    /// Returns the Raft snapshot's last log id and membership.
    pub fn meta(&self) -> SnapshotMeta {
        self.0.meta.clone()
    }

    /// The last log entry that this Raft snapshot covers.
    pub fn last_log(&self) -> Option<LogId> {
        self.0.meta.last_log_id
    }

    /// Returns the Raft snapshot's directory.
    pub fn path(&self) -> PathBuf {
        self.0.path.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn manifest(&self) -> &pb::SnapshotManifest {
        &self.0.manifest
    }

    pub(super) fn file_names(&self) -> Vec<String> {
        self.0.manifest.files.iter().map(|file| file.name.clone()).collect()
    }

    /// Renames the directory to its permanent name, so that it survives the handle and a restart.
    fn persist(&self, root: &Path) -> Result<(), StoreError> {
        let mut path = self.0.path.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.0.is_persistent.load(Ordering::Relaxed) {
            let index = self.last_log().map_or(0, |id| id.index);
            let complete_path = root.join(format!("{COMPLETE_PREFIX}{index:020}-{}", uuid::Uuid::new_v4().simple()));
            durable_fs::rename_dir(&path, &complete_path).map_err(StoreError::io("rename", path.clone()))?;
            *path = complete_path;
            self.0.is_persistent.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Marks the Raft snapshot's directory for deletion when its last handle is dropped.
    fn mark_for_deletion(&self) {
        self.0.is_persistent.store(false, Ordering::Relaxed);
    }
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "snapshot {}", self.path().display())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let path = self.path.get_mut().unwrap_or_else(PoisonError::into_inner);
        if !self.is_persistent.load(Ordering::Relaxed)
            && let Err(error) = durable_fs::remove_dir(path)
        {
            // Only warn: the leftover directory is removed at the next start.
            tracing::warn!(path = %path.display(), "cannot remove a Raft snapshot: {error}");
        }
    }
}

/// Whether RocksDB never changes a file of this name.
pub(super) fn is_table_file(name: &str) -> bool {
    name.ends_with(".sst")
}

/// Whether a file name in a peer's Raft snapshot manifest is safe: it has no path components.
fn is_plain_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    !name.is_empty() && name.len() < 256 && !name.starts_with('.') && name != MANIFEST && name.bytes().all(plain)
}

/// Validates a received manifest: known format, this cluster, and plain, unique file names.
fn check_manifest(manifest: &pb::SnapshotManifest, cluster: ClusterId) -> Result<(), &'static str> {
    let mut names = HashSet::new();
    if manifest.format != FORMAT {
        return Err("its format is unknown");
    }
    if manifest.cluster != cluster.as_bytes() {
        return Err("it belongs to another cluster");
    }
    if !manifest.files.iter().all(|file| is_plain_name(&file.name) && names.insert(file.name.as_str())) {
        return Err("it has an invalid or duplicate file name");
    }
    Ok(())
}

/// Size and CRC32C of a file.
fn size_and_checksum(path: &Path) -> io::Result<(u64, u32)> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; READ_BYTES];
    let mut size = 0;
    let mut crc = 0;
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok((size, crc));
        }
        size += read as u64;
        crc = crc32c::crc32c_append(crc, &buffer[..read]);
    }
}
