//! Receives a snapshot. Files arrive in manifest order, each is verified when complete, and all are synced before the
//! snapshot is used.

use std::{
    fs::File,
    io::{self, Write as _},
    path::PathBuf,
};

use super::{INCOMING_PREFIX, SnapshotHandle, SnapshotStore, check_manifest};
use crate::{durable_fs, pb, store_error::StoreError};

/// Why a received Raft snapshot was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error("the Raft snapshot's manifest is invalid: {0}")]
    Manifest(&'static str),
    #[error("data of Raft snapshot file {file} at offset {offset} arrived out of order")]
    Order { file: u32, offset: u64 },
    #[error("file {0} does not match the size or checksum in the Raft snapshot's manifest")]
    File(String),
    #[error("the Raft snapshot transfer ended with {0} files missing")]
    Short(usize),
    #[error("cannot write the Raft snapshot")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A Raft snapshot that is being received. Its directory is deleted if this is dropped before `finish`.
pub(crate) struct Incoming {
    path: PathBuf,
    manifest: pb::SnapshotManifest,
    file_index: usize,
    open: Option<Partial>,
    finished: bool,
}

struct Partial {
    file: File,
    size: u64,
    crc: u32,
}

impl Incoming {
    pub(crate) fn begin(store: &SnapshotStore, manifest: pb::SnapshotManifest) -> Result<Self, ReceiveError> {
        check_manifest(&manifest, store.cluster).map_err(ReceiveError::Manifest)?;
        let path = store.unique_path(INCOMING_PREFIX);
        durable_fs::make_dir(&path)?;
        let mut incoming = Self { path, manifest, file_index: 0, open: None, finished: false };
        incoming.create_empty_files()?;
        Ok(incoming)
    }

    /// Writes the next part of an incoming Raft snapshot. Blocks on the disk.
    pub(crate) fn write(&mut self, part: &pb::FileBytes) -> Result<(), ReceiveError> {
        let out_of_order = ReceiveError::Order { file: part.file, offset: part.offset };
        let Some(expected) = self.manifest.files.get(self.file_index) else { return Err(out_of_order) };
        let mut partial = match self.open.take() {
            Some(partial) => partial,
            None => Partial { file: File::create_new(self.path.join(&expected.name))?, size: 0, crc: 0 },
        };
        if part.file as usize != self.file_index || part.offset != partial.size {
            return Err(out_of_order);
        }
        partial.size += part.data.len() as u64;
        partial.crc = crc32c::crc32c_append(partial.crc, &part.data);
        if partial.size > expected.size {
            return Err(ReceiveError::File(expected.name.clone()));
        }
        partial.file.write_all(&part.data)?;
        if partial.size < expected.size {
            self.open = Some(partial);
            return Ok(());
        }
        if partial.crc != expected.crc32c {
            return Err(ReceiveError::File(expected.name.clone()));
        }
        self.file_index += 1;
        self.create_empty_files()
    }

    /// Creates the incoming Raft snapshot's next files that are empty, for which the leader sends no data.
    fn create_empty_files(&mut self) -> Result<(), ReceiveError> {
        while let Some(file) = self.manifest.files.get(self.file_index).filter(|file| file.size == 0) {
            File::create_new(self.path.join(&file.name))?;
            self.file_index += 1;
        }
        Ok(())
    }

    /// Checks that all files of an incoming Raft snapshot have arrived, syncs them, and writes the manifest.
    pub(crate) fn finish(mut self) -> Result<SnapshotHandle, ReceiveError> {
        let missing = self.manifest.files.len() - self.file_index;
        if missing > 0 {
            return Err(ReceiveError::Short(missing));
        }
        durable_fs::sync_files(&self.path)?;
        let handle = SnapshotHandle::seal(self.path.clone(), std::mem::take(&mut self.manifest))?;
        // From here the Raft snapshot handle owns the directory, so dropping `self` must not delete it.
        self.finished = true;
        Ok(handle)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = durable_fs::remove_dir(&self.path)
        {
            tracing::warn!(path = %self.path.display(), "cannot remove a partial Raft snapshot: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::ClusterId;

    use super::*;
    use crate::snapshot::FORMAT;

    fn store(dir: &std::path::Path) -> SnapshotStore {
        SnapshotStore::create(dir).unwrap();
        SnapshotStore::open(dir, ClusterId::default()).unwrap()
    }

    fn manifest(files: &[(&str, &[u8])]) -> pb::SnapshotManifest {
        let file = |(name, bytes): &(&str, &[u8])| pb::SnapshotFile {
            name: (*name).into(),
            size: bytes.len() as u64,
            crc32c: crc32c::crc32c(bytes),
        };
        pb::SnapshotManifest {
            format: FORMAT,
            cluster: vec![0; 16],
            last_log: Some(pb::LogId { term: 1, index: 9 }),
            membership: None,
            files: files.iter().map(file).collect(),
        }
    }

    fn bytes(file: u32, offset: u64, data: &[u8]) -> pb::FileBytes {
        pb::FileBytes { file, offset, data: data.into() }
    }

    fn left_over(dir: &std::path::Path) -> usize {
        std::fs::read_dir(dir.join("snapshots")).unwrap().count()
    }

    #[test]
    fn a_complete_snapshot_is_kept_once_installed() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let mut incoming =
            Incoming::begin(&store, manifest(&[("empty", b""), ("a.sst", b"abcd"), ("CURRENT", b"x")])).unwrap();
        incoming.write(&bytes(1, 0, b"ab")).unwrap();
        incoming.write(&bytes(1, 2, b"cd")).unwrap();
        incoming.write(&bytes(2, 0, b"x")).unwrap();
        let handle = incoming.finish().unwrap();
        assert!(store.current().is_none(), "received is not installed");
        store.adopt(&handle).unwrap();
        drop((handle, store));
        let found = SnapshotStore::open(dir.path(), ClusterId::default()).unwrap().current().unwrap();
        assert_eq!(std::fs::read(found.path().join("a.sst")).unwrap(), b"abcd");
        assert_eq!(found.last_log().unwrap().index, 9);
    }

    #[test]
    fn a_snapshot_that_is_not_installed_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let incoming = Incoming::begin(&store, manifest(&[])).unwrap();
        std::mem::forget(incoming.finish().unwrap());
        assert_eq!(left_over(dir.path()), 1);
        assert!(SnapshotStore::open(dir.path(), ClusterId::default()).unwrap().current().is_none());
        assert_eq!(left_over(dir.path()), 0);
    }

    #[test]
    fn corrupt_reordered_or_truncated_parts_are_refused_and_leave_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        let begin = || Incoming::begin(&store, manifest(&[("a", b"abcd"), ("b", b"ef")])).unwrap();
        assert!(matches!(begin().write(&bytes(0, 0, b"abcx")), Err(ReceiveError::File(_))));
        assert!(matches!(begin().write(&bytes(0, 0, b"abcde")), Err(ReceiveError::File(_))));
        assert!(matches!(begin().write(&bytes(0, 1, b"b")), Err(ReceiveError::Order { .. })));
        assert!(matches!(begin().write(&bytes(1, 0, b"ef")), Err(ReceiveError::Order { .. })));
        let mut short = begin();
        short.write(&bytes(0, 0, b"abcd")).unwrap();
        assert!(matches!(short.finish(), Err(ReceiveError::Short(1))));
        assert_eq!(left_over(dir.path()), 0);
    }

    #[test]
    fn names_that_leave_the_directory_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        for name in ["", "..", "../x", "/etc/passwd", "a/b", ".hidden", "SNAPSHOT", "a\0"] {
            let refused = Incoming::begin(&store, manifest(&[(name, b"x")]));
            assert!(matches!(refused, Err(ReceiveError::Manifest(_))), "{name:?}");
        }
        assert!(matches!(Incoming::begin(&store, manifest(&[("a", b""), ("a", b"")])), Err(ReceiveError::Manifest(_))));
        assert_eq!(left_over(dir.path()), 0);
    }
}
