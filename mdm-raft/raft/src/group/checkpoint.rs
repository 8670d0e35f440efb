//! Backups of the cluster metadata, and Raft snapshots on demand.

use std::{io, time::Duration};

use openraft::async_runtime::watch::WatchReceiver as _;

use super::Group;
use crate::store_error::StoreError;

/// Timeout for building a Raft snapshot. The largest cluster takes seconds, but the disk may be busy.
const BUILD_TIMEOUT: Duration = Duration::from_secs(60);

impl Group {
    /// Writes a backup of the applied state and returns its row count. Blocks, so do not call it from async code. Call
    /// [`read_barrier`](Self::read_barrier) first, or the backup may lack acknowledged commands.
    ///
    /// # Errors
    /// When the store cannot be read, or writing to `to` fails.
    pub fn back_up(&self, to: impl io::Write, wall_time_ms: u64) -> Result<u64, StoreError> {
        let (_, generation) = self.read_stale(|state| state.cluster().map(|cluster| cluster.generation));
        self.0.shared.database().back_up(to, generation.unwrap_or_default(), wall_time_ms)
    }

    /// Builds a snapshot that covers everything applied so far. Returns its last index and size, or `None` on timeout
    /// or if Raft has stopped.
    pub async fn snapshot_now(&self) -> Option<(u64, u64)> {
        let goal = self.status().applied.map_or(0, |applied| applied.index);
        let mut metrics = self.0.raft.metrics();
        let covered = |group: &Self| group.status().snapshot.is_some_and(|snapshot| snapshot.index >= goal);
        if !covered(self) {
            self.build_snapshot().await.ok()?;
        }
        let built = async {
            while !covered(self) {
                metrics.changed().await.ok()?;
            }
            Some(())
        };
        tokio::time::timeout(BUILD_TIMEOUT, built).await.ok()??;
        let handle = self.0.snapshots.current()?;
        let bytes = handle.manifest().files.iter().map(|file| file.size).sum();
        Some((handle.last_log().map_or(0, |last| last.index), bytes))
    }
}
