//! The `Backups` service.

use std::{collections::BTreeMap, time::Duration};

use pflex_common::display::size::format_size;
use pflex_mdm_core::{
    command::{
        Answer,
        proto::{self, backup_command::Action},
    },
    state::{
        JobWait, State,
        limits::{MAX_NAME_BYTES, MAX_SNAPSHOT_NAME_BYTES},
        model::{JobId, TargetId},
    },
};
use pflex_proto::{
    auth::roles::Role,
    grpc_error_status::{self, Reason},
    ids::{ClientId, ClientSequence, VolumeId},
    pb::{self, EntityKind, RequestId, backups_server::Backups},
    rpc::Reply,
};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{BackupService, messages, queries};
use crate::api::{Call, View, error, sessions};

/// How long one call waits for a backup's snapshots. Below the client's timeout per attempt; a retry waits again.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(1);
const RECHECK: Duration = Duration::from_millis(5);

#[tonic::async_trait]
impl Backups for BackupService {
    async fn set_target(&self, request: Request<pb::SetBackupTargetRequest>) -> Reply<pb::BackupTarget> {
        let call = &Call::of(&request)?;
        let message = request.into_inner();
        let request = message.request;
        let set = messages::set_target_command(message);
        let id = match self.earlier_result(call, request).await? {
            Some(id) => id,
            None => {
                let preview = self.mdm.read_local(|state| state.backups().preview_target(&set));
                let (target, secrets) = preview.map_err(|refusal| error::from_rejection(&refusal))?;
                let access = messages::access(&target, secrets);
                let stored = |state: &State| {
                    state.backups().backup_target(target.id).map(|old| messages::stored_access(state, old))
                };
                if self.mdm.read_local(stored).as_ref() != Some(&access) {
                    self.query_target(call, &target, access, queries::Request::Check).await?;
                    self.leading.probes().forget(target.id);
                }
                self.propose_backup(call, request, Action::SetTarget(set)).await?
            }
        };
        self.workers.wake();
        let row = self
            .mdm
            .read_local(|state| Some(self.backup_target_row(state, state.backups().backup_target(TargetId(id))?)));
        // The target may have been removed since.
        Ok(Response::new(row.unwrap_or_else(|| pb::BackupTarget { id, ..Default::default() })))
    }

    async fn list_targets(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListBackupTargetsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let (_, mut targets) = call.view_copy(stale, |view| self.backup_target_rows(view.state())).await?;
        targets.retain(|target| name.is_empty() || target.name == name);
        if call.scope().is_project() {
            let bare = |it: pb::BackupTarget| pb::BackupTarget {
                id: it.id,
                name: it.name,
                encrypted: it.encrypted,
                ..Default::default()
            };
            targets = targets.into_iter().map(bare).collect();
        }
        if targets.is_empty() && !name.is_empty() {
            return Err(error::not_found("backup target", &name));
        }
        Ok(Response::new(pb::ListBackupTargetsReply { targets }))
    }

