//! The `Snapshots` service. Each change is one command; calls that start a snapshot barrier wait for it to finish.
//!
//! When a barrier finishes, its result replaces the stored outcome of the request that started it. A retry therefore
//! gets the final result from any leader, even if the snapshots have since been deleted.

use std::time::Duration;

use pflex_mdm_core::{
    command::{
        Answer, Body,
        proto::{self, CutOptions, CutPurpose, CutTarget},
    },
    planner::flatten,
    state::model::{BarrierId, Volume},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClientId, ClientSequence, VolumeId},
    pb::{self, EntityKind, RequestId, snapshots_server::Snapshots},
    rpc::Reply,
};
use tokio::{sync::broadcast::error::RecvError, time::Instant};
use tonic::{Request, Response, Status};

use super::{
    barrier::Barriers,
    schedules::{self, Schedules},
};
use crate::api::{Call, Mdm, View, dry_run, error, sessions};

/// How long one call waits for a snapshot barrier to finish. Below the client's timeout per attempt; a retry continues
/// the wait.
const BARRIER_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of snapshots per reply, far below the 4 MiB limit of gRPC clients.
const PAGE_SIZE: usize = 1_000;

/// Serves `Snapshots`.
#[derive(Clone)]
pub(crate) struct SnapshotsService {
    mdm: Mdm,
    barriers: Barriers,
    schedules: Schedules,
}

#[tonic::async_trait]
impl Snapshots for SnapshotsService {
    async fn create(&self, request: Request<pb::CreateSnapshotsRequest>) -> Reply<pb::CreateSnapshotsReply> {
        let call = &Call::of(&request)?;
        let pb::CreateSnapshotsRequest { request, targets, writable, protect_for_ms, plain_names } =
            request.into_inner();
        let targets = targets.into_iter().map(|pb::SnapshotTarget { volume, name }| CutTarget { volume, name });
        let options = CutOptions { writable, protect_for_ms, plain_names, ..CutOptions::default() };
        let snapshots = self.run_barrier(call, request, CutPurpose::Snapshots, targets.collect(), options).await?;
        let group_id = snapshots.iter().map(|snapshot| snapshot.taken_by).max().unwrap_or(0);
        Ok(Response::new(pb::CreateSnapshotsReply { snapshots, group_id }))
    }

