//! A running member's disk space, and the task that maintains its reserve file.

use std::{path::PathBuf, time::Duration};

use tokio_util::sync::CancellationToken;

use super::Group;
use crate::raft::DiskSpace;

/// Interval between adjustments of the reserve.
const INTERVAL: Duration = Duration::from_secs(1);

impl Group {
    /// Measures the store's file system. Returns `None` if that fails.
    pub async fn disk_space(&self) -> Option<DiskSpace> {
        let dir = self.0.dir.clone();
        tokio::task::spawn_blocking(move || DiskSpace::measure(&dir)).await.ok()?.ok()
    }
}

/// Adjusts the reserve until `stop`.
pub(super) async fn keep_reserve(dir: PathBuf, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let dir = dir.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || DiskSpace::adjust_reserve(&dir)).await {
            tracing::warn!(%error, "cannot check the free space of the store");
        }
    }
}
