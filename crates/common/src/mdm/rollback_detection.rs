//! Detects MDM rollback by tracking the newest history point that this component has seen, in memory and in the file
//! `followed` (safety rule S18).
//!
//! Every call carries that point. MDMs restarted from older files do not know it and refuse the call, so the component
//! keeps its state and waits for up-to-date MDMs. The file is written when the point advances, at most once per
//! [`WRITE_INTERVAL`]. A power loss can lose that last interval, and a rollback to within it then goes undetected here.
//!
//! The file is a line, `1 CLUSTER GENERATION.REVISION.MARK`; the first number is its version.

use std::{
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::ClusterId,
    mdm_history_position::{HistoryPosition, ParsePositionError},
};
use tokio::sync::Notify;
use tonic::Status;

use crate::{durable_file, net::Endpoint};

/// Format version of the file that stores the newest cluster revision seen; no other version exists.
const VERSION: &str = "1";
/// Minimum interval between saves of the newest cluster revision seen; a busy cluster changes it constantly.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// The newest cluster revision seen, and the file that persists it, for detecting MDMs that were rolled back.
#[derive(Debug)]
pub(super) struct History {
    /// The file of the newest revision seen. `None` disables rollback detection, as for CLI commands.
    path: Option<PathBuf>,
    state: Mutex<State>,
    advanced: Notify,
}

#[derive(Debug, Default)]
struct State {
    cluster: Option<ClusterId>,
    newest: Option<HistoryPosition>,
    /// The last refusal from a rolled-back MDM, kept to avoid logging it twice.
    refusal: String,
}

impl History {
    /// Loads the stored cluster revision. An unreadable file is logged and treated as absent.
    pub(super) fn open(path: Option<PathBuf>) -> Self {
        let stored = path.as_deref().and_then(|path| match load(path) {
            Ok(stored) => stored,
            Err(why) => {
                tracing::error!(
                    path = %path.display(),
                    why,
                    "cannot load the last seen cluster revision; an earlier MDM rollback would go undetected"
                );
                None
            }
        });
        let (cluster, newest) = stored.unzip();
        Self { path, state: Mutex::new(State { cluster, newest, refusal: String::new() }), advanced: Notify::new() }
    }

    /// Sets the cluster id, discarding a stored revision that belongs to another cluster.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        let mut state = self.state();
        if state.cluster.replace(cluster).is_some_and(|before| before != cluster) {
            state.newest = None;
        }
    }

    /// Returns the newest cluster revision seen, with its generation and leadership.
    pub(super) fn newest(&self) -> Option<HistoryPosition> {
        self.state().newest
    }

    /// Records a newer cluster revision. An older one comes from a lagging MDM and is ignored.
    pub(super) fn advance(&self, to: HistoryPosition) {
        let mut state = self.state();
        // CLI commands track no revision: they must reach any MDM, including to recover from a rollback.
        if self.path.is_some() && state.newest.is_none_or(|newest| to.is_after(&newest)) {
            state.newest = Some(to);
            drop(state);
            self.advanced.notify_one();
        }
    }

    /// Logs a refusal by an MDM that was rolled back to before the revision that this process has seen.
    pub(super) fn log_refusal(&self, endpoint: &Endpoint, error: &Status) {
        if grpc_error_status::reason(error) != Some(Reason::OlderHistory) {
            return;
        }
        let mut state = self.state();
        if state.refusal != error.message() {
            error.message().clone_into(&mut state.refusal);
            drop(state);
            tracing::error!(%endpoint, "ignoring an MDM with outdated state: {}", error.message());
        }
    }

    /// Saves the newest cluster revision seen to disk whenever it advances, to detect MDM rollback after a restart.
    pub(super) async fn persist(&self) {
        let Some(path) = &self.path else { return std::future::pending().await };
        loop {
            self.advanced.notified().await;
            let stored = {
                let state = self.state();
                state.cluster.zip(state.newest)
            };
            if let Some((cluster, position)) = stored {
                let (path, line) = (path.clone(), format!("{VERSION} {cluster} {position}\n"));
                let written = tokio::task::spawn_blocking(move || durable_file::replace(&path, line.as_bytes())).await;
                // A failed write of the file is retried when the cluster revision next advances.
                if let Ok(Err(error)) = written {
                    tracing::warn!("cannot save the last seen cluster revision: {error}: {}", error.io());
                }
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn load(path: &Path) -> Result<Option<(ClusterId, HistoryPosition)>, String> {
    let Some(content) = durable_file::read_if_exists(path).map_err(|error| error.to_string())? else { return Ok(None) };
    let text = String::from_utf8(content).map_err(|error| error.to_string())?;
    let parts: Vec<&str> = text.split_whitespace().collect();
    let [version, cluster, position] = parts[..] else {
        return Err("the file of the last seen cluster revision is damaged".to_owned());
    };
    if version != VERSION {
        return Err(format!("the file has format version {version}, but this release supports only {VERSION}"));
    }
    let cluster = cluster.parse().map_err(|error: uuid::Error| error.to_string())?;
    Ok(Some((ClusterId(cluster), position.parse().map_err(|error: ParsePositionError| error.to_string())?)))
}

#[cfg(test)]
mod tests {
    use pflex_proto::{
        ids::{ClusterGeneration, Revision},
        mdm_history_position::LeadershipMark,
    };

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    fn point(generation: u64, revision: u64) -> HistoryPosition {
        let (generation, revision) = (ClusterGeneration(generation), Revision(revision));
        HistoryPosition { generation, revision, leadership: LeadershipMark(revision.0 + 7) }
    }

    async fn until_persisted(path: &Path, position: HistoryPosition) {
        while load(path).unwrap() != Some((CLUSTER, position)) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    #[tokio::test]
    async fn the_history_position_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("followed");
        let history = History::open(Some(path.clone()));
        assert_eq!(history.newest(), None);
        history.set_cluster(CLUSTER);
        history.advance(point(1, 60));
        history.advance(point(1, 52));
        tokio::select! {
            () = history.persist() => {}
            () = until_persisted(&path, point(1, 60)) => {}
        }
        let later = History::open(Some(path.clone()));
        assert_eq!(later.newest(), Some(point(1, 60)), "a member that lags changes nothing");
        later.set_cluster(CLUSTER);
        later.advance(point(2, 5));
        assert_eq!(later.newest(), Some(point(2, 5)), "revisions restart after a restore");
        later.set_cluster(ClusterId::from_bytes([4; 16]));
        assert_eq!(later.newest(), None, "another cluster's position is discarded");
        for bad in ["", "1 x 1.60.7", "2 03030303-0303-0303-0303-030303030303 1.60.7"] {
            std::fs::write(&path, bad).unwrap();
            assert_eq!(History::open(Some(path.clone())).newest(), None);
        }
    }

    #[test]
    fn a_cli_command_tracks_no_history() {
        let history = History::open(None);
        history.advance(point(1, 60));
        assert_eq!(history.newest(), None);
    }
}
