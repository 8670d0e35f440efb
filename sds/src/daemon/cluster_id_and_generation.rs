//! `identity.json`: the cluster that a data directory belongs to, and the newest cluster generation that the server has
//! followed (safety rule S19). The file is replaced when either changes. Version 1:
//! `{"version":1,"cluster":UUID,"generation":N}`.
//!
//! Self-contained devices store both too, so a server that has one does not depend on the file.

use std::path::{Path, PathBuf};

use pflex_common::durable_file;
use pflex_proto::ids::{ClusterGeneration, ClusterId};
use serde::{Deserialize, Serialize};

use super::{SdsError, devices::data_dir::UsedDevices};

const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Persisted {
    version: u32,
    cluster: ClusterId,
    /// The newest cluster generation (raised by each restore from backup) that the server has joined; 0 if none was
    /// recorded, as in older files.
    #[serde(default)]
    generation: ClusterGeneration,
}

/// Returns the cluster that a server's data directory belongs to, if it says so.
pub fn cluster_of(data_dir: &Path) -> Option<ClusterId> {
    let content = std::fs::read(data_dir.join("identity.json")).ok()?;
    serde_json::from_slice::<Persisted>(&content).ok().map(|found| found.cluster)
}

/// The cluster id, once known, and the cluster generation of this data directory.
#[derive(Debug)]
pub(super) struct Identity {
    path: PathBuf,
    /// The data directory is missing or not the real one, so nothing is written to it.
    read_only: bool,
    /// The file has `cluster` and `generation`, or cannot get them.
    is_saved: bool,
    /// The devices store them too, so a file that cannot be written is no error.
    is_on_devices: bool,
    cluster: Option<ClusterId>,
    generation: ClusterGeneration,
}

impl Identity {
    /// Reads the identity file, and completes it from the devices. With `read_only` the data directory is missing or
    /// not mounted, and no file may get in the way of the real one.
    pub(super) fn load(dir: &Path, devices: &UsedDevices, read_only: bool) -> Result<Self, SdsError> {
        let empty = || Self::new(dir.join("identity.json"));
        let found = match if read_only && !dir.exists() { Ok(empty()) } else { Self::open(dir) } {
            Ok(found) => Self { read_only, ..found },
            Err(error) if devices.cluster().and_then(|cluster| devices.generation(cluster)).is_some() => {
                tracing::warn!(%error, "taking the server's cluster from its devices");
                Self { read_only: true, ..empty() }
            }
            Err(error) => return Err(error),
        };
        let cluster = found.cluster.or_else(|| devices.cluster());
        let on_devices = cluster.and_then(|cluster| devices.generation(cluster));
        let generation = found.generation.max(on_devices.unwrap_or_default());
        let is_saved = found.is_saved && generation == found.generation;
        Ok(Self { cluster, generation, is_saved, is_on_devices: on_devices.is_some(), ..found })
    }

    /// Reads the identity file if there is one. Creates the data directory if necessary.
    fn open(dir: &Path) -> Result<Self, SdsError> {
        durable_file::create_dir(dir)?;
        let path = dir.join("identity.json");
        let Some(content) = durable_file::read_if_exists(&path)? else { return Ok(Self::new(path)) };
        let damaged = |why: String| SdsError::Identity { path: path.clone(), why };
        let found: Persisted = serde_json::from_slice(&content).map_err(|error| damaged(error.to_string()))?;
        if found.version != VERSION {
            return Err(damaged(format!(
                "the file has format version {}, but this release supports {VERSION}",
                found.version
            )));
        }
        Ok(Self { cluster: Some(found.cluster), generation: found.generation, is_saved: true, ..Self::new(path) })
    }

    const fn new(path: PathBuf) -> Self {
        Self {
            path,
            read_only: false,
            is_saved: false,
            is_on_devices: false,
            cluster: None,
            generation: ClusterGeneration(0),
        }
    }

    pub(super) const fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the newest cluster generation (raised by each restore from backup) that this server has joined; 0 if
    /// none.
    pub(super) const fn generation(&self) -> ClusterGeneration {
        self.generation
    }

    /// Persists the cluster id in the identity file of the server's data directory.
    pub(super) fn save_cluster(&mut self, cluster: ClusterId) -> Result<(), SdsError> {
        self.replace(cluster, self.generation)
    }

    /// Persists that the server has joined this cluster generation, so that it never again obeys MDMs from before that
    /// restore.
    pub(super) fn save_generation(
        &mut self,
        cluster: ClusterId,
        generation: ClusterGeneration,
    ) -> Result<(), SdsError> {
        self.replace(cluster, generation.max(self.generation))
    }

    fn replace(&mut self, cluster: ClusterId, generation: ClusterGeneration) -> Result<(), SdsError> {
        if !self.is_saved || self.cluster != Some(cluster) || self.generation != generation {
            let persisted = Persisted { version: VERSION, cluster, generation };
            let content = serde_json::to_vec(&persisted).expect("plain data serialises");
            match if self.read_only { Ok(()) } else { durable_file::replace(&self.path, &content) } {
                Err(error) if self.is_on_devices => {
                    tracing::warn!(%error, "only the devices store the server's cluster")
                }
                written => written?,
            }
            self.cluster = Some(cluster);
            self.generation = generation;
            self.is_saved = true;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_where_the_right_directory_is_missing() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        let ours = ClusterId::from_bytes([3; 16]);
        let other = ClusterId::from_bytes([4; 16]);
        for exists in [false, true] {
            let mut identity = Identity::load(&dir, &UsedDevices::default(), true).unwrap();
            identity.save_generation(ours, ClusterGeneration(7)).unwrap();
            assert_eq!(identity.generation(), ClusterGeneration(7));
            assert_eq!(dir.exists(), exists);
            std::fs::create_dir_all(&dir).unwrap();
            assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);
        }
        Identity::open(&dir).unwrap().save_cluster(other).unwrap();
        let identity = Identity::load(&dir, &UsedDevices::default(), true).unwrap();
        assert_eq!(identity.cluster(), Some(other), "the existing file is used");
    }

    #[test]
    fn the_cluster_is_remembered_and_a_damaged_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = ClusterId::from_bytes([3; 16]);
        let mut identity = Identity::open(dir.path()).unwrap();
        assert_eq!(identity.cluster(), None);
        identity.save_cluster(cluster).unwrap();
        assert_eq!(Identity::open(dir.path()).unwrap().cluster(), Some(cluster));
        identity.save_generation(cluster, ClusterGeneration(7)).unwrap();
        identity.save_generation(cluster, ClusterGeneration(5)).unwrap();
        assert_eq!(
            Identity::open(dir.path()).unwrap().generation(),
            ClusterGeneration(7),
            "the generation never decreases"
        );
        std::fs::write(
            dir.path().join("identity.json"),
            r#"{"version":1,"cluster":"03030303-0303-0303-0303-030303030303"}"#,
        )
        .unwrap();
        assert_eq!(
            Identity::open(dir.path()).unwrap().generation(),
            ClusterGeneration(0),
            "older files have no generation"
        );
        for bad in ["{", r#"{"version":2,"cluster":"03030303-0303-0303-0303-030303030303"}"#] {
            std::fs::write(dir.path().join("identity.json"), bad).unwrap();
            assert!(matches!(Identity::open(dir.path()), Err(SdsError::Identity { .. })));
        }
    }
}
