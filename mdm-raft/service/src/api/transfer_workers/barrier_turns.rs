//! Lets users' commands and the snapshot barriers of backups and replication take turns.
//!
//! A volume has one open barrier at most, and the state machine refuses a snapshot, resize or rename meanwhile.
//! Replication opens one every few seconds, so without turns these commands would fail at random.

use std::time::Duration;

use pflex_mdm_core::{command::Body, state::State};
use pflex_proto::{grpc_error_status, ids::VolumeId, pb::EntityKind};
use tokio::{
    sync::{RwLockReadGuard, RwLockWriteGuard},
    time::Instant,
};
use tonic::Status;

use crate::api::Mdm;

/// How long one request waits for a barrier. Below the client's timeout per attempt; its retry waits again.
const MAX_WAIT: Duration = Duration::from_secs(1);
const RECHECK: Duration = Duration::from_millis(5);
const RETRY_MS: u64 = 50;

impl Mdm {
    /// Waits until no volume of a user's command has an internal barrier. None begins while the guard is held.
    pub(in crate::api) async fn user_turn(&self, body: &Body) -> Result<Option<RwLockReadGuard<'_, ()>>, Status> {
        if !matches!(
            body,
            Body::BeginCut(_) | Body::BeginMove(_) | Body::ResizeVolume(_) | Body::Rename(_) | Body::Delete(_)
        ) {
            return Ok(None);
        }
        let is_blocked = |state: &State| {
            let volumes = body.volume_references().into_iter();
            let volumes = volumes.filter_map(|name| state.volume_by_name(&state.resolve(EntityKind::Volume, name)));
            volumes.filter_map(|volume| state.snapshots().barrier(volume.barrier?)).any(|barrier| barrier.is_internal())
        };
        self.take_turn(|| self.barrier_turns().read(), is_blocked).await.map(Some)
    }

    /// Waits until none of `volumes` has an open barrier. Hold the guard while proposing a command that opens one.
    pub(in crate::api) async fn internal_turn(&self, volumes: &[VolumeId]) -> Result<RwLockWriteGuard<'_, ()>, Status> {
        let is_blocked =
            |state: &State| volumes.iter().any(|id| state.volume(*id).is_some_and(|it| it.barrier.is_some()));
        self.take_turn(|| self.barrier_turns().write(), is_blocked).await
    }

    async fn take_turn<F: Future>(
        &self,
        lock: impl Fn() -> F,
        is_blocked: impl Fn(&State) -> bool,
    ) -> Result<F::Output, Status> {
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            if !self.read_local(&is_blocked) {
                let guard = lock().await;
                if !self.read_local(&is_blocked) {
                    return Ok(guard);
                }
            }
            if Instant::now() >= deadline {
                self.require_leader()?;
                let what = "a snapshot of the volume is waiting for the storage servers; try again";
                return Err(grpc_error_status::overloaded(what, RETRY_MS));
            }
            tokio::time::sleep(RECHECK).await;
        }
    }
}
