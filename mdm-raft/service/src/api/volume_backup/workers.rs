//! The `BackupWorkers` service, and the assignments that a worker's poll returns. Only these carry a target's secrets.

use std::time::Instant;

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::{
    command::proto::{self, backup_command::Action},
    state::{
        State,
        model::{BackupJob, BackupJobKind, BackupJobResult, JobId},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::SdcId,
    pb::{self, backup_workers_server::BackupWorkers},
    rpc::Reply,
};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::{BackupService, messages};
use crate::api::{Call, recovery::metadata_backup::BackupParts};

/// The settings of further volumes are left out, because a backup's description must fit into one reply.
const MAX_SETTINGS_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl BackupWorkers for BackupService {
    async fn answer_query(&self, request: Request<pb::TargetAnswer>) -> Reply<pb::WorkerAck> {
        let call = &Call::of(&request)?;
        let answer = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, answer.sdc_id)?;
        self.mdm.require_leader()?;
        let answer = self.leading.probes().answer(answer, Instant::now());
        if answer.is_some_and(|answer| !self.leading.queries().answer(answer)) {
            return Err(not_assigned("the query"));
        }
        self.leading.query_answered.notify_waiters();
        Ok(Response::new(pb::WorkerAck {}))
    }

    async fn finish_job(&self, request: Request<pb::FinishBackupJobRequest>) -> Reply<pb::WorkerAck> {
        let call = &Call::of(&request)?;
        let pb::FinishBackupJobRequest {
            sdc_id,
            job_id,
            failure,
            done_bytes,
            stored_bytes,
            deleted_backups,
            damaged_volumes,
            damaged,
            target_unusable,
            lost,
        } = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, sdc_id)?;
        let id = JobId(job_id);
        let sdc = SdcId(sdc_id);
        let is_repeated = |state: &State| {
            let finished =
                state.backups().finished_backup_job(id).filter(|job| job.result != BackupJobResult::Cancelled);
            finished.zip(state.sdc(sdc)).is_some_and(|(job, sdc)| job.worker == sdc.name)
        };
        match call
            .read(false, |state| (assigned_job(state, id, sdc).map(|job| job.target), is_repeated(state)))
            .await?
            .1
        {
            (Some(target), _) => {
                if target_unusable && self.leading.probes().pass_over(target, sdc, &failure, Instant::now()) {
                    return Err(grpc_error_status::status(Reason::Precondition, "another worker will try the job"));
                }
                let finish = proto::FinishBackupJob {
                    job_id,
                    sdc_id,
                    failure,
                    done_bytes,
                    stored_bytes,
                    deleted_backups,
                    damaged_volumes,
                    damaged,
                    lost,
                };
                call.propose(None, Action::FinishJob(finish).into()).await?;
            }
            (None, true) => {}
            (None, false) => return Err(not_assigned(&format!("backup job {job_id}"))),
        }
        Ok(Response::new(pb::WorkerAck {}))
    }

    type ReadMetadataStream = BackupParts;

    async fn read_metadata(&self, request: Request<pb::ReadMetadataRequest>) -> Reply<BackupParts> {
        let call = &Call::of(&request)?;
        let pb::ReadMetadataRequest { sdc_id, job_id } = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, sdc_id)?;
        let kind = |state: &State| assigned_job(state, JobId(job_id), SdcId(sdc_id)).map(|job| job.kind);
        if call.read(false, kind).await?.1 != Some(BackupJobKind::Metadata) {
            return Err(not_assigned(&format!("metadata backup job {job_id}")));
        }
        self.mdm.back_up(false).await.map(Response::new)
    }
}

impl BackupService {
    /// Returns the jobs that a worker must run, and the queries that it must answer.
    pub(in crate::api) fn backup_assignments(
        &self,
        state: &State,
        sdc: SdcId,
    ) -> (Vec<pb::BackupAssignment>, Vec<pb::TargetQuery>) {
        let jobs = state.backups().all_backup_jobs().filter(|job| job.worker == Some(sdc));
        let mut queries = self.leading.queries().assigned_to(sdc);
        queries.extend(self.leading.probes().assigned_to(sdc));
        (jobs.filter_map(|job| assignment(state, job)).collect(), queries)
    }
}

