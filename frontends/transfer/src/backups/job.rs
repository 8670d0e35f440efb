//! The life of one backup job on this worker: attempts with backoff, then the report of its outcome.
//!
//! Every attempt starts from what the target and the volumes hold, exactly as another worker's would.

use std::panic::AssertUnwindSafe;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use pflex_backup::{Error, ErrorKind, Result};
use pflex_common::display::format_duration;
use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    pb::{BackupAssignment, BackupJobKind, FinishBackupJobRequest},
    rpc,
};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::{Repositories, operations::Outcome};
use crate::{
    backoff::Backoff,
    context::Context,
    pacing::Pacer,
    status::{Status, Subject, shortened},
};

/// A job fails once it has been retried for this long without progress. Until then it holds its snapshots.
pub(super) const GIVE_UP_AFTER: Duration = Duration::from_secs(6 * 3600);
const FINISH_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(30), attempt: Duration::from_secs(5) };

pub(super) struct Job {
    pub(super) context: Context,
    pub(super) repositories: Repositories,
    pub(super) assignment: BackupAssignment,
    pub(super) pacer: Pacer,
    status: Status,
    /// The most bytes that any attempt has done, and when it got there.
    highest: Mutex<(u64, Instant)>,
}

impl Job {
    pub(super) fn new(
        context: Context,
        repositories: Repositories,
        assignment: BackupAssignment,
        pacer: Pacer,
    ) -> Self {
        let status = context.status.register(Subject::Job(assignment.job_id));
        Self { context, repositories, assignment, pacer, status, highest: Mutex::new((0, Instant::now())) }
    }

    pub(super) async fn run(self) {
        let request = self.execute().await;
        // A refusal means that the job was taken from this worker. It is then aborted, unless it comes straight back.
        let mut backoff = Backoff::default();
        while let Err(error) = self.context.mdm.call(FINISH_TIMEOUTS, rpc::BackupWorkers::finish_job, &request).await {
            debug!(job = request.job_id, %error, "cannot report the end of a backup job");
            backoff.wait().await;
        }
    }

    /// Runs the job to its end, and returns the report for the MDMs.
    pub(super) async fn execute(&self) -> FinishBackupJobRequest {
        let job = self.assignment.job_id;
        let kind = self.assignment.kind();
        let backup = self.assignment.backup.as_ref().map_or("", |backup| &backup.id);
        info!(job, ?kind, backup, "backup job started");
        let outcome = AssertUnwindSafe(self.retry()).catch_unwind().await;
        let outcome = outcome.unwrap_or_else(|_panic| Err(Error::permanent("internal error; see the worker's log")));
        let mut request = FinishBackupJobRequest {
            sdc_id: self.context.sdc.0,
            job_id: job,
            done_bytes: self.status.done_bytes(),
            ..FinishBackupJobRequest::default()
        };
        match outcome {
            Ok(Outcome { done_bytes, stored_bytes, deleted_backups, lost }) => {
                info!(job, ?kind, backup, done_bytes, stored_bytes, "backup job succeeded");
                self.status.clear_problem();
                request = FinishBackupJobRequest { done_bytes, stored_bytes, deleted_backups, lost, ..request };
            }
            Err(error) => {
                warn!(job, ?kind, backup, %error, "backup job failed");
                request.target_unusable = self.is_target_unusable(&error).await;
                request.failure = shortened(error.to_string());
                request.damaged = error.is_damage();
                request.damaged_volumes = self.damaged_volumes(&error);
            }
        }
        request
    }

    /// Reports progress. The last attempt's problem is withdrawn once this attempt gets further.
    pub(super) fn record_progress(&self, done: u64, total: Option<u64>) {
        let mut highest = self.highest();
        if done > highest.0 {
            *highest = (done, Instant::now());
            self.status.clear_problem();
        }
        self.status.set_progress(done, total);
    }

    async fn retry(&self) -> Result<Outcome> {
        let mut backoff = Backoff::default();
        let mut reached = None;
        let verified = Mutex::default();
        loop {
            let error = match self.attempt(&verified).await {
                Err(error) if error.is_retryable() => error,
                outcome => return outcome,
            };
            let (highest, since) = *self.highest();
            if since.elapsed() >= GIVE_UP_AFTER {
                return Err(Error::permanent(format!("no progress for {}: {error}", format_duration(GIVE_UP_AFTER))));
            }
            if reached.replace(highest) != Some(highest) {
                warn!(job = self.assignment.job_id, %error, "backup job interrupted; retrying");
                backoff.reset();
            }
            self.status.set_problem(error.to_string());
            backoff.wait().await;
        }
    }

    /// Whether a job has failed because this worker cannot use the target.
    async fn is_target_unusable(&self, error: &Error) -> bool {
        let target = self.assignment.target.as_ref();
        let Ok(repository) = self.repositories.get(target) else { return true };
        if error.kind() == ErrorKind::Denied {
            if !matches!(self.assignment.kind(), BackupJobKind::Restore | BackupJobKind::Verify) {
                repository.note_denied_write();
            }
            return true;
        }
        let is_missing = repository.check_writable().await.is_err();
        // Closing the repository cancels its maintenance, which may be renewing locks.
        if is_missing || error.is_damage() {
            self.repositories.forget(target);
        }
        is_missing
    }

    fn damaged_volumes(&self, error: &Error) -> Vec<String> {
        if !error.is_damage() || !error.damaged_volumes().is_empty() {
            return error.damaged_volumes().to_vec();
        }
        let listed = self.assignment.backup.iter().flat_map(|backup| &backup.volumes).map(|volume| &volume.name);
        let mut names: Vec<_> = listed.chain(self.assignment.volumes.iter().map(|one| &one.name)).cloned().collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    fn highest(&self) -> MutexGuard<'_, (u64, Instant)> {
        self.highest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
