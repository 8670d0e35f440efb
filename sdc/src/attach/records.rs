//! The record of each attachment, which tells the next SDC process that the device exists and whether it has failed.
//!
//! `DATA_DIR/attachment-VOLUME.json` has a version, the kernel's boot id, the volume's id, the `AttachmentRef` as
//! protobuf, the mapping's identity, and the failure. A reboot ends all devices, so records of another boot are
//! removed. For the same reason a record is replaced atomically but not synced.

use std::path::PathBuf;
use std::{fs, io};

use pflex_common::map::MappingIdentity;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::AttachmentRef;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tracing::warn;

const VERSION: u32 = 1;
const PREFIX: &str = "attachment-";

/// Why an attachment serves no more IO. It lasts until the volume is detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Failure {
    /// Another host may have written since, so a new mapping does not help.
    Unmapped,
    WriteAccessRevoked,
    /// Safety rule S14.
    UnflushedWritesLost,
    /// The attach service has lost the device. The attachment's description has the reason.
    DeviceLost,
}

impl Failure {
    pub(super) fn message(self, volume: &str) -> String {
        match self {
            Self::Unmapped => format!("volume {volume} was unmapped from this client; detach it and attach it again"),
            Self::DeviceLost => format!("the device of volume {volume} has failed; detach it and attach it again"),
            Self::WriteAccessRevoked => {
                format!("write access was revoked for volume {volume}; detach it and attach it again")
            }
            Self::UnflushedWritesLost => format!(
                "unflushed writes to volume {volume} may have been lost when the servers of its writeback pool \
                 restarted; detach it, attach it again and check its file system"
            ),
        }
    }
}

/// What is persisted of an attachment.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Record {
    pub(super) reference: AttachmentRef,
    /// The mapping under which the volume was attached.
    pub(super) mapping: MappingIdentity,
    pub(super) failure: Option<Failure>,
}

#[derive(Deserialize, Serialize)]
struct RecordFile {
    version: u32,
    boot: String,
    volume: u64,
    reference: Vec<u8>,
    mapped_epoch: u64,
    writable_epoch: u64,
    failure: Option<Failure>,
}

/// The records in one data directory. All methods block on disk IO.
#[derive(Debug)]
pub(super) struct Records {
    dir: PathBuf,
    boot: String,
}

impl Records {
    pub(super) fn in_dir(dir: PathBuf) -> Self {
        // If the boot id is unreadable, all boots look the same and the records are kept, which is the safe side.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { dir, boot: boot.trim().to_owned() }
    }

    /// Returns the records of this boot, and removes all others.
    pub(super) fn load(&self) -> Vec<(VolumeId, Record)> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let paths = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
        let mut records = Vec::new();
        for path in paths.map(|entry| entry.path()) {
            let record = self.read(&path).unwrap_or_else(|error| {
                warn!(path = %path.display(), %error, "removing an unreadable attachment record");
                None
            });
            match record {
                Some(record) => records.push(record),
                None => drop(fs::remove_file(&path)),
            }
        }
        records
    }

    /// Replaces a volume's record, or removes it.
    pub(super) fn save(&self, volume: VolumeId, record: Option<&Record>) -> io::Result<()> {
        let path = self.path(volume);
        let Some(Record { reference, mapping, failure }) = record else {
            return match fs::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        };
        let boot = self.boot.clone();
        let reference = reference.encode_to_vec();
        let mapped_epoch = mapping.mapped.0;
        let writable_epoch = mapping.writable.0;
        let file = RecordFile {
            version: VERSION,
            boot,
            volume: volume.0,
            reference,
            mapped_epoch,
            writable_epoch,
            failure: *failure,
        };
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, serde_json::to_vec(&file)?)?;
        fs::rename(temporary, path)
    }

    /// Returns `None` for a record of another boot, and for a temporary file.
    fn read(&self, path: &std::path::Path) -> io::Result<Option<(VolumeId, Record)>> {
        let RecordFile { version, boot, volume, reference, mapped_epoch, writable_epoch, failure } =
            serde_json::from_slice(&fs::read(path)?)?;
        if boot != self.boot || path != self.path(VolumeId(volume)) {
            return Ok(None);
        }
        if version != VERSION {
            return Err(io::Error::other(format!(
                "format version {version}, but this release supports only {VERSION}"
            )));
        }
        let mapping = MappingIdentity::new(mapped_epoch, writable_epoch);
        Ok(Some((VolumeId(volume), Record { reference: AttachmentRef::decode(&reference[..])?, mapping, failure })))
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        pflex_common::attach::sdc_record_file(&self.dir, volume)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_survives_a_restart_but_not_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let reference = AttachmentRef { id: "a".into(), ..Default::default() };
        let mapping = MappingIdentity::new(2, 3);
        let record = Record { reference, mapping, failure: Some(Failure::UnflushedWritesLost) };
        Records::in_dir(dir.path().to_owned()).save(VolumeId(7), Some(&record)).unwrap();
        fs::write(dir.path().join("attachment-8.json"), "{").unwrap();
        assert_eq!(Records::in_dir(dir.path().to_owned()).load(), [(VolumeId(7), record)]);

        assert_eq!(Records { dir: dir.path().to_owned(), boot: "another boot".into() }.load(), []);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