    async fn remove_target(&self, request: Request<pb::RemoveBackupTargetRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::RemoveBackupTargetRequest { request, target } = request.into_inner();
        self.propose_backup(call, request, Action::RemoveTarget(proto::RemoveBackupTarget { name: target })).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn create(&self, request: Request<pb::CreateBackupRequest>) -> Reply<pb::BackupJob> {
        let call = &Call::of(&request)?;
        let pb::CreateBackupRequest { request, target, sources, metadata, full } = request.into_inner();
        let caller = call.caller();
        if metadata && caller.role() != Some(Role::Admin) {
            let refusal = grpc_error_status::status(Reason::NotAllowed, "a metadata backup needs the admin role");
            return Err(self.mdm.audit_denial(&caller.name(String::new()), refusal));
        }
        sources.iter().try_for_each(|name| call.refuse_foreign(EntityKind::Volume, name))?;
        let id = match self.earlier_result(call, request).await? {
            Some(id) => id,
            None => {
                let ids = |state: &State| -> Vec<VolumeId> {
                    sources.iter().filter_map(|name| Some(state.entity(EntityKind::Volume, name)?.id.into())).collect()
                };
                let _turn = self.mdm.internal_turn(&self.mdm.read_local(ids)).await?;
                self.propose_backup(
                    call,
                    request,
                    Action::StartBackup(proto::StartBackup { target, sources, metadata, full }),
                )
                .await?
            }
        };
        self.wait_for_snapshots(JobId(id), sessions::wait_deadline(request, SNAPSHOT_WAIT)).await?;
        self.job_reply(id)
    }

    async fn restore(&self, request: Request<pb::RestoreBackupRequest>) -> Reply<pb::BackupJob> {
        let call = &Call::of(&request)?;
        let pb::RestoreBackupRequest { request, target, backup, names, pool, salvage, in_place } = request.into_inner();
        if let Some(id) = self.earlier_result(call, request).await? {
            return self.job_reply(id);
        }
        let mut backup = self.read_backup(call, &target, backup).await?;
        if !backup.damage.is_empty() {
            let what = format!("backup {} is damaged and cannot be restored: {}", backup.id, backup.damage);
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        let is_own = backup.cluster_id == self.mdm.cluster().as_bytes();
        let mut needed = BTreeMap::new();
        let mut replaced = Vec::new();
        for stored in backup.volumes.iter_mut().filter(|volume| names.is_empty() || names.contains_key(&volume.name)) {
            let name = names.get(&stored.name).unwrap_or(&stored.name);
            let existing = self.mdm.read_local(|state| {
                state.volume_by_name(name).filter(|it| in_place && call.scope().sees(&it.project)).cloned()
            });
            let bytes = needed
                .entry(existing.as_ref().map_or_else(|| pool.clone(), |it| format!("id:{}", it.pool)))
                .or_insert(0);
            *bytes = stored.data_bytes.saturating_add(*bytes);
            replaced.extend(existing.as_ref().map(|it| it.id));
            // A volume's own backup has its data key and its project, even if those have changed since.
            if let Some(volume) = existing.filter(|it| is_own && it.id.get() == stored.volume_id) {
                stored.wrapped_key = volume.wrapped_key;
                stored.project = volume.project;
            }
        }
        let project = backup.volumes.first().map_or("", |volume| &volume.project);
        needed.iter().try_for_each(|(pool, bytes)| self.check_restore_fits(pool, project, *bytes))?;
        let _turn = self.mdm.internal_turn(&replaced).await?;
        let manifest = Some(messages::manifest(backup));
        let names = names.into_iter().collect();
        let start = proto::StartRestore { target, manifest, names, pool, salvage, in_place };
        self.job_reply(self.propose_backup(call, request, Action::StartRestore(start)).await?)
    }

    async fn verify(&self, request: Request<pb::BackupReference>) -> Reply<pb::BackupJob> {
        let call = &Call::of(&request)?;
        self.verify_or_delete(call, request.into_inner(), false).await
    }

    async fn delete(&self, request: Request<pb::BackupReference>) -> Reply<pb::BackupJob> {
        let call = &Call::of(&request)?;
        self.verify_or_delete(call, request.into_inner(), true).await
    }

    async fn list(&self, request: Request<pb::ListBackupsRequest>) -> Reply<pb::ListBackupsReply> {
        let call = &Call::of(&request)?;
        let mut reply = self.list_backups(call, request.into_inner()).await?;
        self.mdm.read_local(|state| messages::mark_damaged(state, &mut reply));
        Ok(Response::new(reply))
    }

    async fn list_jobs(&self, request: Request<pb::ListBackupJobsRequest>) -> Reply<pb::ListBackupJobsReply> {
        let call = &Call::of(&request)?;
        let pb::ListBackupJobsRequest { stale, job_id } = request.into_inner();
        let list = |view: View<'_>| {
            let mut jobs = match job_id {
                0 => self.backup_job_rows(view.state()),
                id => Vec::from_iter(self.backup_job_row(view.state(), JobId(id))),
            };
            jobs.retain(|job| view.sees(&job.project));
            jobs
        };
        let (_, jobs) = call.view(stale, list).await?;
        if jobs.is_empty() && job_id != 0 {
            return Err(no_such_job(job_id));
        }
        Ok(Response::new(pb::ListBackupJobsReply { jobs }))
    }

    async fn cancel_job(&self, request: Request<pb::CancelBackupJobRequest>) -> Reply<pb::BackupJob> {
        let call = &Call::of(&request)?;
        let pb::CancelBackupJobRequest { request, job_id } = request.into_inner();
        self.job_reply(self.propose_backup(call, request, Action::CancelJob(proto::CancelBackupJob { job_id })).await?)
    }

    async fn set_schedule(&self, request: Request<pb::SetBackupScheduleRequest>) -> Reply<pb::BackupSchedule> {
        let call = &Call::of(&request)?;
        let pb::SetBackupScheduleRequest { request, schedule, target, every_minutes, keep } = request.into_inner();
        let keep = keep.map(|pb::BackupRetention { last, daily, weekly, monthly }| proto::BackupRetention {
            last,
            daily,
            weekly,
            monthly,
        });
        let set = proto::SetBackupSchedule { schedule: schedule.clone(), target, every_minutes, keep };
        let target = TargetId(self.propose_backup(call, request, Action::SetSchedule(set)).await?);
        let row = self.mdm.read_local(|state| {
            let policy = state.snapshots().policy_by_name(&state.resolve(EntityKind::Schedule, &schedule))?;
            messages::schedule_row(state, state.backups().backup_schedule(policy.id, target)?)
        });
        Ok(Response::new(row.unwrap_or_else(|| pb::BackupSchedule { schedule, ..Default::default() })))
    }

    async fn list_schedules(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListBackupSchedulesReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let list = |view: View<'_>| {
            let state = view.state();
            let name = state.resolve(EntityKind::Schedule, &name);
            let rows = self.backup_schedule_rows(state);
            let rows = rows.into_iter().filter(|row| view.entity(EntityKind::Schedule, &row.schedule).is_some());
            rows.filter(|row| name.is_empty() || row.schedule == name).collect()
        };
        Ok(Response::new(pb::ListBackupSchedulesReply { schedules: call.view(stale, list).await?.1 }))
    }

