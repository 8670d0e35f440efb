//! Detects MDM rollback by tracking the newest history point that this component has seen, in memory and in the file
//! `followed` (safety rule S18).
//!
//! Every call carries that point. MDMs restarted from older files do not know it and refuse the call, so the component
//! keeps its state and waits for up-to-date MDMs. The file is written when the point advances, at most once per
//! [`WRITE_INTERVAL`]. A power loss can lose that last interval, and a rollback to within it then goes undetected here.
//!
//! A newer generation is written at once, so that the component never returns to an older one (safety rule S39).
//!
//! The file is a line, `2 CLUSTER GENERATION.REVISION.MARK ADVANCED_AT FORMER_UNTIL`. The first number is its version,
//! and the last two are wall-clock times in milliseconds, which version 1 lacks.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClusterGeneration, ClusterId},
    mdm_history_position::{HistoryPosition, ParsePositionError},
};
use tokio::sync::Notify;
use tonic::Status;

use crate::{clock::wall_ms, durable_file, net::Endpoint};

/// Format version of the file that stores the newest cluster revision seen.
const VERSION: &str = "2";
/// Minimum interval between saves of the newest cluster revision seen; a busy cluster changes it constantly.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// The newest cluster revision seen, and the file that persists it, for detecting MDMs that were rolled back.
#[derive(Debug)]
pub(super) struct History {
    /// The file of the newest revision seen. `None` disables rollback detection, as for CLI commands.
    path: Option<PathBuf>,
    state: Arc<Mutex<State>>,
    /// Held during a write of the file, so that an older state never replaces a newer one.
    writing: Arc<Mutex<()>>,
    advanced: Notify,
}

#[derive(Debug, Default)]
struct State {
    cluster: Option<ClusterId>,
    /// Whether `cluster` is this process's, and not merely the file's.
    is_confirmed: bool,
    followed: Option<Followed>,
    /// The last refusal from a rolled-back MDM, kept to avoid logging it twice.
    refusal: String,
}