/// Returns `None` for a job that can no longer succeed, which the leader is about to fail.
fn assignment(state: &State, job: &BackupJob) -> Option<pb::BackupAssignment> {
    let target = state.backups().backup_target(job.target)?;
    let mut backup = pb::Backup { id: job.backup.clone(), ..Default::default() };
    if job.kind.writes() || job.kind == BackupJobKind::Prune {
        backup.cluster_id = state.cluster()?.id.as_bytes().to_vec();
        backup.schedule.clone_from(&job.schedule);
        backup.metadata = job.kind != BackupJobKind::Backup && job.policy.is_none();
        backup.taken_at_ms = job.taken_wall_ms;
        backup.encrypted = target.encrypted;
    }
    if job.kind == BackupJobKind::Verify {
        // The worker reports these names as damaged if it cannot read the manifest.
        let names = job.volumes.iter().map(|volume| volume.name.clone());
        backup.volumes = names.map(|name| pb::BackupVolume { name, ..Default::default() }).collect();
    }
    let mut volumes = Vec::new();
    let mut settings_bytes = 0;
    for volume in job.volumes.iter().filter(|volume| volume.internal.is_some()) {
        let internal = state.backups().job_volume(job, volume)?;
        let base = volume.base.as_ref().filter(|base| state.backups().is_usable_base(base, internal));
        volumes.push(pb::AssignedVolume {
            name: volume.name.clone(),
            volume_id: internal.id.get(),
            base_backup: base.map(|base| base.backup.clone()).unwrap_or_default(),
            base_name: base.map(|base| base.name.clone()).unwrap_or_default(),
            base_volume_id: base.map_or(0, |base| base.snapshot.get()),
        });
        let settings = state
            .volume(volume.origin)
            .map(|it| pb::VolumeSettings { backup_schedule: String::new(), ..state.volumes().settings_of(it) });
        settings_bytes += settings.as_ref().map_or(0, |it| it.encoded_len());
        backup.volumes.extend((job.kind == BackupJobKind::Backup).then(|| pb::BackupVolume {
            name: volume.name.clone(),
            volume_id: volume.origin.get(),
            size_bytes: internal.size.get(),
            data_bytes: 0,
            wrapped_key: internal.wrapped_key.clone(),
            project: internal.project.clone(),
            incremental: base.is_some(),
            token_mode: pb::TokenMode::from(volume.token_mode).into(),
            settings: settings.filter(|it| it.encoded_len() > 0 && settings_bytes <= MAX_SETTINGS_BYTES),
        }));
    }
    let schedule = job.policy.and_then(|policy| state.backups().backup_schedule(policy, job.target));

    Some(pb::BackupAssignment {
        job_id: job.id.0,
        schedule_since_ms: schedule.map_or(0, |it| it.runs.since_wall_ms),
        salvage: job.salvage,
        kind: pb::BackupJobKind::from(job.kind).into(),
        target: Some(messages::stored_access(state, target)),
        bandwidth_limit: target.bandwidth_limit,
        backup: Some(backup),
        volumes,
        keep: if job.kind == BackupJobKind::Prune {
            Some(messages::retention(state.backups().retention_of(job)?))
        } else {
            None
        },
        damaged_backups: target.damaged.keys().filter(|_| job.kind == BackupJobKind::Prune).cloned().collect(),
        active_backups: if job.kind.removes() { state.backups().active_backups(job.target) } else { Vec::new() },
    })
}

fn assigned_job(state: &State, id: JobId, sdc: SdcId) -> Option<&BackupJob> {
    state.backups().backup_job(id).filter(|job| job.worker == Some(sdc))
}

fn not_assigned(what: &str) -> Status {
    grpc_error_status::status(Reason::Precondition, format!("{what} is not assigned to this client"))
}
