//! The service `ReplicationWorkers`. Each change is one idempotent Raft command.

use pflex_common::{certificate::ProcessRole, clock::wall_ms, display::size::format_size};
use pflex_mdm_core::{
    command::{
        POINT_TIME_VERSION,
        proto::{self, replication_command::Action, worker_step::Step},
    },
    state::{State, limits::MAX_WRAPPED_KEY_BYTES, model::Peer},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{SdcId, VolumeId},
    pb::{self, replication_workers_server::ReplicationWorkers},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{ReplicationService, body, peer_token::fingerprint, worker_messages::side};
use crate::api::Call;

/// The first transfer of a volume leaves this much of the pool to the standby's own applications (S35).
const RESERVE_PERCENT: u64 = 10;

#[tonic::async_trait]
impl ReplicationWorkers for ReplicationService {
    async fn confirm_peer(&self, request: Request<pb::ConfirmPeerRequest>) -> Reply<pb::WorkerAck> {
        let call = &Call::of(&request)?;
        let pb::ConfirmPeerRequest { sdc_id, peer_id, fingerprint: presented, secret, cluster_id, addresses } =
            request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, sdc_id)?;
        let find = |state: &State| {
            Ok::<_, Status>((
                own_peer(state, sdc_id, peer_id)?.clone(),
                state.replications().keys_of_peer(peer_id).cloned(),
            ))
        };
        let (peer, keys) = call.read(false, find).await?.1?;
        // Comparing hashes keeps the time independent of the secret.
        let has_secret =
            keys.is_some_and(|keys| !keys.secret.is_empty() && fingerprint(&keys.secret) == fingerprint(&secret));
        let is_authentic = match peer.fingerprint.is_empty() {
            true => has_secret && wall_ms() < peer.token_expires_ms,
            false => peer.fingerprint == presented,
        };
        if !is_authentic
            || presented.len() != ring::digest::SHA256_OUTPUT_LEN
            || cluster_id.len() != self.mdm.cluster().as_bytes().len()
        {
            let what = format!(
                "peer {}: the token is wrong, expired or already used; create a new one with `pflex peer invite`",
                peer.name
            );
            return Err(self
                .mdm
                .audit_denial(&format!("peer {}", peer.name), grpc_error_status::status(Reason::NotLoggedIn, what)));
        }
        if !peer.is_paired || (&peer.cluster_id, &peer.addresses) != (&cluster_id, &addresses) {
            let confirm = proto::ConfirmPeer {
                peer_id,
                pairing_id: peer.pairing_id,
                fingerprint: presented,
                cluster_id,
                addresses,
            };
            call.propose(None, body(Action::ConfirmPeer(confirm))).await?;
        }
        Ok(Response::new(pb::WorkerAck {}))
    }

    async fn show(&self, request: Request<pb::PeerReplication>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let reference = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, reference.sdc_id)?;
        call.read(false, |state| current_side(state, &reference)).await?.1.map(Response::new)
    }

    async fn take_point(&self, request: Request<pb::TakePointRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let pb::TakePointRequest { replication, point_id, peer_point_ids } = request.into_inner();
        let (reference, volumes) = self.volumes_of_call(call, replication)?;
        {
            let turn = self.mdm.internal_turn(&volumes).await;
            self.mdm.require_leader()?;
            // The wait may have been for this point's own barrier. If that is still open, the worker asks again. After
            // an error it would ask for a new point instead, which discards this one as soon as it is complete.
            let known = self.mdm.read_local(|state| current_side(state, &reference))?;
            if turn.is_err() || known.points.iter().any(|point| point.id == point_id) {
                return Ok(Response::new(known));
            }
            self.step(call, Some(reference.clone()), point_id, Step::TakePoint(proto::TakePoint { peer_point_ids }))
                .await?;
        }
        // Saves the worker a retry. If the barrier takes longer, the reply lacks the point.
        drop(self.mdm.internal_turn(&volumes).await);
        self.mdm.read_local(|state| current_side(state, &reference)).map(Response::new)
    }

    async fn confirm_point(&self, request: Request<pb::ConfirmPointRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let pb::ConfirmPointRequest { replication, point_id, bytes, duration_ms } = request.into_inner();
        self.step(call, replication, point_id, Step::ConfirmPoint(proto::TransferTotals { bytes, duration_ms })).await
    }

    async fn record_peer_role(&self, request: Request<pb::RecordPeerRoleRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let is_primary = request.get_ref().role() == pb::ReplicationRole::Primary;
        let reference = request.into_inner().replication.unwrap_or_default();
        // Workers repeat this call throughout a split brain, which must not fill the Raft log.
        let known = self.show(call.request(reference.clone())).await?;
        if is_primary && known.get_ref().split_brain {
            return Ok(known);
        }
        self.step(call, Some(reference), 0, Step::PeerIsPrimary(is_primary)).await
    }

    async fn begin_receive(&self, request: Request<pb::BeginReceiveRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let pb::BeginReceiveRequest {
            replication,
            name,
            rpo_ms,
            bandwidth_limit,
            point,
            base_point_id,
            incremental_members,
        } = request.into_inner();
        let pb::RecoveryPoint { id, age_ms, volumes, .. } = point.unwrap_or_default();
        let offer = |volume: pb::PointVolume| proto::OfferedVolume {
            member: volume.member,
            size_bytes: volume.size_bytes,
            token_per_io: volume.token_mode() == pb::TokenMode::PerIo,
            is_incremental: incremental_members.contains(&volume.member),
            name: volume.peer_name,
            wrapped_key: volume.wrapped_key,
            settings: volume.settings,
            is_recovered: volume.is_recovered,
        };
        let reference = self.volumes_of_call(call, replication)?.0;
        let mut volumes = Vec::from_iter(volumes.into_iter().map(offer));
        self.mdm.read_local(|state| self.keep_readable_keys(state, &reference, &mut volumes))?;
        let begin = proto::BeginReceive { name, rpo_ms, bandwidth_limit, age_ms, base_point_id, volumes };
        self.step(call, Some(reference), id, Step::BeginReceive(begin)).await
    }

    async fn checkpoint_receive(&self, request: Request<pb::CheckpointReceiveRequest>) -> Reply<pb::WorkerAck> {
        let call = &Call::of(&request)?;
        let pb::CheckpointReceiveRequest { replication, point_id, position, first_volume_id, remaining_bytes } =
            request.into_inner();
        let pb::TransferPosition { volume_index, offset } = position.unwrap_or_default();
        let checkpoint = proto::CheckpointReceive { first_volume_id, volume_index, offset };
        if remaining_bytes > 0 {
            self.check_transfer_fits(&self.volumes_of_call(call, replication.clone())?.0, remaining_bytes)?;
        }
        self.step(call, replication, point_id, Step::CheckpointReceive(checkpoint)).await?;
        Ok(Response::new(pb::WorkerAck {}))
    }

    async fn commit_receive(&self, request: Request<pb::CommitReceiveRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let pb::CommitReceiveRequest { replication, point_id, bytes, duration_ms, first_volume_id, late_ms } =
            request.into_inner();
        // A correction of milliseconds is no reason to rule out a downgrade.
        let can_correct = self.mdm.read_local(|state| state.position().command_version_used >= POINT_TIME_VERSION);
        let totals = Some(proto::TransferTotals { bytes, duration_ms });
        let commit = proto::CommitReceive { first_volume_id, totals, late_ms: if can_correct { late_ms } else { 0 } };
        self.step(call, replication, point_id, Step::CommitReceive(commit)).await
    }

    async fn accept_handover(&self, request: Request<pb::AcceptHandoverRequest>) -> Reply<pb::ReplicationSide> {
        let call = &Call::of(&request)?;
        let pb::AcceptHandoverRequest { replication, point_id } = request.into_inner();
        self.step(call, replication, point_id, Step::AcceptHandover(proto::AcceptHandover {})).await
    }
}

