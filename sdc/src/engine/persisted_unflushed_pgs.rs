//! Persists which placement groups may hold unflushed writes, so that FLUSH stays correct across an SDC restart (safety
//! rule S14).
//!
//! An application survives a restart of the SDC (NBD clients reconnect), and its next FLUSH must cover the writes
//! acknowledged before. So before the first write under a volatility id is acknowledged, the PG and the id (a *mark*)
//! are stored in `DATA_DIR/unflushed-VOLUME.json`, which is replaced atomically and synced. Volatility ids rarely
//! change, so the file is rarely written. After a restart, the first FLUSH names exactly the marked ids, and fails if a
//! PG's id has changed since. That can report a loss although everything had been flushed, but it never hides a loss.
//!
//! Marks are removed after the flush at a graceful shutdown and when the volume is unmapped. They are ignored after a
//! reboot of the host, which also ends local applications. An application on another host that survives the reboot is
//! not covered.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pflex_common::durable_file;
use pflex_proto::ids::{PgId, VolatilityId, VolumeId};
use serde::{Deserialize, Serialize};
use tracing::error;

/// The format version of the file that lists the PGs with unflushed writes; no other version exists.
const VERSION: u32 = 1;

/// For each PG, the id of the write cache (volatility id) from which its writes were acknowledged.
pub(super) type VolatilityIds = BTreeMap<PgId, VolatilityId>;

#[derive(Debug, Deserialize, Serialize)]
struct MarksFile {
    version: u32,
    /// The kernel's boot id when the list of PGs with unflushed writes was saved, to detect a host reboot.
    boot: String,
    groups: Vec<(PgId, VolatilityId)>,
}

/// Records on disk in which PGs a volume may have unflushed writes, and under which write cache ids, so that a FLUSH
/// after an SDC restart covers them.
#[derive(Clone, Debug)]
pub struct UnflushedMarks {
    /// The directory for the lists of PGs with unflushed writes, and the kernel's boot id. `None` saves nothing.
    location: Option<(PathBuf, String)>,
}

impl UnflushedMarks {
    /// Creates a store that records in `dir` which PGs may hold unflushed writes.
    pub fn in_dir(dir: PathBuf) -> Self {
        // If the kernel's boot id is unreadable, all boots look the same and the records of unflushed writes are kept,
        // which is the safe side.
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self { location: Some((dir, boot.trim().to_owned())) }
    }

    /// Creates a store that does not persist which PGs may hold unflushed writes.
    pub const fn disabled() -> Self {
        Self { location: None }
    }

    /// Loads the record of unflushed writes that an earlier process left for the volume since the host last booted.
    ///
    /// # Errors
    /// If the file is unreadable, corrupt or of an unknown version.
    pub(super) fn load(&self, volume: VolumeId) -> Result<VolatilityIds, String> {
        let Some((path, boot)) = self.path(volume) else { return Ok(VolatilityIds::new()) };
        let Some(content) = durable_file::read_if_exists(&path).map_err(|error| error.to_string())? else {
            return Ok(VolatilityIds::new());
        };
        let stored: MarksFile =
            serde_json::from_slice(&content).map_err(|error| format!("{}: {error}", path.display()))?;
        match stored {
            MarksFile { version, .. } if version != VERSION => Err(format!(
                "{} has format version {version}, but this release supports only {VERSION}",
                path.display()
            )),
            MarksFile { boot: of, .. } if of != *boot => Ok(VolatilityIds::new()),
            MarksFile { groups, .. } => Ok(groups.into_iter().collect()),
        }
    }

    /// Durably replaces a volume's record of unflushed writes. Blocks on disk IO.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn save(&self, volume: VolumeId, groups: &VolatilityIds) -> Result<(), String> {
        let Some((path, boot)) = self.path(volume) else { return Ok(()) };
        let groups = groups.iter().map(|(pg, volatility)| (*pg, *volatility)).collect();
        let stored = MarksFile { version: VERSION, boot: boot.to_owned(), groups };
        let content = serde_json::to_vec(&stored).expect("plain data serializes as JSON");
        durable_file::replace(&path, &content).map_err(|error| error.to_string())
    }

    /// Deletes the record of unflushed writes of a volume that is fully flushed or unmapped. A failure is only logged:
    /// a stale record loses no data.
    pub(super) fn remove(&self, volume: VolumeId) {
        let Some((path, _)) = self.path(volume) else { return };
        match std::fs::remove_file(&path) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                error!(path = %path.display(), %error, "cannot remove the record of unflushed writes")
            }
        }
    }

    fn path(&self, volume: VolumeId) -> Option<(PathBuf, &str)> {
        let (dir, boot) = self.location.as_ref()?;
        Some((dir.join(format!("unflushed-{}.json", volume.0)), boot))
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{PgIndex, PoolId};

    use super::*;

    fn volatility_ids(ids: &[(u32, u64)]) -> VolatilityIds {
        ids.iter().map(|(index, id)| (PgId { pool: PoolId(1), index: PgIndex(*index) }, VolatilityId(*id))).collect()
    }

    #[test]
    fn marks_survive_a_restart_but_not_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let marks = UnflushedMarks::in_dir(dir.path().to_owned());
        let volume = VolumeId(7);
        assert_eq!(marks.load(volume), Ok(VolatilityIds::new()));
        marks.save(volume, &volatility_ids(&[(1, 4), (2, 9)])).unwrap();
        assert_eq!(UnflushedMarks::in_dir(dir.path().to_owned()).load(volume), Ok(volatility_ids(&[(1, 4), (2, 9)])));
        assert_eq!(marks.load(VolumeId(8)), Ok(VolatilityIds::new()), "another volume has no marks");

        let later = UnflushedMarks { location: Some((dir.path().to_owned(), "another boot".into())) };
        assert_eq!(later.load(volume), Ok(VolatilityIds::new()));

        std::fs::write(dir.path().join("unflushed-7.json"), "{").unwrap();
        assert!(marks.load(volume).is_err(), "a damaged file is an error");
        marks.remove(volume);
        marks.remove(volume);
        assert_eq!(marks.load(volume), Ok(VolatilityIds::new()));
    }
}
