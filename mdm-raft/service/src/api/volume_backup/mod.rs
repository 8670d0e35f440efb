//! Volume backups in the API: the services `Backups` and `BackupWorkers`, and the leader's task.
//!
//! `service` handles users' requests, `queries` relays those that need the target to a worker, `workers` is the
//! workers' side, and `driver` proposes what `reconciler::volume_backup` decides. `probe` checks the targets.
//! `messages` and `status` describe the state.

mod driver;
mod messages;
mod probe;
mod queries;
mod service;
mod status;
mod workers;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::{health::Finding, state::State};
use tokio::sync::Notify;

use self::{probe::Probes, queries::Queries};
use super::{Mdm, transfer_workers::Workers};

pub(in crate::api) use self::{
    queries::MAX_QUERIES,
    status::{explain, limits},
};

/// Up to this many volumes with backups or backup schedules, a review of them all is cheap enough for every call.
const FEW_VOLUMES: usize = 1_000;
/// Each further volume lengthens the pause between reviews, so that they take a constant share of the leader's time:
/// 100,000 volumes are reviewed every 20 s.
const PAUSE_PER_VOLUME: Duration = Duration::from_micros(200);

/// Serves `Backups` and `BackupWorkers`, and drives the jobs.
#[derive(Clone)]
pub(crate) struct BackupService {
    mdm: Mdm,
    workers: Arc<Workers>,
    leading: Arc<BackupState>,
}

impl BackupService {
    pub(in crate::api) fn new(mdm: &Mdm, workers: &Arc<Workers>) -> Self {
        Self { mdm: mdm.clone(), workers: Arc::clone(workers), leading: Arc::default() }
    }
}

/// The soft state of volume backups. Lock order: the replicated state first.
#[derive(Default)]
struct BackupState {
    queries: Mutex<Queries>,
    query_answered: Notify,
    probes: Mutex<Probes>,
    job_queued: Notify,
    /// When this MDM became the leader; `None` on a follower.
    leader_since: Mutex<Option<Instant>>,
    /// The findings of the last review of the volumes, and when it ended.
    reviewed: Mutex<Option<(Instant, Vec<Finding>)>>,
}

impl BackupState {
    fn queries(&self) -> MutexGuard<'_, Queries> {
        self.queries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn probes(&self) -> MutexGuard<'_, Probes> {
        self.probes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn leader_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.leader_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reviewed(&self) -> MutexGuard<'_, Option<(Instant, Vec<Finding>)>> {
        self.reviewed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the pause between two passes over all volumes that have, or should have, backups.
fn review_pause(state: &State) -> Duration {
    let scheduled: usize =
        state.backups().all_backup_schedules().map(|it| state.volumes_assigned_to(it.policy).len()).sum();
    let further = scheduled.max(state.backups().all_volume_backups().len()).saturating_sub(FEW_VOLUMES);
    PAUSE_PER_VOLUME.saturating_mul(u32::try_from(further).unwrap_or(u32::MAX))
}
