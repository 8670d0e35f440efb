//! Runs the backup jobs and answers the target queries that the leader assigns to this worker.

mod job;
mod operations;
mod queries;
mod repositories;
#[cfg(test)]
mod tests;
mod volume_io;

use std::collections::HashMap;
use std::sync::Arc;

use pflex_proto::pb::{BackupAssignment, TargetQuery};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use self::{job::Job, repositories::Repositories};
use crate::{context::Context, pacing::Pacer};

/// Maximum target queries that are answered at once.
const MAX_CONCURRENT_QUERIES: usize = 16;

/// A job's task. It is kept after it has ended, until the leader no longer lists the job.
struct RunningJob {
    assignment: BackupAssignment,
    pacer: Pacer,
    _task: AbortOnDropHandle<()>,
}

/// Keeps one task running for each assigned job and query. Dropping the future stops them all.
pub(crate) async fn run(context: Context) {
    let repositories = Repositories::new();
    let query_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES));
    let mut jobs: HashMap<u64, RunningJob> = HashMap::new();
    let mut queries: HashMap<u64, (TargetQuery, AbortOnDropHandle<()>)> = HashMap::new();
    let mut assignments = context.assignments.clone();
    loop {
        let assigned = Arc::clone(&assignments.borrow_and_update());
        jobs.retain(|_, running| assigned.jobs.iter().any(|job| is_same_work(job, &running.assignment)));
        for assignment in &assigned.jobs {
            let running = jobs.entry(assignment.job_id).or_insert_with(|| {
                let pacer = Pacer::new(assignment.bandwidth_limit);
                let job = Job::new(context.clone(), repositories.clone(), assignment.clone(), pacer.clone());
                let task = AbortOnDropHandle::new(tokio::spawn(job.run()));
                RunningJob { assignment: assignment.clone(), pacer, _task: task }
            });
            running.pacer.set_bandwidth(assignment.bandwidth_limit);
        }
        // Queries are compared whole, because a new leader may use an id again.
        queries.retain(|_, (query, _)| assigned.queries.contains(query));
        for query in &assigned.queries {
            queries.entry(query.id).or_insert_with(|| {
                let task =
                    queries::answer(context.clone(), repositories.clone(), Arc::clone(&query_slots), query.clone());
                (query.clone(), AbortOnDropHandle::new(tokio::spawn(task)))
            });
        }
        if assignments.changed().await.is_err() {
            return;
        }
    }
}

/// Whether a job that runs as `old` may go on as `new`. Other changes, such as new credentials, restart it.
fn is_same_work(new: &BackupAssignment, old: &BackupAssignment) -> bool {
    let without_settings = |it: &BackupAssignment| {
        let mut backup = it.backup.clone()?;
        backup.volumes.iter_mut().for_each(|volume| volume.settings = None);
        Some(backup)
    };
    (new.job_id, new.kind, &new.target, without_settings(new), &new.volumes, &new.keep)
        == (old.job_id, old.kind, &old.target, without_settings(old), &old.volumes, &old.keep)
}
