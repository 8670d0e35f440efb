//! The service `Replications`.

use pflex_common::{clock::wall_ms, display::size::format_size};
use pflex_mdm_core::{
    command::{
        Answer,
        proto::{self, replication_command::Action},
    },
    state::State,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::VolumeId,
    pb::{self, RequestId, replications_server::Replications},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{
    ReplicationService, body,
    peer_token::{self, PeerToken},
};
use crate::api::{Call, View, error};

const DEFAULT_TOKEN_VALID_MS: u64 = 3_600_000;
const MAX_TOKEN_VALID_MS: u64 = 7 * 24 * 3_600_000;

/// The caller's pause before it asks again whether a revocation has ended.
const FENCE_RETRY_MS: u64 = 500;

#[tonic::async_trait]
impl Replications for ReplicationService {
    async fn invite_peer(&self, request: Request<pb::InvitePeerRequest>) -> Reply<pb::InvitePeerReply> {
        let call = &Call::of(&request)?;
        let pb::InvitePeerRequest { request, peer: name, settings, valid_ms } = request.into_inner();
        if valid_ms > MAX_TOKEN_VALID_MS {
            return Err(invalid(&name, "a token can be valid for 7 days at most"));
        }
        let valid_ms = if valid_ms == 0 { DEFAULT_TOKEN_VALID_MS } else { valid_ms };
        let pairing = proto::Pairing { valid_ms, ..peer_token::new_pairing()? };
        let peer = self.set_peer(call, request, &name, settings, Some(pairing)).await?;
        // From the state, because a retry must get the token of the first attempt.
        let token = self.mdm.read_local(|state| {
            let keys = state.replications().keys_of_peer(peer.id)?;
            let peer = state.replications().peer(peer.id)?;
            Some(PeerToken {
                addresses: peer
                    .workers
                    .iter()
                    .filter_map(|worker| state.replications().address_of_worker(worker))
                    .collect(),
                cluster_id: self.mdm.cluster().as_bytes().to_vec(),
                pairing_id: peer.pairing_id.clone(),
                fingerprint: peer_token::fingerprint(&keys.certificate),
                secret: keys.secret.clone(),
            })
        });
        let token = token.ok_or_else(|| error::not_found("peer", &name))?.to_text();
        Ok(Response::new(pb::InvitePeerReply { peer: Some(peer), token }))
    }

    async fn add_peer(&self, request: Request<pb::AddPeerRequest>) -> Reply<pb::Peer> {
        let call = &Call::of(&request)?;
        let pb::AddPeerRequest { request, peer: name, settings, token } = request.into_inner();
        let Some(PeerToken { addresses, cluster_id, pairing_id, fingerprint, secret }) = PeerToken::parse(&token)
        else {
            return Err(invalid(&name, "this is not a complete token from `pflex peer invite`"));
        };
        if cluster_id == self.mdm.cluster().as_bytes() {
            return Err(invalid(&name, "the token is from this cluster; use it on the other one"));
        }
        let pairing =
            proto::Pairing { addresses, cluster_id, pairing_id, fingerprint, secret, ..peer_token::new_pairing()? };
        self.set_peer(call, request, &name, settings, Some(pairing)).await.map(Response::new)
    }

    async fn change_peer(&self, request: Request<pb::ChangePeerRequest>) -> Reply<pb::Peer> {
        let call = &Call::of(&request)?;
        let pb::ChangePeerRequest { request, peer, settings } = request.into_inner();
        self.set_peer(call, request, &peer, settings, None).await.map(Response::new)
    }

    async fn list_peers(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListPeersReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let (_, rows) = call.read(stale, |state| self.peer_rows(state)).await?;
        Ok(Response::new(pb::ListPeersReply { peers: select("peer", &name, rows, |row| &row.name)? }))
    }

    async fn remove_peer(&self, request: Request<pb::RemovePeerRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::RemovePeerRequest { request, peer } = request.into_inner();
        call.propose_once(request, body(Action::RemovePeer(peer))).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn create(&self, request: Request<pb::CreateReplicationRequest>) -> Reply<pb::Replication> {
        let call = &Call::of(&request)?;
        let pb::CreateReplicationRequest { request, name, peer, volumes, rpo_ms, bandwidth_limit } =
            request.into_inner();
        let create =
            proto::CreateReplication { name: name.clone(), peer, volumes: members(volumes), rpo_ms, bandwidth_limit };
        self.change_replication(call, request, &name, Action::Create(create)).await.map(Response::new)
    }

    async fn change(&self, request: Request<pb::ChangeReplicationRequest>) -> Reply<pb::Replication> {
        let call = &Call::of(&request)?;
        let pb::ChangeReplicationRequest { request, name, rpo_ms, bandwidth_limit, paused, add, remove } =
            request.into_inner();
        let change =
            proto::ChangeReplication { name: name.clone(), rpo_ms, bandwidth_limit, paused, add: members(add), remove };
        self.change_replication(call, request, &name, Action::Change(change)).await.map(Response::new)
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListReplicationsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        // Replications belong to the whole cluster. A project gets no refusal, because `volume show` looks for them.
        let list = |view: View<'_>| view.whole().map(|state| self.replication_rows(state)).unwrap_or_default();
        let (_, rows) = call.view(stale, list).await?;
        let replications = select("replication", &name, rows, |row| &row.name)?;
        Ok(Response::new(pb::ListReplicationsReply { replications }))
    }

    async fn delete(&self, request: Request<pb::ReplicationReference>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::ReplicationReference { request, name } = request.into_inner();
        call.propose_once(request, body(Action::Delete(name))).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn clone_standby(&self, request: Request<pb::CloneStandbyRequest>) -> Reply<pb::CloneStandbyReply> {
        let call = &Call::of(&request)?;
        let pb::CloneStandbyRequest { request, name, suffix } = request.into_inner();
        // Read first, so that the clones are never older than the reply says.
        let recovery_point_at_ms =
            call.read(false, |state| state.replications().replication_by_name(&name)?.confirmed).await?.1;
        let recovery_point_at_ms = recovery_point_at_ms.map_or(0, |point| point.taken_at_ms);
        let clones =
            self.make_volumes(call, request, Action::CloneStandby(proto::CloneStandby { name, suffix })).await?;
        Ok(Response::new(pb::CloneStandbyReply { clones, recovery_point_at_ms }))
    }

    async fn switchover(&self, request: Request<pb::ReplicationReference>) -> Reply<pb::Replication> {
        let call = &Call::of(&request)?;
        let pb::ReplicationReference { request, name } = request.into_inner();
        self.change_replication(call, request, &name, Action::Switchover(name.clone())).await.map(Response::new)
    }

    async fn failover(&self, request: Request<pb::ReplicationReference>) -> Reply<pb::FailoverReply> {
        let call = &Call::of(&request)?;
        let pb::ReplicationReference { request, name } = request.into_inner();
        let replication = self.change_replication(call, request, &name, Action::Failover(name.clone())).await?;
        let recovery_point_at_ms = replication.recovery_point_at_ms;
        let age_ms = if recovery_point_at_ms == 0 { 0 } else { super::age_ms(recovery_point_at_ms, wall_ms()) };
        Ok(Response::new(pb::FailoverReply { replication: Some(replication), recovery_point_at_ms, age_ms }))
    }

    async fn demote(&self, request: Request<pb::DemoteRequest>) -> Reply<pb::DemoteReply> {
        let call = &Call::of(&request)?;
        let pb::DemoteRequest { request, name, discard_changes } = request.into_inner();
        self.mdm.require_caught_up_leader()?;
        let before = self.current_replication(&name)?;
        let written = before.divergence.and_then(|it| it.local_bytes);
        if before.state() == pb::ReplicationState::SplitBrain && written != Some(0) && !discard_changes {
            // Reported first, because the amount is still growing while a volume is mapped.
            if let Some(refusal) = self.mdm.read_local(|state| state.replications().writer_refusal(&name)) {
                return Err(error::from_rejection(&refusal));
            }
            let written = written.map_or_else(|| "an amount that is not known yet".to_owned(), format_size);
            let what = format!(
                "replication {name}: this side has changes that the peer lacks ({written}); give --discard-changes to \
                 replace them with the peer's data, or demote the other side"
            );
            return Err(grpc_error_status::with_cause(Reason::Precondition, pb::ErrorCause::Diverged, what));
        }
        let volumes: Vec<VolumeId> = before.volumes.iter().map(|volume| VolumeId(volume.volume_id)).collect();
        // A client that could still write would change the standby.
        let is_unfenced =
            |id: u64| self.mdm.read_local(|it| it.volumes().revocations_of(id.into()).iter().any(|it| it.could_write));
        if let Some(volume) = before.volumes.iter().find(|volume| is_unfenced(volume.volume_id)) {
            let what =
                format!("volume #{}: a server may still accept the writes of its former client", volume.volume_id);
            return Err(grpc_error_status::overloaded(what, FENCE_RETRY_MS));
        }
        let _turn = self.mdm.internal_turn(&volumes).await?;
        let snapshots = self.make_volumes(call, request, Action::Demote(name.clone())).await?;
        let safety_snapshots = snapshots.into_iter().map(|snapshot| snapshot.name).collect();
        Ok(Response::new(pb::DemoteReply { replication: Some(self.current_replication(&name)?), safety_snapshots }))
    }
}

impl ReplicationService {
    async fn set_peer(
        &self,
        call: &Call,
        request: Option<RequestId>,
        name: &str,
        settings: Option<pb::PeerSettings>,
        pairing: Option<proto::Pairing>,
    ) -> Result<pb::Peer, Status> {
        let pb::PeerSettings { workers, pool } = settings.unwrap_or_default();
        let workers =
            workers.into_iter().map(|pb::PeerWorker { client, address }| proto::NamedPeerWorker { client, address });
        let set = proto::SetPeer { name: name.to_owned(), workers: workers.collect(), pool, pairing };
        // Each attempt has new keys.
        call.propose_measured(request, body(Action::SetPeer(set))).await?;
        self.workers.wake();
        let row = self.mdm.read_local(|state| Some(self.peer_row(state, state.replications().peer_by_name(name)?)));
        row.ok_or_else(|| error::not_found("peer", name))
    }

    async fn change_replication(
        &self,
        call: &Call,
        request: Option<RequestId>,
        name: &str,
        action: Action,
    ) -> Result<pb::Replication, Status> {
        call.propose_once(request, body(action)).await?;
        self.current_replication(name)
    }

    async fn make_volumes(
        &self,
        call: &Call,
        request: Option<RequestId>,
        action: Action,
    ) -> Result<Vec<pb::Volume>, Status> {
        let (_, Answer::CutEnded(made)) = call.propose_once(request, body(action)).await? else {
            return Err(error::unexpected_result());
        };
        Ok(made.volume_ids.into_iter().map(|id| self.mdm.current_volume(id, String::new())).collect())
    }

    fn current_replication(&self, name: &str) -> Result<pb::Replication, Status> {
        let row = |state: &State| Some(self.replication_row(state, state.replications().replication_by_name(name)?));
        self.mdm.read_local(row).ok_or_else(|| error::not_found("replication", name))
    }
}

fn members(volumes: Vec<pb::VolumeToReplicate>) -> Vec<proto::NewMember> {
    volumes.into_iter().map(|it| proto::NewMember { volume: it.volume, peer_name: it.standby_name }).collect()
}

fn select<T>(kind: &str, name: &str, mut rows: Vec<T>, name_of: fn(&T) -> &String) -> Result<Vec<T>, Status> {
    rows.retain(|row| name.is_empty() || name_of(row) == name);
    if rows.is_empty() && !name.is_empty() { Err(error::not_found(kind, name)) } else { Ok(rows) }
}

fn invalid(peer: &str, what: &str) -> Status {
    grpc_error_status::status(Reason::Invalid, format!("peer {peer}: {what}"))
}
