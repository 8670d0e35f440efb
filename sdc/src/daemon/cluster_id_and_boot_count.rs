//! The SDC's persistent state: its cluster and its boot counter.
//!
//! `DATA_DIR/sdc.json`, replaced whole and synced. The boot counter is the high part of generations and operation
//! ids (safety rules S7, S9): it is on disk before the first IO of a start, so that no start ever uses the numbers of
//! an earlier one. A lock on `DATA_DIR/lock` keeps a second process away.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use pflex_common::durable_file::{self, DurableError};
use pflex_proto::ids::{ClusterGeneration, ClusterId};
use serde::{Deserialize, Serialize};

/// The format version of the SDC's state file; no other version exists.
const VERSION: u32 = 1;
/// The highest count of SDC starts: it fills the upper 24 bits of a write's 64-bit operation id.
const MAX_BOOT: u64 = (1 << 24) - 1;
/// Boot numbers reserved per registration. The MDM grants each registration to exactly one process, which uses the
/// first number; the rest are for restarts in the same directory while no MDM answers. No two processes of one SDC
/// therefore share a boot number (safety rules S7, S9).
const STARTS_PER_REGISTRATION: u64 = 16;

/// Why the files of an SDC cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// Reading or writing a file in the SDC's data directory failed.
    #[error(transparent)]
    Durable(#[from] DurableError),
    /// Another process is using the SDC's data directory.
    #[error("another SDC runs on {0}; stop it or use another data directory")]
    InUse(PathBuf),
    /// The lock file in the SDC's data directory cannot be created or locked.
    #[error("cannot lock {path}")]
    Lock {
        /// The lock file in the SDC's data directory that could not be created or locked.
        path: PathBuf,
        /// The OS error from creating or locking the lock file of the SDC's data directory.
        #[source]
        source: io::Error,
    },
    /// The state file in the SDC's data directory cannot be parsed.
    #[error(
        "{path} is damaged; restore it, or remove the directory (the client's registration and mappings are kept \
         by the MDM)"
    )]
    Damaged {
        /// The SDC's state file that cannot be parsed.
        path: PathBuf,
        /// Why the SDC's state file is not valid JSON of the expected form.
        #[source]
        source: serde_json::Error,
    },
    /// The SDC's state file has an unknown format version, presumably from a newer release.
    #[error("{path} has format version {found}, but this release supports only {VERSION}; use a newer release")]
    Newer {
        /// The SDC's state file whose format version is unknown.
        path: PathBuf,
        /// The unknown format version found in the SDC's state file.
        found: u32,
    },
    /// The 24-bit counter of SDC starts, which keeps write operation ids unique, is exhausted.
    #[error("the boot counter in {0} is exhausted; remove this client and add one with another name")]
    Exhausted(PathBuf),
}

#[derive(Debug, Deserialize)]
struct Header {
    version: u32,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct StateFile {
    version: u32,
    cluster: Option<ClusterId>,
    boot: u64,
    /// The newest cluster generation seen, which each restore from backup raises (safety rule S19); 0 if none, as in
    /// older files.
    #[serde(default)]
    generation: ClusterGeneration,
}

/// A running SDC's locked data directory and the state persisted in it.
#[derive(Debug)]
pub(super) struct State {
    path: PathBuf,
    stored: StateFile,
    /// The lock on the SDC's data directory, held as long as the process runs.
    lock: File,
    lock_id: LockId,
}

/// Device and inode of the SDC's lock file, which tell its data directory from a copy of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct LockId {
    device: u64,
    inode: u64,
}