/// The times are 0 if unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Followed {
    newest: HistoryPosition,
    advanced_at_ms: u64,
    /// When a revision of the previous generation last arrived.
    former_until_ms: u64,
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
        let (cluster, followed) = stored.unzip();
        let state = Arc::new(Mutex::new(State { cluster, followed, ..State::default() }));
        Self { path, state, writing: Arc::default(), advanced: Notify::new() }
    }

    /// Sets the cluster id, discarding a stored revision that belongs to another cluster.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        let mut state = self.state();
        state.is_confirmed = true;
        if state.cluster.replace(cluster).is_some_and(|before| before != cluster) {
            state.followed = None;
        }
    }

    /// Returns the newest cluster revision seen, with its generation and leadership.
    pub(super) fn newest(&self) -> Option<HistoryPosition> {
        Some(self.state().followed?.newest)
    }

    /// Returns the newest generation seen of this process's cluster; 0 if none.
    pub(super) fn generation(&self) -> ClusterGeneration {
        let state = self.state();
        state.followed.filter(|_| state.is_confirmed).map(|it| it.newest.generation).unwrap_or_default()
    }

    /// Returns how long ago a revision of a generation before `generation` last arrived, in milliseconds.
    pub(super) fn since_generation_before(&self, generation: ClusterGeneration) -> Option<u64> {
        let followed = self.state().followed?;
        let at_ms =
            if followed.newest.generation < generation { followed.advanced_at_ms } else { followed.former_until_ms };
        (at_ms != 0).then(|| wall_ms().saturating_sub(at_ms))
    }

    /// Records a newer cluster revision, and returns whether it is one. An older one comes from a lagging MDM.
    pub(super) fn advance(&self, to: HistoryPosition) -> bool {
        let mut state = self.state();
        let before = state.followed.unwrap_or_default();
        // CLI commands track no revision: they must reach any MDM, including to recover from a rollback.
        let is_newer = self.path.is_some() && to.is_after(&before.newest);
        if is_newer {
            let is_restored = to.generation > before.newest.generation;
            let former_until_ms = if is_restored { before.advanced_at_ms } else { before.former_until_ms };
            state.followed = Some(Followed { newest: to, advanced_at_ms: wall_ms(), former_until_ms });
            drop(state);
            self.advanced.notify_one();
        }
        is_newer
    }

    /// Records that this process still acts on the newest revision, as if that had just arrived.
    pub(super) fn renew(&self) {
        self.state().followed.iter_mut().for_each(|followed| followed.advanced_at_ms = wall_ms());
        self.advanced.notify_one();
    }

    /// Records the generation of a restored cluster, and returns once that is on disk.
    pub(super) async fn raise_generation(&self, generation: ClusterGeneration) {
        if generation.get() > 1 && self.advance(HistoryPosition { generation, ..HistoryPosition::default() }) {
            self.save().await;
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
        loop {
            self.advanced.notified().await;
            self.save().await;
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    async fn save(&self) {
        let Some(path) = self.path.clone() else { return };
        let state = Arc::clone(&self.state);
        let writing = Arc::clone(&self.writing);
        let write = move || {
            let _writing = writing.lock().unwrap_or_else(PoisonError::into_inner);
            let stored = {
                let state = state.lock().unwrap_or_else(PoisonError::into_inner);
                state.cluster.zip(state.followed)
            };
            let Some((cluster, Followed { newest, advanced_at_ms, former_until_ms })) = stored else { return Ok(()) };
            let line = format!("{VERSION} {cluster} {newest} {advanced_at_ms} {former_until_ms}\n");
            durable_file::replace(&path, line.as_bytes())
        };
        // A failed write of the file is retried when the cluster revision next advances.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!("cannot save the last seen cluster revision: {error}: {}", error.io());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn load(path: &Path) -> Result<Option<(ClusterId, Followed)>, String> {
    let Some(content) = durable_file::read_if_exists(path).map_err(|error| error.to_string())? else { return Ok(None) };
    let text = String::from_utf8(content).map_err(|error| error.to_string())?;
    let parts: Vec<&str> = text.split_whitespace().collect();
    let (cluster, position, times) = match parts[..] {
        ["1", cluster, position] => (cluster, position, ["0", "0"]),
        [VERSION, cluster, position, advanced_at, former_until] => (cluster, position, [advanced_at, former_until]),
        _ => return Err(format!("the file is damaged, or has a format version above {VERSION}")),
    };
    let cluster = cluster.parse().map_err(|error: uuid::Error| error.to_string())?;
    let newest = position.parse().map_err(|error: ParsePositionError| error.to_string())?;
    let [advanced_at, former_until] = times.map(|time| time.parse::<u64>().map_err(|error| error.to_string()));
    Ok(Some((ClusterId(cluster), Followed { newest, advanced_at_ms: advanced_at?, former_until_ms: former_until? })))
}

#[cfg(test)]
mod tests {
    use pflex_proto::{ids::Revision, mdm_history_position::LeadershipMark};

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    fn point(generation: u64, revision: u64) -> HistoryPosition {
        let generation = ClusterGeneration(generation);
        let revision = Revision(revision);
        HistoryPosition { generation, revision, leadership: LeadershipMark(revision.0 + 7) }
    }

    async fn until_persisted(path: &Path, position: HistoryPosition) {
        while load(path).unwrap().map(|(cluster, it)| (cluster, it.newest)) != Some((CLUSTER, position)) {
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

    #[tokio::test]
    async fn a_newer_generation_is_on_disk_at_once_with_the_end_of_the_former_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("followed");
        let restored = ClusterGeneration(9);
        let open = || {
            let history = History::open(Some(path.clone()));
            assert_eq!(history.generation(), ClusterGeneration(0), "the file may be that of another cluster");
            history.set_cluster(CLUSTER);
            history
        };
        // As release 0.5.0 wrote it.
        std::fs::write(&path, format!("1 {CLUSTER} 1.60.43\n")).unwrap();
        assert_eq!((open().newest(), open().since_generation_before(restored)), (Some(point(1, 60)), None));

        std::fs::write(&path, format!("2 {CLUSTER} 1.60.43 {} 0\n", wall_ms() - 3_600_000)).unwrap();
        let hours = |history: &History| history.since_generation_before(restored).map(|ms| ms / 3_600_000);
        assert_eq!(hours(&open()), Some(1));
        open().raise_generation(restored).await;
        let later = open();
        later.advance(point(9, 5));
        assert_eq!((later.generation(), hours(&later)), (restored, Some(1)));
    }

    #[test]
    fn a_cli_command_tracks_no_history() {
        let history = History::open(None);
        history.advance(point(1, 60));
        assert_eq!(history.newest(), None);
    }
}
