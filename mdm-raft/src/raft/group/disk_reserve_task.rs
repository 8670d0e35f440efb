//! A running MDM's disk space, and the task that maintains the reserve file it releases when the disk is full.

use std::{path::PathBuf, time::Duration};

use tokio_util::sync::CancellationToken;

use super::Group;
use crate::raft::DiskSpace;

/// Interval between adjustments of the reserve file, which the MDM releases when its disk is full.
const INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Measures the file system that holds the MDM's store. Returns `None` if that fails.
    pub async fn disk_space(&self) -> Option<DiskSpace> {
        let dir = self.0.dir.clone();
        tokio::task::spawn_blocking(move || DiskSpace::measure(&dir)).await.ok()?.ok()
    }
}

/// Allocates or releases the MDM's reserve file as free disk space changes, until `stop`.
pub(super) async fn maintain_reserve(dir: PathBuf, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let dir = dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || DiskSpace::adjust_reserve(&dir)).await {
            tracing::warn!(%error, "cannot check the free disk space of the MDM's data directory");
        }
    }
}