    async fn remove_schedule(&self, request: Request<pb::RemoveBackupScheduleRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::RemoveBackupScheduleRequest { request, schedule, target } = request.into_inner();
        self.propose_backup(call, request, Action::RemoveSchedule(proto::RemoveBackupSchedule { schedule, target }))
            .await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn list_newest(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListNewestBackupsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let list = |state: &State| match (name.as_str(), state.entity(EntityKind::Volume, &name)) {
            ("", _) => self.newest_backup_rows(state, None),
            (_, Some(volume)) => self.newest_backup_rows(state, Some(volume.id.into())),
            (_, None) => Vec::new(),
        };
        let seen = |view: View<'_>| {
            let state = view.state();
            let mut rows = list(state);
            rows.retain(|row| state.volume(row.volume_id.into()).is_some_and(|volume| view.sees(&volume.project)));
            rows
        };
        Ok(Response::new(pb::ListNewestBackupsReply { backups: call.view_copy(stale, seen).await?.1 }))
    }
}

impl BackupService {
    /// Proposes a user's command, and returns the id of the object that it created or changed.
    async fn propose_backup(&self, call: &Call, request: Option<RequestId>, action: Action) -> Result<u64, Status> {
        let (_, answer) = call.propose_once(request, action.into()).await?;
        self.leading.job_queued.notify_one();
        id_in(answer)
    }

    /// Returns the result of a request that was already executed. Its retry must not ask a worker again, because the
    /// answer may have changed: the backup that it deletes may be gone.
    async fn earlier_result(&self, call: &Call, request: Option<RequestId>) -> Result<Option<u64>, Status> {
        let id = request.unwrap_or_default();
        let stored = |state: &State| {
            state.sessions().stored_outcome(ClientId(id.client_id), ClientSequence(id.sequence))?.result.clone()
        };
        let (_, answer) = call.inspect(false, stored).await?;
        call.check_session_owner(request)?;
        answer.filter(|_| !call.is_dry_run()).map(id_in).transpose()
    }

    /// Waits until a backup has its snapshots, so that it contains nothing that is written after the reply.
    async fn wait_for_snapshots(&self, id: JobId, deadline: Instant) -> Result<(), Status> {
        let wait = |state: &State| state.backups().backup_job(id).and_then(|job| state.backups().backup_job_wait(job));
        while self.mdm.read_local(wait) == Some(JobWait::Snapshots) {
            if Instant::now() >= deadline {
                let what =
                    format!("backup job {0} is waiting for its snapshots; see `pflex backup job show {0}`", id.0);
                return Err(grpc_error_status::status(Reason::UnknownOutcome, what));
            }
            tokio::time::sleep(RECHECK).await;
        }
        Ok(())
    }

    async fn verify_or_delete(
        &self,
        call: &Call,
        reference: pb::BackupReference,
        delete: bool,
    ) -> Reply<pb::BackupJob> {
        let pb::BackupReference { request, target, backup } = reference;
        if let Some(id) = self.earlier_result(call, request).await? {
            return self.job_reply(id);
        }
        let mut backup = self.read_backup(call, &target, backup).await?;
        backup.volumes.iter_mut().for_each(|volume| volume.settings = None);
        let manifest = Some(messages::manifest(backup));
        let start = proto::StartVerifyOrDelete { target, manifest, delete };
        self.job_reply(self.propose_backup(call, request, Action::StartVerifyOrDelete(start)).await?)
    }

