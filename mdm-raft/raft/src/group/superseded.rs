//! A member of a group that was abandoned for a restored cluster stops for good (safety rule S39).
//!
//! The file `superseded` is the line `1 GENERATION`; the first number is its version. It lies in the log's directory,
//! so it moves with the store, and no new store inherits it.

use std::{fs, io, path::Path};

use pflex_proto::ids::ClusterGeneration;

use super::Group;
use crate::{durable_fs, store_error::StoreError, watch::Watched};

const FILE: &str = "raft.db/superseded";

pub(super) fn read(dir: &Path) -> Result<Option<ClusterGeneration>, StoreError> {
    let path = dir.join(FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io("read", path)(error)),
    };
    match text.trim_end().strip_prefix("1 ").and_then(|generation| generation.parse().ok()) {
        Some(generation) => Ok(Some(ClusterGeneration(generation))),
        None => Err(StoreError::Damaged { path, what: "the file is malformed".into() }),
    }
}

impl Group {
    /// Returns a watch on the generation of the restored cluster that has superseded this member.
    pub fn superseded_by(&self) -> &Watched<Option<ClusterGeneration>> {
        &self.0.superseded.1
    }

    /// Takes authentic word that the cluster has reached `generation`. The daemon then calls
    /// [`stop_if_superseded`](Self::stop_if_superseded). A member with an empty store belongs to no generation yet.
    pub fn hear_of_generation(&self, generation: ClusterGeneration) {
        if (1..generation.get()).contains(&self.generation().get()) {
            self.0.superseded.0.send_if_modified(|by| by.is_none() && by.replace(generation).is_none());
        }
    }

    /// Stops Raft, here and at every later start, if this member is superseded. Returns whether it is.
    pub async fn stop_if_superseded(&self) -> bool {
        let Some(generation) = self.superseded_by().get() else { return false };
        let path = self.0.dir.join(FILE);
        let write = move || durable_fs::write_file(&path, format!("1 {generation}\n").as_bytes());
        if let (Ok(Err(error)), ()) = tokio::join!(tokio::task::spawn_blocking(write), self.stop()) {
            tracing::error!(%error, "cannot record that this MDM is superseded; do not start it again");
        }
        true
    }
}