impl ReplicationService {
    async fn step(
        &self,
        call: &Call,
        reference: Option<pb::PeerReplication>,
        point_id: u64,
        step: Step,
    ) -> Reply<pb::ReplicationSide> {
        let reference = reference.unwrap_or_default();
        call.check_caller_identity(ProcessRole::Sdc, reference.sdc_id)?;
        let pb::PeerReplication { sdc_id, peer_id, uuid } = reference.clone();
        call.propose(None, body(Action::Step(proto::WorkerStep { sdc_id, peer_id, uuid, point_id, step: Some(step) })))
            .await?;
        self.mdm.read_local(|state| current_side(state, &reference)).map(Response::new)
    }

    fn keep_readable_keys(
        &self,
        state: &State,
        reference: &pb::PeerReplication,
        offers: &mut [proto::OfferedVolume],
    ) -> Result<(), Status> {
        let peer = own_peer(state, reference.sdc_id, reference.peer_id)?;
        let Some(replication) = state.replications().replication_with_peer(peer.id, &reference.uuid) else {
            return Ok(());
        };
        let reports = self.workers.key_reports(false);
        let are_all = self.workers.have_all_polled();
        for offer in offers.iter_mut().filter(|offer| (1..=MAX_WRAPPED_KEY_BYTES).contains(&offer.wrapped_key.len())) {
            let Some((_, volume)) =
                state.replications().members_of(replication).find(|(member, _)| member.id == offer.member)
            else {
                continue;
            };
            let held = &state.replications().newest_content(replication, volume).wrapped_key;
            let offered = offer.wrapped_key.clone();
            offer.wrapped_key = self.workers.declined_keys().choose(volume.id, held, offered, &reports, are_all);
        }
        Ok(())
    }