impl State {
    /// Opens the SDC's data directory, creating it if necessary, and increments the count of SDC starts.
    pub(super) fn open(dir: &Path) -> Result<Self, StateError> {
        durable_file::create_dir(dir)?;
        let lock_path = dir.join("lock");
        let wrong_lock = |source| StateError::Lock { path: lock_path.clone(), source };
        let lock = File::create(&lock_path).map_err(wrong_lock)?;
        let metadata = lock.metadata().map_err(wrong_lock)?;
        let lock_id = LockId { device: metadata.dev(), inode: metadata.ino() };
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StateError::InUse(dir.to_owned()),
            TryLockError::Error(source) => wrong_lock(source),
        })?;
        let path = dir.join("sdc.json");
        let mut stored = match durable_file::read_if_exists(&path)? {
            Some(content) => parse(&path, &content)?,
            None => StateFile { version: VERSION, cluster: None, boot: 0, generation: ClusterGeneration(0) },
        };
        if stored.boot >= MAX_BOOT {
            return Err(StateError::Exhausted(dir.to_owned()));
        }
        stored.boot += 1;
        let state = Self { path, stored, lock, lock_id };
        state.save()?;
        Ok(state)
    }

    /// Returns the boot counter's value for this start of the SDC.
    pub(super) const fn boot(&self) -> u64 {
        self.stored.boot
    }

    /// Returns the number of the SDC's last registration with the MDM, as recorded in its data directory.
    pub(super) const fn registrations(&self) -> u64 {
        self.stored.boot / STARTS_PER_REGISTRATION
    }

    /// Raises the boot counter to match the MDM's registration count. A client whose directory was recreated keeps its
    /// id, and must not reuse session generations or operation ids (safety rules S7, S9).
    pub(super) fn raise_boot(&mut self, registrations: u64) -> Result<(), StateError> {
        let first = registrations.saturating_mul(STARTS_PER_REGISTRATION);
        if first >= MAX_BOOT {
            return Err(StateError::Exhausted(self.dir()));
        }
        if first > self.stored.boot {
            self.stored.boot = first;
            self.save()?;
        }
        Ok(())
    }

    pub(super) const fn lock_id(&self) -> LockId {
        self.lock_id
    }

    /// Returns the cluster that this SDC belongs to, once it has registered.
    pub(super) const fn cluster(&self) -> Option<ClusterId> {
        self.stored.cluster
    }

    /// Persists the id of the cluster that the SDC's data directory belongs to.
    pub(super) fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), StateError> {
        if self.stored.cluster != Some(cluster) {
            self.stored.cluster = Some(cluster);
            self.save()?;
        }
        Ok(())
    }

    /// Returns the newest cluster generation that this SDC has seen, or 0 if none.
    pub(super) const fn generation(&self) -> ClusterGeneration {
        self.stored.generation
    }

    /// Persists `generation` if it is newer; older generations are never accepted again (safety rule S19).
    pub(super) fn raise_generation(&mut self, generation: ClusterGeneration) -> Result<(), StateError> {
        if generation > self.stored.generation {
            self.stored.generation = generation;
            self.save()?;
        }
        Ok(())
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.path.parent().map(Path::to_owned).unwrap_or_default()
    }

    fn save(&self) -> Result<(), StateError> {
        let content = serde_json::to_vec_pretty(&self.stored).expect("plain data serializes as JSON");
        Ok(durable_file::replace(&self.path, &content)?)
    }
}

impl Drop for State {
    /// Unlocks the data directory explicitly: closing is not enough, since a forked child of the application shares the
    /// open file.
    fn drop(&mut self) {
        drop(self.lock.unlock());
    }
}

fn parse(path: &Path, content: &[u8]) -> Result<StateFile, StateError> {
    let damaged = |source| StateError::Damaged { path: path.to_owned(), source };
    // Parse the format version first: a newer file may have any other fields.
    let Header { version } = serde_json::from_slice(content).map_err(damaged)?;
    if version != VERSION {
        return Err(StateError::Newer { path: path.to_owned(), found: version });
    }
    serde_json::from_slice(content).map_err(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_whose_directory_was_lost_starts_above_what_the_mdm_counted() {
        let dir = tempfile::tempdir().unwrap();
        let mut state = State::open(dir.path()).unwrap();
        state.raise_boot(9).unwrap();
        assert_eq!((state.boot(), state.registrations()), (144, 9));
        state.raise_boot(4).unwrap();
        drop(state);
        let mut again = State::open(dir.path()).unwrap();
        assert_eq!(again.boot(), 145, "the raised counter is persisted");
        again.raise_boot(9).unwrap();
        assert_eq!(again.boot(), 145, "the same process, not counted again, keeps the number of this start");
        assert!(matches!(again.raise_boot(1 << 20), Err(StateError::Exhausted(_))));
    }

    #[test]
    fn every_start_has_a_higher_boot_counter() {
        let dir = tempfile::tempdir().unwrap();
        for boot in 1..4 {
            let mut state = State::open(dir.path()).unwrap();
            assert_eq!(state.boot(), boot);
            state.set_cluster(ClusterId::from_bytes([3; 16])).unwrap();
        }
        let mut state = State::open(dir.path()).unwrap();
        assert_eq!(state.cluster(), Some(ClusterId::from_bytes([3; 16])));
        state.raise_generation(ClusterGeneration(7)).unwrap();
        state.raise_generation(ClusterGeneration(5)).unwrap();
        drop(state);
        assert_eq!(
            State::open(dir.path()).unwrap().generation(),
            ClusterGeneration(7),
            "the generation never decreases"
        );
    }

    #[test]
    fn a_directory_in_use_a_damaged_file_and_a_newer_one_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let running = State::open(dir.path()).unwrap();
        assert!(matches!(State::open(dir.path()), Err(StateError::InUse(_))));
        drop(running);
        let path = dir.path().join("sdc.json");
        std::fs::write(&path, "{").unwrap();
        assert!(matches!(State::open(dir.path()), Err(StateError::Damaged { .. })));
        std::fs::write(&path, r#"{"version": 9, "surprise": 1}"#).unwrap();
        assert!(matches!(State::open(dir.path()), Err(StateError::Newer { found: 9, .. })));
    }
}
