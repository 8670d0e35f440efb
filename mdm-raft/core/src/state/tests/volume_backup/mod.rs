//! Tests of volume backups: the commands together with the leader's decisions.

mod jobs;
pub(super) mod random;
mod restore;
mod scale;
pub(super) mod schedules;
mod targets;

use pflex_proto::ids::SdcId;

use super::{
    snapshot::barrier::end,
    testing::world::{GIB, World, create_sdc, create_volume},
};
use crate::{
    command::{
        Answer, Body,
        proto::{self, backup_command::Action},
    },
    planner::volume_backup::assign::{Presence, next_action},
    state::model::{BackupJob, BackupJobResult, JobId},
};

const SECRET: &str = "hunter2";

/// Returns a cluster with volumes `v` and `w`, and the encrypted S3 target `t` with workers `c1` and `c2`.
fn cluster() -> World {
    let mut world = World::with_sds(2);
    for body in [create_sdc("c1"), create_sdc("c2"), create_volume("v", GIB), create_volume("w", GIB)] {
        world.ok(body);
    }
    world.ok(Action::SetTarget(new_target("t", &["c1", "c2"])).into());
    world
}

pub(super) fn new_target(name: &str, workers: &[&str]) -> proto::SetBackupTarget {
    let url = format!("s3://bucket/{name}");
    let endpoint = "http://127.0.0.1:1".to_owned();
    proto::SetBackupTarget {
        name: name.into(),
        must_be_new: true,
        location: Some(proto::BackupLocation { url, endpoint, ..Default::default() }),
        secrets: Some(secrets()),
        workers: Some(proto::BackupWorkerNames { names: strings(workers) }),
        ..Default::default()
    }
}

fn secrets() -> proto::BackupSecrets {
    let access_key_id = "id".to_owned();
    let secret_access_key = SECRET.to_owned();
    proto::BackupSecrets { access_key_id, secret_access_key, session_token: String::new(), encryption_key: vec![7; 32] }
}

fn strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

pub(super) fn backup(sources: &[&str]) -> Body {
    Action::StartBackup(proto::StartBackup { sources: strings(sources), ..Default::default() }).into()
}

pub(super) fn cancel(job: JobId) -> Body {
    Action::CancelJob(proto::CancelBackupJob { job_id: job.0 }).into()
}

fn remove_target(name: &str) -> Body {
    Action::RemoveTarget(proto::RemoveBackupTarget { name: name.into() }).into()
}

/// Returns the manifest that the backup job would write.
fn manifest(job: &BackupJob) -> Option<proto::BackupManifest> {
    let volumes = job.volumes.iter().map(|volume| proto::BackupManifestVolume {
        name: volume.name.clone(),
        volume_id: volume.origin.get(),
        size_bytes: GIB,
        wrapped_key: vec![3; 92],
        per_io_tokens: true,
        settings: None,
        project: job.project.clone(),
    });
    Some(proto::BackupManifest { id: job.backup.clone(), schedule: job.schedule.clone(), volumes: volumes.collect() })
}

fn verify_or_delete(job: &BackupJob, delete: bool) -> Body {
    let start = proto::StartVerifyOrDelete { target: String::new(), manifest: manifest(job), delete };
    Action::StartVerifyOrDelete(start).into()
}

/// Creates a job and completes its snapshot barrier.
#[track_caller]
fn start(world: &mut World, body: Body) -> JobId {
    let Answer::Created(created) = world.ok(body) else { panic!("no job was created") };
    if let Some(barrier) = job(world, JobId(created.id)).barrier {
        world.ok(end(barrier.0, 1));
    }
    JobId(created.id)
}

#[track_caller]
fn job(world: &World, id: JobId) -> BackupJob {
    world.state.backups().backup_job(id).expect("the job is unfinished").clone()
}

#[track_caller]
fn result(world: &World, id: JobId) -> BackupJobResult {
    world.state.backups().finished_backup_job(id).expect("the job has finished").result.clone()
}

/// Applies the leader's decisions, with all workers alive, and returns the running jobs.
fn assign(world: &mut World) -> Vec<JobId> {
    assign_with(world, |_| Presence::Alive)
}

fn assign_with(world: &mut World, presence: impl Fn(SdcId) -> Presence) -> Vec<JobId> {
    while let Some(action) = next_action(&world.state, |_, sdc| presence(sdc)) {
        world.ok(action.into());
    }
    assert!(world.reloaded() == world.state);
    world.state.backups().all_backup_jobs().filter(|job| job.worker.is_some()).map(|job| job.id).collect()
}

/// Reports a running job's end as its worker, and returns the job as it was.
#[track_caller]
fn finish(world: &mut World, id: JobId, report: proto::FinishBackupJob) -> BackupJob {
    let job = job(world, id);
    let sdc_id = job.worker.expect("the job is running").get();
    world.ok(Action::FinishJob(proto::FinishBackupJob { job_id: id.0, sdc_id, ..report }).into());
    job
}

#[track_caller]
fn succeed(world: &mut World, id: JobId) -> BackupJob {
    finish(world, id, proto::FinishBackupJob::default())
}

#[track_caller]
fn fail(world: &mut World, id: JobId) -> BackupJob {
    finish(world, id, proto::FinishBackupJob { failure: "access denied".into(), ..Default::default() })
}

/// Runs a whole backup.
#[track_caller]
pub(super) fn back_up(world: &mut World, sources: &[&str]) -> BackupJob {
    let id = start(world, backup(sources));
    assign(world);
    succeed(world, id)
}

/// Returns the backup that the job's first volume builds on.
fn base(job: &BackupJob) -> Option<&String> {
    job.volumes[0].base.as_ref().map(|base| &base.backup)
}

fn internal_volumes(world: &World) -> Vec<String> {
    world.state.all_volumes().filter(|volume| volume.is_internal()).map(|volume| volume.name.clone()).collect()
}

fn last_event(world: &World) -> (&str, &str) {
    let event = world.state.events.values().next_back().expect("there are events");
    (&event.kind, &event.what)
}