    async fn list_backups(
        &self,
        call: &Call,
        mut list: pb::ListBackupsRequest,
    ) -> Result<pb::ListBackupsReply, Status> {
        let is_id = |id: &str| id.len() <= MAX_NAME_BYTES && id.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
        if !is_id(&list.backup) || !is_id(&list.before) || list.volume.len() > MAX_SNAPSHOT_NAME_BYTES {
            let what = "invalid backup id or volume name; an id looks like 20261227-120000-9f3a1c2e";
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let find = |state: &State| {
            let target =
                state.backups().find_usable_target(&list.target).map_err(|refusal| error::from_rejection(&refusal))?;
            Ok::<_, Status>((
                target.clone(),
                messages::stored_access(state, target),
                state.resolve(EntityKind::Volume, &list.volume),
            ))
        };
        let (target, access, volume) = call.inspect(false, find).await?.1?;
        list.target = target.name.clone();
        list.volume = volume;
        let known_damage = target.damaged.get(&list.backup).map(|why| (list.backup.clone(), why));
        let wanted = list.backup.clone();
        let mut reply =
            match (self.query_target(call, &target, access, queries::Request::List(list)).await, known_damage) {
                // Deleting the backup ends its warning, so that must work even if its objects are gone.
                (Err(error), Some((id, why))) if error.code() == Code::NotFound => {
                    let backups = vec![pb::Backup { id, damage: why.clone(), ..Default::default() }];
                    pb::ListBackupsReply { backups, ..Default::default() }
                }
                (reply, _) => reply?,
            };
        let scope = call.scope();
        if scope.is_project() {
            reply
                .backups
                .retain(|it| !it.volumes.is_empty() && it.volumes.iter().all(|volume| scope.sees(&volume.project)));
            if reply.backups.is_empty() && !wanted.is_empty() {
                return Err(error::not_found("backup", &wanted));
            }
        }
        Ok(pb::ListBackupsReply { target: target.name, ..reply })
    }

    async fn read_backup(&self, call: &Call, target: &str, id: String) -> Result<pb::Backup, Status> {
        if id.is_empty() {
            return Err(grpc_error_status::status(Reason::Invalid, "no backup was given; see `pflex backup list`"));
        }
        let list = pb::ListBackupsRequest { target: target.to_owned(), backup: id.clone(), ..Default::default() };
        let found = self.list_backups(call, list).await?.backups.into_iter().find(|backup| backup.id == id);
        found.ok_or_else(|| error::not_found("backup", &id))
    }

    /// Refuses a restore that would fill the pool, which would fail the applications' writes too.
    fn check_restore_fits(&self, pool: &str, project: &str, bytes: u64) -> Result<(), Status> {
        let device_reports = self.mdm.device_reports();
        let shortage = self.mdm.read_local(|state| {
            let pool = match pool {
                "" => state.projects().only_pool_of(project)?,
                name => state.pool_by_name(&state.resolve(EntityKind::Pool, name))?,
            };
            let left = state.capacity().pool_space(pool, &device_reports).left?.writable.get();
            (bytes > left).then(|| {
                format!(
                    "pool {} has {} left, and the restore writes {}; add devices, free space or choose another pool",
                    pool.name,
                    format_size(left),
                    format_size(bytes)
                )
            })
        });
        shortage.map_or(Ok(()), |what| Err(grpc_error_status::status(Reason::NoCapacity, what)))
    }

    fn job_reply(&self, id: u64) -> Reply<pb::BackupJob> {
        self.mdm
            .read_local(|state| self.backup_job_row(state, JobId(id)))
            .map(Response::new)
            .ok_or_else(|| no_such_job(id))
    }
}

fn id_in(answer: Answer) -> Result<u64, Status> {
    match answer {
        Answer::Created(proto::Created { id, .. }) | Answer::Done(proto::Done { id }) => Ok(id),
        Answer::Error(refusal) => Err(error::from_rejection(&refusal)),
        _ => Err(error::unexpected_result()),
    }
}

fn no_such_job(id: u64) -> Status {
    let what =
        format!("backup job {id}: there is no such job, or it has left the history; see `pflex backup job list`");
    grpc_error_status::status(Reason::NotFound, what)
}
