//! Volume backups in the API: the services `Backups` and `BackupWorkers`, and the leader's task.
//!
//! `service` handles users' requests, `queries` relays those that need the target to a worker, `workers` is the workers'
//! side, and `driver` proposes what `reconciler::volume_backup` decides. `probe` checks the targets. `messages` and
//! `status` describe the state.

mod driver;
mod messages;
mod probe;
mod queries;
mod service;
mod status;
mod workers;

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use tokio::sync::Notify;

pub(in crate::api) use self::{
    driver::run,
    status::{explain, limits},
};

use self::{probe::Probes, queries::Queries};

/// The soft state of volume backups. Lock order: the replicated state first.
#[derive(Default)]
pub(crate) struct BackupState {
    queries: Mutex<Queries>,
    query_answered: Notify,
    probes: Mutex<Probes>,
    job_queued: Notify,
    /// When this MDM became the leader; `None` on a follower.
    leader_since: Mutex<Option<Instant>>,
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
}
