//! Gives queued backup jobs to workers, moves the jobs of a worker that is gone, and fails jobs that can never run.

use std::collections::BTreeMap;

use pflex_proto::ids::SdcId;

use crate::{
    command::proto::{self, backup_command::Action},
    state::{
        JobWait, State,
        model::{BackupJob, TargetId},
    },
};

/// The jobs that one worker runs at once. More would only share its network and disks; two let a small job pass a
/// large one. Beyond these each target may have one, so that an unreachable target blocks no other (S35).
pub const MAX_JOBS_PER_WORKER: usize = 2;

/// What the leader knows of a worker of one target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The worker polls.
    Alive,
    /// The worker has not polled lately. It keeps its jobs and gets no new ones.
    Unknown,
    /// Its jobs are moved: it has been silent for long, or cannot use a target that another worker can.
    Gone,
}

/// Returns the next change to the jobs: first those of the project with the fewest running ones, and of these the
/// oldest. The caller applies it before it asks again.
pub fn next_action(state: &State, presence: impl Fn(TargetId, SdcId) -> Presence) -> Option<Action> {
    if state.is_recovering() {
        return None;
    }
    let mut jobs = Vec::from_iter(state.backups().all_backup_jobs());
    let mut running: BTreeMap<&str, usize> = BTreeMap::new();
    for job in jobs.iter().filter(|job| job.worker.is_some()) {
        *running.entry(&job.project).or_default() += 1;
    }
    jobs.sort_by_key(|job| running.get(job.project.as_str()).copied());
    jobs.into_iter().find_map(|job| {
        let needs_worker = match job.worker {
            None => match state.backups().backup_job_wait(job) {
                Some(JobWait::Impossible(why)) => return Some(fail(job, why)),
                Some(JobWait::Snapshots | JobWait::Job(_)) => false,
                None => true,
            },
            Some(worker) => match state.backups().why_impossible(job) {
                Some(why) => return Some(fail(job, why)),
                None => presence(job.target, worker) == Presence::Gone,
            },
        };
        let sdc_id = needs_worker.then(|| least_busy_worker(state, job, &presence)).flatten()?.get();
        let previous_sdc_id = job.worker.map_or(0, SdcId::get);
        Some(Action::AssignJob(proto::AssignBackupJob { job_id: job.id.0, sdc_id, previous_sdc_id }))
    })
}

fn least_busy_worker(state: &State, job: &BackupJob, presence: impl Fn(TargetId, SdcId) -> Presence) -> Option<SdcId> {
    let target = state
        .backups()
        .backup_target(job.target)
        .filter(|target| state.backups().backup_target_problem(target).is_none())?;
    let load = |sdc: SdcId| (sdc, state.backups().all_backup_jobs().filter(|job| job.worker == Some(sdc)).count());
    let alive = target.workers.iter().copied().filter(|sdc| presence(target.id, *sdc) == Presence::Alive);
    let is_first = |sdc| state.backups().backup_jobs_of(target.id).all(|job| job.worker != Some(sdc));
    alive
        .map(load)
        .filter(|(sdc, jobs)| *jobs < MAX_JOBS_PER_WORKER || is_first(*sdc))
        .min_by_key(|(_, jobs)| *jobs)
        .map(|(sdc, _)| sdc)
}

fn fail(job: &BackupJob, failure: String) -> Action {
    Action::FinishJob(proto::FinishBackupJob { job_id: job.id.0, failure, ..Default::default() })
}
