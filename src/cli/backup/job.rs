//! `pflex backup job`, and the wait for a job that another verb has started.

use std::ops::ControlFlow;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{
    BackupJob, BackupJobKind, BackupJobState, CancelBackupJobRequest, ListBackupJobsRequest, LostRange,
};

use crate::{
    base::error::{Exit, Failure},
    cli::{
        env::CommandEnv,
        shared::{
            transfer_fields as fields,
            transfer_wait::{Pending, Wait},
            view::ViewArgs,
        },
    },
    connection::{
        lists::expect_one,
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
};

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// List the unfinished jobs and the most recent finished ones.
    #[command(after_help = "Example:\n  pflex backup job list --watch")]
    List(ViewArgs),
    /// Show a job.
    #[command(after_help = "Example:\n  pflex backup job show 7 --wait")]
    Show {
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Wait until the job ends, and exit with status 1 unless it succeeded.
        #[arg(long, conflicts_with_all = ["watch", "stale"])]
        wait: bool,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Cancel a job. A cancelled backup is not listed, and a cancelled restore leaves no volumes.
    #[command(after_help = "Example:\n  pflex backup job cancel 7")]
    Cancel {
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
    },
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List(view) => {
            let list = async || {
                let jobs = fetch(&session, "list backup jobs", view.freshness(), 0).await?;
                Ok(Document::List("backup jobs", jobs.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
        Verb::Show { id, wait: true, .. } => {
            report(env, find(&session, Freshness::Linearizable, id).await?, true).await
        }
        Verb::Show { id, wait: false, view } => {
            view.show(env, async || Ok(Document::One(record(&find(&session, view.freshness(), id).await?)))).await
        }
        Verb::Cancel { id } => {
            let request = CancelBackupJobRequest { request: None, job_id: id };
            let job = session.change(&format!("cancel backup job {id}"), Admin::cancel_backup_job, request).await?;
            env.print(&Document::One(record(&job)))
        }
    }
}

/// Prints a job, with `wait` after it has ended. A job that ended without success is an error.
pub(super) async fn report(env: &CommandEnv, mut job: BackupJob, wait: bool) -> Result<(), Failure> {
    let id = job.id;
    let verb = kind_name(job.kind());
    let what = format!("{verb} job {id}");
    let follow = format!("backup job show {id} --wait");
    if wait {
        let session = env.session()?;
        let poll = async || {
            let job = find(&session, Freshness::Linearizable, id).await?;
            if is_finished(&job) {
                return Ok(ControlFlow::Break(job));
            }
            Ok(ControlFlow::Continue(Pending {
                state: state_name(job.state()),
                progress: job.progress,
                problem: job.problem,
            }))
        };
        job = Wait { what: &what, verb, follow: &follow, limit: env.options.timeout }.until(poll).await?;
    }
    env.print(&Document::One(record(&job)))?;
    match job.state() {
        BackupJobState::Succeeded => Ok(()),
        BackupJobState::Failed => Err(Failure::new(Exit::Failed, format!("{what} failed: {}", job.problem))),
        BackupJobState::Cancelled => Err(Failure::new(Exit::Failed, format!("{what} was cancelled"))),
        BackupJobState::Queued | BackupJobState::Running | BackupJobState::Unspecified => {
            eprintln!("{what} runs in the background; follow it with `pflex {follow}`");
            Ok(())
        }
    }
}

pub(in crate::cli) fn is_finished(job: &BackupJob) -> bool {
    matches!(job.state(), BackupJobState::Succeeded | BackupJobState::Failed | BackupJobState::Cancelled)
}

pub(in crate::cli) const fn kind_name(kind: BackupJobKind) -> &'static str {
    match kind {
        BackupJobKind::Unspecified => "unknown",
        BackupJobKind::Backup => "backup",
        BackupJobKind::Metadata => "metadata",
        BackupJobKind::Restore => "restore",
        BackupJobKind::Verify => "verify",
        BackupJobKind::Delete => "delete",
        BackupJobKind::Prune => "prune",
    }
}

pub(in crate::cli) const fn state_name(state: BackupJobState) -> &'static str {
    match state {
        BackupJobState::Unspecified => "unknown",
        BackupJobState::Queued => "queued",
        BackupJobState::Running => "running",
        BackupJobState::Succeeded => "succeeded",
        BackupJobState::Failed => "failed",
        BackupJobState::Cancelled => "cancelled",
    }
}

async fn find(session: &Session, fresh: Freshness, id: u64) -> Result<BackupJob, Failure> {
    expect_one(fetch(session, &format!("show backup job {id}"), fresh, id).await?, "backup job", &id.to_string())
}

async fn fetch(session: &Session, what: &str, fresh: Freshness, job_id: u64) -> Result<Vec<BackupJob>, Failure> {
    let request = ListBackupJobsRequest { stale: fresh.is_stale(), job_id };
    Ok(mdm_read!(session, what, fresh, Backups.list_jobs(request))?.jobs)
}

pub(in crate::cli) fn record(job: &BackupJob) -> Record {
    Record::new(job.id)
        .column("id", "JOB", job.id)
        .column("kind", "KIND", kind_name(job.kind()))
        .column("state", "STATE", state_name(job.state()))
        .detail("target", "TARGET", &job.target)
        .column("backup", "BACKUP", fields::text(&job.backup))
        .column("volumes", "VOLUMES", job.volumes.clone())
        .detail("schedule", "SCHEDULE", fields::text(&job.schedule))
        .detail("worker", "WORKER", fields::text(&job.worker))
        .detail("created_at", "CREATED", fields::time(job.created_at_ms))
        .detail("finished_at", "FINISHED", fields::time(job.finished_at_ms))
        .column("progress", "PROGRESS", fields::progress(job.progress))
        .detail("stored_bytes", "ADDED TO TARGET", Value::Bytes(job.stored_bytes))
        .detail("lost", "LOST", lost_ranges(&job.lost))
        .column("problem", "PROBLEM", fields::text(&job.problem))
}

pub(super) fn lost_ranges(ranges: &[LostRange]) -> Value {
    let range = |LostRange { volume, offset, length }: &LostRange| {
        Value::Object(vec![("volume", volume.into()), ("offset", (*offset).into()), ("length", (*length).into())])
            .labelled(format!("{volume}: {length} bytes at {offset}"))
    };
    Value::List(ranges.iter().map(range).collect())
}
