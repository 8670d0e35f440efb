//! Moving and flattening volumes. These calls start, list and cancel a move; `snapshot::barrier` drives it.

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{Operation, State, model::Volume},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    id_in_place_of_name,
    ids::{PoolId, VolumeId},
    pb::{self, relocation_server::Relocation},
    rpc::Reply,
};
use tonic::{Request, Response};

use crate::api::{
    Call, Mdm, View, cluster::content_checks::ContentChecks, convert, error, snapshot::barrier::Barriers,
};

/// Serves `Relocation`.
#[derive(Clone)]
pub(crate) struct RelocationService {
    mdm: Mdm,
    barriers: Barriers,
    content_checks: ContentChecks,
}

#[tonic::async_trait]
impl Relocation for RelocationService {
    async fn move_volume(&self, request: Request<pb::MoveVolumeRequest>) -> Reply<pb::MoveVolumeReply> {
        let call = &Call::of(&request)?;
        let pb::MoveVolumeRequest { request, volume, pool } = request.into_inner();
        call.refuse_foreign(pb::EntityKind::Volume, &volume)?;
        let copied = self.mdm.read_local(|state| {
            let trees = state.volumes().all_moves().map(|(_, moving)| moving.to_tree);
            trees.map(|tree| (tree, copied_bytes(&self.barriers.move_progress(state, tree)))).collect()
        });
        let operation = Operation::Move { volume: &volume, pool: &pool, copied: &copied };
        call.check_fit(operation).await?;
        self.content_checks.require_enabled(&format!("volume {volume}"))?;
        if self.mdm.read_local(|state| !state.capacity().pools_affected(operation).is_empty()) {
            self.cancel_background_flatten(call, &volume).await;
        }
        match call
            .propose_once(request, Body::BeginMove(proto::BeginMove { volume, pool, ..Default::default() }))
            .await?
        {
            (_, Answer::Created(tree)) => Ok(Response::new(pb::MoveVolumeReply { to_tree_id: tree.id })),
            _ => Err(error::unexpected_result()),
        }
    }

    async fn cancel_move(&self, request: Request<pb::CancelMoveRequest>) -> Reply<pb::CancelMoveReply> {
        let call = &Call::of(&request)?;
        let pb::CancelMoveRequest { request, volume } = request.into_inner();
        let abandon = proto::AbandonMove { volume, to_tree_id: 0, why: "the volume move was cancelled".to_owned() };
        call.propose_once(request, Body::AbandonMove(abandon)).await?;
        Ok(Response::new(pb::CancelMoveReply {}))
    }

    async fn show_move(&self, request: Request<pb::ShowMoveRequest>) -> Reply<pb::ShowMoveReply> {
        let call = &Call::of(&request)?;
        // Only the leader receives the servers' reports on the progress of volume moves.
        self.mdm.require_leader()?;
        let name = request.into_inner().volume;
        let show = |view: View<'_>| {
            let state = view.state();
            let volume = id_in_place_of_name::id_of(&name)
                .map_or_else(|| state.volume_by_name(&name), |id| state.volume(VolumeId(id)))?;
            view.sees(&volume.project).then(|| self.move_reply(state, volume))
        };
        let (_, shown) = call.view(false, show).await?;
        let missing =
            || grpc_error_status::status(Reason::NotFound, format!("volume {name}: there is no volume with this name"));
        shown.map(Response::new).ok_or_else(missing)
    }

    async fn list_moves(&self, request: Request<pb::ListMovesRequest>) -> Reply<pb::ListMovesReply> {
        let call = &Call::of(&request)?;
        self.mdm.require_leader()?;
        let list = |view: View<'_>| {
            let state = view.state();
            // A move takes a volume and its snapshots along, and is listed once, under the volume.
            let volumes = state.volumes().all_moves().filter_map(|(_, moving)| {
                let mut members = moving.volumes.iter().filter_map(|id| state.volume(*id));
                members.find(|volume| volume.snapshot_of.is_none_or(|origin| !moving.volumes.contains(&origin)))
            });

            volumes.filter(|volume| view.sees(&volume.project)).map(|volume| self.move_reply(state, volume)).collect()
        };
        Ok(Response::new(pb::ListMovesReply { moves: call.view(false, list).await?.1 }))
    }
}

impl RelocationService {
    pub(in crate::api) fn new(mdm: &Mdm, barriers: &Barriers, content_checks: &ContentChecks) -> Self {
        Self { mdm: mdm.clone(), barriers: barriers.clone(), content_checks: content_checks.clone() }
    }

    /// A tree has one move at a time, and an operator's comes first.
    async fn cancel_background_flatten(&self, call: &Call, volume: &str) {
        let running = self.mdm.read_local(|state| {
            let volume = state.volume_by_name(&state.resolve(pb::EntityKind::Volume, volume))?;
            Some(state.volumes().background_flatten_of(volume.vtree)?.to_tree.get())
        });
        if let Some(to_tree_id) = running.filter(|_| !call.is_dry_run()) {
            let why = format!("volume {volume} is moved first");
            // If this fails, the flatten is over or the caller's own command fails too.
            drop(
                call.propose(None, Body::AbandonMove(proto::AbandonMove { to_tree_id, why, ..Default::default() }))
                    .await,
            );
        }
    }

    fn move_reply(&self, state: &State, volume: &Volume) -> pb::ShowMoveReply {
        let pool_name = |id: PoolId| state.pool(id).map(|pool| pool.name.clone()).unwrap_or_default();
        let moving = state.volumes().move_of(volume).map(|moving| {
            let reports = self.barriers.move_progress(state, moving.to_tree);
            let unserved = state.pgs_of(volume.pool).find(|pg| pg.config.primary.is_none());
            let unserved = unserved.map(|pg| format!("placement group {} is unavailable (no primary)", pg.id));
            pb::TreeMoveStatus {
                to_tree_id: moving.to_tree.get(),
                to_pool: pool_name(moving.to_pool),
                round: moving.round,
                copied_bytes: copied_bytes(&reports),
                trouble: unserved
                    .or_else(|| reports.into_iter().map(|report| report.trouble).max())
                    .unwrap_or_default(),
            }
        });
        pb::ShowMoveReply { volume: Some(convert::volume_in(state, volume)), pool: pool_name(volume.pool), moving }
    }
}

fn copied_bytes(reports: &[pb::MoveProgress]) -> u64 {
    reports.iter().map(|report| report.copied_bytes).fold(0, u64::saturating_add)
}
