//! Watches a running MDM's data directory: that its store still exists, and how much space is left.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use tokio_util::sync::CancellationToken;

use super::Group;
use crate::{DiskSpace, FatalHook, durable_fs};

const INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Measures the file system that holds the MDM's store. Returns `None` if that fails.
    pub async fn disk_space(&self) -> Option<DiskSpace> {
        let dir = self.0.dir.clone();
        tokio::task::spawn_blocking(move || DiskSpace::measure(&dir)).await.ok()?.ok()
    }
}

/// Until `stop`, allocates or releases the reserve file as free space changes. Calls `fatal` if the store disappears:
/// its open files would keep working, but this MDM could never start again.
pub(super) async fn run(dir: PathBuf, fatal: FatalHook, stop: CancellationToken) {
    let mut was_missing = false;
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let path = dir.clone();
        let checked = tokio::task::spawn_blocking(move || (is_missing(&path), DiskSpace::adjust_reserve(&path)));
        let Ok((is_missing, space)) = checked.await else { continue };
        // One check may overlap the installation of a snapshot, which replaces the state's directory.
        if std::mem::replace(&mut was_missing, is_missing) && is_missing {
            let remedy = "put it back, or replace this MDM with `pflex mdm replace`";
            return fatal.call(&format!("the store in {} was deleted or moved; {remedy}", dir.display()));
        }
        if let Err(error) = space {
            tracing::warn!(%error, "cannot check the free disk space of the MDM's data directory");
        }
    }
}

fn is_missing(dir: &Path) -> bool {
    let lacks = |name: &str| dir.join(name).try_exists().is_ok_and(|exists| !exists);
    let lacks_state = |names: Vec<String>| names.iter().all(|name| lacks(&format!("{name}/CURRENT")));
    ["STORE", "CURRENT_STATE", "raft.db/CURRENT"].into_iter().any(lacks)
        || durable_fs::names(dir, "state-").is_ok_and(lacks_state)
}