    fn check_transfer_fits(&self, reference: &pb::PeerReplication, bytes: u64) -> Result<(), Status> {
        let devices = self.mdm.device_reports();
        let shortage = self.mdm.read_local(|state| {
            let incoming =
                state.replications().replication_with_peer(reference.peer_id, &reference.uuid)?.incoming.as_ref()?;
            let staging = incoming.volumes.iter().find(|it| !it.is_incremental)?.staging_volume_id;
            let pool = state.pool(state.volume(VolumeId(staging))?.pool)?;
            let space = state.capacity().pool_space(pool, &devices);
            let left = space.left?.writable.get().saturating_sub(space.capacity.get() / 100 * RESERVE_PERCENT);
            (bytes > left).then(|| {
                format!(
                    "pool {} would be full: the transfer needs {}, and can have {}; add devices or free space",
                    pool.name,
                    format_size(bytes),
                    format_size(left)
                )
            })
        });
        shortage.map_or(Ok(()), |what| Err(grpc_error_status::status(Reason::NoCapacity, what)))
    }

    fn volumes_of_call(
        &self,
        call: &Call,
        reference: Option<pb::PeerReplication>,
    ) -> Result<(pb::PeerReplication, Vec<VolumeId>), Status> {
        let reference = reference.unwrap_or_default();
        call.check_caller_identity(ProcessRole::Sdc, reference.sdc_id)?;
        self.mdm.require_caught_up_leader()?;
        let volumes = self.mdm.read_local(|state| {
            let members = state
                .replications()
                .replication_with_peer(reference.peer_id, &reference.uuid)
                .into_iter()
                .flat_map(|it| &it.members);
            members.map(|member| VolumeId(member.volume_id)).collect()
        });
        Ok((reference, volumes))
    }
}

fn own_peer(state: &State, sdc_id: u32, peer_id: u64) -> Result<&Peer, Status> {
    let is_approved = state.sdc(SdcId(sdc_id)).is_some_and(|client| client.approved);
    state.replications().peer(peer_id).filter(|peer| is_approved && peer.has_worker(SdcId(sdc_id))).ok_or_else(|| {
        grpc_error_status::status(
            Reason::Precondition,
            format!("peer #{peer_id}: it was removed, or this client is not its worker"),
        )
    })
}

fn current_side(state: &State, reference: &pb::PeerReplication) -> Result<pb::ReplicationSide, Status> {
    let peer = own_peer(state, reference.sdc_id, reference.peer_id)?;
    let replication = state.replications().replication_with_peer(peer.id, &reference.uuid);
    let missing =
        || grpc_error_status::status(Reason::NotFound, format!("peer {}: it has no such replication", peer.name));
    Ok(side(state, replication.ok_or_else(missing)?, wall_ms(), true))
}