    async fn list(&self, request: Request<pb::SnapshotsRequest>) -> Reply<pb::SnapshotsReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let mut reply = call.view(request.stale, |view| page(view, &request)).await?.1?;
        self.mdm.add_allocations(&mut reply.snapshots);
        Ok(Response::new(reply))
    }

    async fn delete(&self, request: Request<pb::DeleteSnapshotsRequest>) -> Reply<pb::DeleteSnapshotsReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteSnapshotsRequest { request, snapshots, group_id } = request.into_inner();
        let body = Body::DeleteSnapshots(proto::DeleteSnapshots { snapshots, cut_id: group_id });
        let (_, Answer::Done(done)) = call.propose_once(request, body).await? else {
            return Err(error::unexpected_result());
        };
        Ok(Response::new(pb::DeleteSnapshotsReply { deleted: done.id }))
    }

    async fn make_writable(&self, request: Request<pb::MakeWritableRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::MakeWritableRequest { request, snapshot } = request.into_inner();
        call.change_volume(request, Body::ThawSnapshot(proto::ThawSnapshot { snapshot })).await.map(Response::new)
    }

    async fn protect(&self, request: Request<pb::ProtectSnapshotRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::ProtectSnapshotRequest { request, snapshot, for_ms } = request.into_inner();
        let body = Body::ProtectSnapshot(proto::ProtectSnapshot { snapshot, for_ms });
        call.change_volume(request, body).await.map(Response::new)
    }

    async fn clone_volume(&self, request: Request<pb::CloneVolumeRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::CloneVolumeRequest { request, source, name } = request.into_inner();
        let targets = vec![CutTarget { volume: source, name }];
        let mut clones = self.run_barrier(call, request, CutPurpose::Clones, targets, CutOptions::default()).await?;
        clones.pop().map(Response::new).ok_or_else(error::unexpected_result)
    }

    async fn restore(&self, request: Request<pb::RestoreVolumeRequest>) -> Reply<pb::RestoreVolumeReply> {
        let call = &Call::of(&request)?;
        let pb::RestoreVolumeRequest { request, snapshot, volume, safety_name, while_mapped } = request.into_inner();
        let targets = vec![CutTarget { volume, name: safety_name }];
        let options = CutOptions { snapshot, while_mapped, ..CutOptions::default() };
        let mut volumes = self.run_barrier(call, request, CutPurpose::Restore, targets, options).await?.into_iter();
        Ok(Response::new(pb::RestoreVolumeReply { safety_snapshot: volumes.next(), volume: volumes.next() }))
    }

    async fn undelete(&self, request: Request<pb::UndeleteVolumeRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::UndeleteVolumeRequest { request, snapshot } = request.into_inner();
        call.change_volume(request, Body::UndeleteVolume(proto::UndeleteVolume { snapshot })).await.map(Response::new)
    }

    async fn shrink(&self, request: Request<pb::ShrinkVolumeRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::ShrinkVolumeRequest { request, volume, size_bytes, discard_data } = request.into_inner();
        let targets = vec![CutTarget { volume: volume.clone(), name: String::new() }];
        let options = CutOptions { size_bytes, discard_data, ..CutOptions::default() };
        let shrunk = self.run_barrier(call, request, CutPurpose::Shrink, targets, options).await;
        // Only the servers know whether a shrink would cut off data, so a dry run must ask them.
        if !discard_data && shrunk.as_ref().is_err_and(dry_run::has_passed) {
            self.barriers.refuse_data_beyond(&volume, size_bytes).await?;
        }
        shrunk?.pop().map(Response::new).ok_or_else(error::unexpected_result)
    }

    async fn usage(&self, request: Request<pb::VolumeUsageRequest>) -> Reply<pb::VolumeUsageReply> {
        let call = &Call::of(&request)?;
        // Only the leader receives the servers' space usage reports, so a follower cannot answer this.
        self.mdm.require_leader()?;
        let name = request.into_inner().volume;
        let device_reports = self.mdm.device_reports();
        let usage = |view: View<'_>| {
            let usage = view.state().capacity().volume_usage(view.volume(&name)?, &device_reports);
            Some(pb::VolumeUsageReply {
                complete: usage.complete,
                written_bytes: usage.written_bytes,
                tree_bytes: usage.tree_bytes,
                snapshot_bytes: usage.snapshot_bytes,
                chunks_to_merge: usage.merge_left_chunks,
            })
        };
        call.view(false, usage).await?.1.map(Response::new).ok_or_else(|| error::not_found("volume", &name))
    }

    async fn set_schedule(&self, request: Request<pb::SetScheduleRequest>) -> Reply<pb::Schedule> {
        let call = &Call::of(&request)?;
        self.schedules.create_or_update_schedule(call, request.into_inner()).await.map(Response::new)
    }

    async fn change_schedule(&self, request: Request<pb::ChangeScheduleRequest>) -> Reply<pb::Schedule> {
        let call = &Call::of(&request)?;
        self.schedules.change_schedule_state(call, request.into_inner()).await.map(Response::new)
    }

    async fn preview_schedule(&self, request: Request<pb::SetScheduleRequest>) -> Reply<pb::SchedulePreview> {
        let call = &Call::of(&request)?;
        call.refuse_foreign(EntityKind::Schedule, &request.get_ref().schedule)?;
        self.schedules.preview_change(call, request.get_ref()).await.map(Response::new)
    }

    async fn list_schedules(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListSchedulesReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let list = |view: View<'_>| match name.as_str() {
            "" => Some(self.schedules.schedule_rows(view.state(), view.schedules())),
            name => Some(self.schedules.schedule_rows(view.state(), [view.schedule(name)?].into_iter())),
        };
        let schedules = call.view_copy(stale, list).await?.1.ok_or_else(|| error::not_found("schedule", &name))?;
        Ok(Response::new(pb::ListSchedulesReply { schedules }))
    }

    async fn list_schedules_of_tree(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListSchedulesReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let list = |view: View<'_>| Some(self.schedules.schedule_rows_of_tree(view, view.volume(&name)?));
        let schedules = call.view(stale, list).await?.1.ok_or_else(|| error::not_found("volume", &name))?;
        Ok(Response::new(pb::ListSchedulesReply { schedules }))
    }

    async fn delete_schedule(&self, request: Request<pb::DeleteScheduleRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteScheduleRequest { request, schedule } = request.into_inner();
        call.propose_once(request, Body::DeletePolicy(proto::DeletePolicy { name: schedule })).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn assign_schedule(&self, request: Request<pb::AssignScheduleRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::AssignScheduleRequest { request, volume, schedule } = request.into_inner();
        let body = Body::FollowPolicy(proto::FollowPolicy { volume, policy: schedule });
        call.change_volume(request, body).await.map(Response::new)
    }
}

impl SnapshotsService {
    pub(in crate::api) fn new(mdm: &Mdm, barriers: &Barriers, schedules: &Schedules) -> Self {
        Self { mdm: mdm.clone(), barriers: barriers.clone(), schedules: schedules.clone() }
    }

