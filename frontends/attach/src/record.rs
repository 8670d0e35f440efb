//! The stored record of an attachment: `NAME.json` in the state directory, replaced atomically.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use pflex_common::durable_file;
use pflex_proto::id_in_place_of_name::id_of;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    Paths,
    drivers::{Device, Driver},
};

/// The format version of a record.
pub(crate) const VERSION: u32 = 1;
/// The same format, for a ublk device that release 0.4.0 must leave alone. It would claim one queue and wait for the
/// others, after which the kernel cannot recover the device.
const VERSION_WITH_QUEUES: u32 = 2;

/// What was asked for, and the device that was created for it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Record {
    pub(crate) version: u32,
    /// The volume's name when it was attached. It names the record and the link.
    pub(crate) volume: String,
    pub(crate) volume_id: u64,
    pub(crate) cluster_id: String,
    pub(crate) client: String,
    pub(crate) client_dir: PathBuf,
    /// `None` chooses a driver each time a device is created.
    pub(crate) requested_driver: Option<Driver>,
    pub(crate) read_only: bool,
    pub(crate) persistent: bool,
    /// Keeps udev from starting LVM or RAID on a persistent attachment. Release 0.4.0 ignores it.
    #[serde(default)]
    pub(crate) no_activation: bool,
    pub(crate) io_deadline_ms: u64,
    pub(crate) owns_mapping: bool,
    pub(crate) instance: Option<Instance>,
}

/// One device of an attachment. A persistent attachment gets a new one at each boot.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Instance {
    /// Also stored in the kernel's device, so that a reused device number is never mistaken for this device.
    pub(crate) id: Uuid,
    pub(crate) boot_id: String,
    pub(crate) driver: Driver,
    /// The device's number. `None` while it is being created: after a crash it must be searched for by `id`.
    pub(crate) index: Option<u32>,
    /// Why the device's IO fails.
    pub(crate) failure: Option<String>,
}

impl Instance {
    pub(crate) fn device(&self) -> Option<Device> {
        Some(Device { driver: self.driver, index: self.index?, id: self.id })
    }
}

impl Record {
    pub(crate) fn load(file: &Path) -> io::Result<Self> {
        let record: Self = serde_json::from_slice(&std::fs::read(file)?)?;
        if ![VERSION, VERSION_WITH_QUEUES].contains(&record.version) {
            return Err(io::Error::other(format!("format version {} is not supported", record.version)));
        }
        if file.file_stem().is_none_or(|stem| stem != record.volume.as_str()) {
            return Err(io::Error::other(format!("it is the record of volume {:?}", record.volume)));
        }
        Ok(record)
    }

    /// Records a device that this release is about to create.
    pub(crate) fn begin(&mut self, instance: Instance) {
        self.version = match instance.driver {
            Driver::Ublk => VERSION_WITH_QUEUES,
            Driver::Nbd | Driver::Fuse => VERSION,
        };
        self.instance = Some(instance);
    }

    pub(crate) fn save(&self, paths: &Paths) -> io::Result<()> {
        let saved = durable_file::replace(&paths.record_file(&self.volume), &serde_json::to_vec_pretty(self)?);
        saved.map_err(|error| io::Error::new(error.io().kind(), format!("{error}: {}", error.io())))
    }

    /// Removes the record durably, so that a detached volume does not return after a power loss.
    pub(crate) fn remove(&self, paths: &Paths) -> io::Result<()> {
        let file = paths.record_file(&self.volume);
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => durable_file::sync_parent(&file).map_err(io::Error::other),
        }
    }
}

/// Returns the data directories of the clients through which `volume`, a name or `id:N`, may be attached. If no record
/// has that name, any attached volume may have been renamed to it.
///
/// # Errors
/// If the records cannot be listed.
pub fn client_dirs_of(paths: &Paths, volume: &str) -> io::Result<Vec<PathBuf>> {
    let files = match paths.record_files() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        files => files?,
    };
    // The service ignores an unreadable record too.
    let records = files.iter().filter_map(|file| Record::load(file).ok());
    let (named, others): (Vec<_>, _) =
        records.partition(|it| it.volume == volume || id_of(volume) == Some(it.volume_id));
    let candidates = if named.is_empty() && id_of(volume).is_none() { others } else { named };
    Ok(candidates.into_iter().map(|record| record.client_dir).collect())
}

/// Returns the kernel's id of this boot; empty if it is unreadable. It is read once, because a later failure to read it
/// would look like a reboot.
pub(crate) fn boot_id() -> &'static str {
    static ID: LazyLock<String> =
        LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    ID.trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{
        "version": 1, "volume": "db", "volume_id": 7, "cluster_id": "2337edea-4b81-45f4-8232-51355601f54c",
        "client": "sdc1", "client_dir": "/var/lib/pflex/sdc", "requested_driver": null, "read_only": false,
        "persistent": true, "io_deadline_ms": 0, "owns_mapping": true,
        "instance": {
            "id": "6a1f0c52-3c0e-4d5b-9d57-0c1f6f0f4b11", "boot_id": "b", "driver": "nbd", "index": 3, "failure": null
        }
    }"#;

    #[test]
    fn version_1_opens_and_other_versions_and_misplaced_records_do_not() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        std::fs::create_dir(paths.state_dir()).unwrap();
        let load = |volume: &str, text: &str| {
            std::fs::write(paths.record_file(volume), text).unwrap();
            Record::load(&paths.record_file(volume))
        };
        let record = load("db", VERSION_1).unwrap();
        assert_eq!(record.instance.as_ref().and_then(Instance::device).unwrap().name(), "nbd3p1");
        record.save(&paths).unwrap();
        assert_eq!(Record::load(&paths.record_file("db")).unwrap(), record);
        assert!(load("db", &VERSION_1.replace("\"version\": 1", "\"version\": 3")).is_err());
        assert!(load("other", VERSION_1).is_err());
    }

    #[test]
    fn only_a_new_ublk_device_is_hidden_from_release_0_4_0() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        std::fs::create_dir(paths.state_dir()).unwrap();
        let mut record: Record = serde_json::from_str(VERSION_1).unwrap();
        for (driver, version) in [(Driver::Ublk, 2), (Driver::Nbd, 1), (Driver::Fuse, 1)] {
            record.begin(Instance { driver, ..record.instance.clone().unwrap() });
            record.save(&paths).unwrap();
            assert_eq!(Record::load(&paths.record_file("db")).unwrap().version, version);
        }
    }
}
