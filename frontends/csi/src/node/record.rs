//! The records of staged volumes: `VOLUME-ID.json` in the state directory, replaced atomically.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use pflex_common::durable_file::{self, DurableError};
use pflex_proto::{ids::VolumeId, pb::Attachment};
use serde::{Deserialize, Serialize};
use tonic::Status;
use uuid::Uuid;

use super::{blocking, cannot};
use crate::{capability::FileSystem, handle::Handle};

/// The format version of a record; no other exists.
const VERSION: u32 = 1;

/// A volume that is staged, or is being staged.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Record {
    version: u32,
    pub(super) cluster_id: Uuid,
    volume_id: u64,
    boot_id: String,
    pub(super) staging_path: String,
    pub(super) access: Access,
    /// Whether a NodeStageVolume call has succeeded.
    pub(super) is_staged: bool,
    /// The file system that was found or created.
    pub(super) file_system: Option<String>,
    /// The attachment under which `mkfs` was started, until it has succeeded. See `format`.
    pub(super) formatting: Option<String>,
    /// Identifies the loop device for read-only targets. See `read_only_device`.
    pub(super) read_only_tag: Option<u64>,
    /// The publications by target path. One counts only while its path is a mount point.
    pub(super) targets: BTreeMap<String, Target>,
}

/// How a volume is attached and mounted.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Access {
    pub(super) block: bool,
    pub(super) read_only: bool,
    pub(super) shared: bool,
    pub(super) mount_options: Vec<String>,
}

/// How a volume is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Target {
    pub(super) read_only: bool,
    /// Whether the access mode forbids other targets.
    pub(super) exclusive: bool,
}

/// The state directory.
pub(super) struct Records(PathBuf);

impl Record {
    pub(super) fn new(handle: Handle, staging_path: String, access: Access) -> Self {
        Self {
            version: VERSION,
            cluster_id: handle.cluster,
            volume_id: handle.volume.0,
            boot_id: BOOT_ID.clone(),
            staging_path,
            access,
            is_staged: false,
            file_system: None,
            formatting: None,
            read_only_tag: None,
            targets: BTreeMap::new(),
        }
    }

    pub(super) const fn handle(&self) -> Handle {
        Handle { cluster: self.cluster_id, volume: VolumeId(self.volume_id) }
    }

    /// `false` if the node has rebooted, which has removed the device and the mounts.
    pub(super) fn is_of_this_boot(&self) -> bool {
        self.boot_id == *BOOT_ID
    }

    /// Whether this attachment of the volume counts as the plugin's, which are not persistent and own no mapping.
    pub(super) fn owns(&self, attachment: &Attachment) -> bool {
        self.is_of_this_boot() && !attachment.persistent && !attachment.owns_mapping
    }

    pub(super) fn has_path(&self, path: &str) -> bool {
        self.is_of_this_boot() && (self.staging_path == path || self.targets.contains_key(path))
    }

    pub(super) fn file_system(&self) -> Option<FileSystem> {
        FileSystem::from_word(self.file_system.as_deref()?)
    }

    /// Whether the volume has the file system that a request names, if it names one.
    pub(super) fn matches(&self, requested: Option<FileSystem>) -> bool {
        requested.is_none() || requested == self.file_system()
    }
}

impl Records {
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        dir.canonicalize().map(Self)
    }

    /// The path of a volume's record or temporary file.
    pub(super) fn path(&self, id: VolumeId, extension: &str) -> PathBuf {
        self.0.join(format!("{}.{extension}", id.0))
    }

    pub(super) fn ids(&self) -> Result<Vec<VolumeId>, Status> {
        let id = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok();
        let entries = std::fs::read_dir(&self.0).map_err(cannot("list", &self.0))?;
        Ok(entries.flatten().filter_map(id).map(VolumeId).collect())
    }

    /// Returns the record with this volume id, which may be of an earlier cluster.
    pub(super) fn load(&self, id: VolumeId) -> Result<Option<Record>, Status> {
        let file = self.path(id, "json");
        let Some(bytes) = durable_file::read_if_exists(&file).map_err(internal)? else { return Ok(None) };
        let record: Record = serde_json::from_slice(&bytes).map_err(cannot("parse", &file))?;
        if (record.version, record.volume_id) != (VERSION, id.0) {
            let found = format!("it has format version {} and volume id {}", record.version, record.volume_id);
            return Err(cannot("use", &file)(found));
        }
        Ok(Some(record))
    }

    pub(super) fn find(&self, handle: Handle) -> Result<Option<Record>, Status> {
        Ok(self.load(handle.volume)?.filter(|record| record.cluster_id == handle.cluster))
    }

    /// Whether any volume is staged or published at `path`.
    pub(super) fn any_has_path(&self, path: &str) -> Result<bool, Status> {
        Ok(self.ids()?.into_iter().filter_map(|id| self.load(id).ok()?).any(|record| record.has_path(path)))
    }

    pub(super) async fn save(&self, record: &Record) -> Result<(), Status> {
        let file = self.path(record.handle().volume, "json");
        let bytes = serde_json::to_vec_pretty(record).map_err(cannot("write", &file))?;
        blocking(move || durable_file::replace(&file, &bytes).map_err(internal)).await
    }

    /// The removal is not synced: a record that returns after a power loss is of an earlier boot, and has no effect.
    pub(super) fn remove(&self, id: VolumeId) -> Result<(), Status> {
        let file = self.path(id, "json");
        std::fs::remove_file(&file).map_err(cannot("remove", &file))
    }
}

/// The kernel's boot id. It is read once, because a later read error would look like a reboot.
static BOOT_ID: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned());

fn internal(error: DurableError) -> Status {
    Status::internal(format!("{error}: {}", error.io()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{
        "version": 1, "cluster_id": "2337edea-4b81-45f4-8232-51355601f54c", "volume_id": 7, "boot_id": "b",
        "staging_path": "/stage", "is_staged": true, "file_system": "xfs", "formatting": null, "read_only_tag": null,
        "access": { "block": false, "read_only": false, "shared": false, "mount_options": ["noatime"] },
        "targets": { "/pod": { "read_only": true, "exclusive": false } }
    }"#;

    #[test]
    fn version_1_opens_and_other_versions_and_misplaced_records_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::open(dir.path()).unwrap();
        let load = |id, text: &str| {
            std::fs::write(records.path(VolumeId(id), "json"), text).unwrap();
            records.load(VolumeId(id))
        };
        let record = load(7, VERSION_1).unwrap().unwrap();
        assert_eq!(record.file_system(), Some(FileSystem::Xfs));
        assert!(!record.owns(&Attachment::default()) && !record.has_path("/pod"), "it is of another boot");
        assert_eq!(records.find(Handle { cluster: Uuid::nil(), volume: VolumeId(7) }).unwrap(), None);
        assert!(load(7, &VERSION_1.replace("\"version\": 1", "\"version\": 2")).is_err());
        assert!(load(8, VERSION_1).is_err());
    }
}