    /// Starts a snapshot barrier, or on a retry finds the one already started, and returns the resulting volumes.
    async fn run_barrier(
        &self,
        call: &Call,
        request: Option<RequestId>,
        purpose: CutPurpose,
        targets: Vec<CutTarget>,
        options: CutOptions,
    ) -> Result<Vec<pb::Volume>, Status> {
        let deadline = sessions::wait_deadline(request, BARRIER_WAIT);
        let volumes: Vec<_> = targets.iter().map(|it| &it.volume).chain([&options.snapshot]).cloned().collect();
        let body = Body::BeginCut(proto::BeginCut { purpose: purpose.into(), targets, options: Some(options) });
        let session = call.session_for(request).await?;
        let begun = call.propose(session.request, body).await;
        let answer = match begun.map_err(|refusal| self.final_if_no_room(refusal, &volumes))? {
            (_, Answer::Created(barrier)) => {
                self.wait_for_barrier(BarrierId(barrier.id), session.request.unwrap_or_default(), deadline).await?
            }
            (_, answer) => Some(answer),
        };
        match answer {
            Some(Answer::CutEnded(ended)) => {
                Ok(ended.volume_ids.into_iter().map(|id| self.mdm.current_volume(id, String::new())).collect())
            }
            Some(Answer::Error(refusal)) => Err(error::from_rejection(&refusal)),
            Some(_) | None => Err(grpc_error_status::status(
                Reason::OutcomeForgotten,
                "the operation has finished, but its result is no longer stored; list the volumes and \
                     snapshots to see its effect",
            )),
        }
    }

    /// Ends a request's wait for a flatten that does not fit into the pool.
    fn final_if_no_room(&self, refusal: Status, volumes: &[String]) -> Status {
        if grpc_error_status::cause(&refusal) != Some(pb::ErrorCause::Flattening) {
            return refusal;
        }
        let reports = self.mdm.device_reports();
        let Some(cause) = self.mdm.read_local(|state| flatten::waits_in_vain(state, volumes, &reports)) else {
            return refusal;
        };
        let (problem, _) = grpc_error_status::split_remedy(refusal.message());
        let message = format!("{problem}; delete snapshots or clones, or free space in the pool for a flatten");
        grpc_error_status::with_cause(Reason::LimitReached, cause, message)
    }

    /// Waits until `deadline` for the barrier to finish, and returns the request's stored outcome.
    async fn wait_for_barrier(
        &self,
        barrier: BarrierId,
        request: RequestId,
        deadline: Instant,
    ) -> Result<Option<Answer>, Status> {
        let mut applied = self.mdm.group().subscribe();
        while self.mdm.read_local(|state| state.snapshots().barrier(barrier).is_some()) {
            if matches!(tokio::time::timeout_at(deadline, applied.recv()).await, Err(_) | Ok(Err(RecvError::Closed))) {
                let what = "the storage servers have not finished yet; a retry with the same request id waits for them";
                return Err(grpc_error_status::status(Reason::UnknownOutcome, what));
            }
        }
        let client = ClientId(request.client_id);
        let sequence = ClientSequence(request.sequence);
        Ok(self.mdm.read_local(|state| state.sessions().stored_outcome(client, sequence)?.result.clone()))
    }
}

fn page(view: View<'_>, request: &pb::SnapshotsRequest) -> Result<pb::SnapshotsReply, Status> {
    let state = view.state();
    let origin_id = match request.volume.as_str() {
        "" => None,
        name => Some(find_origin_volume(view, name).ok_or_else(|| error::not_found("volume", name))?),
    };
    let group = (request.group_id != 0).then_some(BarrierId(request.group_id));
    let limit = if request.limit == 0 { PAGE_SIZE } else { PAGE_SIZE.min(request.limit as usize) };
    let mut found =
        state.snapshots_after(VolumeId(request.after_id), origin_id, group).filter(|it| view.sees(&it.project));
    let rows: Vec<&Volume> = found.by_ref().take(limit).collect();
    Ok(pb::SnapshotsReply {
        snapshots: rows.iter().map(|row| schedules::listed_volume(state, row)).collect(),
        next_after_id: found.next().and(rows.last()).map_or(0, |last| last.id.get()),
        levels: rows.iter().filter_map(|row| Some((row.id.get(), schedules::level_of(state, row)?))).collect(),
    })
}

/// Finds the volume called `name`, or a deleted volume whose snapshots still carry that name.
fn find_origin_volume(view: View<'_>, name: &str) -> Option<VolumeId> {
    let deleted =
        || view.state().first_snapshot_under(name).filter(|snapshot| view.sees(&snapshot.project))?.snapshot_of;
    view.volume(name).map(|volume| volume.id).or_else(deleted)
}
