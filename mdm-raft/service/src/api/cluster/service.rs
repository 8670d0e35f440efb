//! The `Cluster` service: status, leadership transfer, membership changes and backups.

use std::{collections::BTreeSet, time::Duration};

use pflex_mdm_core::{
    command::{Body, COMMAND_VERSION, proto},
    quorum::{MAX_SILENCE, MemberRole},
    state::model::{Volume, VolumeData},
};
use pflex_mdm_raft::group::MembershipError;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::MdmId,
    pb::{
        self, AddNodeRequest, BackupRequest, ChangeMembersReply, ClusterStatus, ClusterStatusRequest, EndRecoveryReply,
        EndRecoveryRequest, IdentifyRequest, Identity, RemoveNodeRequest, ReplaceNodeRequest, RotateSecretReply,
        RotateSecretRequest, SnapshotReply, SnapshotRequest, TransferLeaderReply, TransferLeaderRequest,
        cluster_server::Cluster,
    },
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::membership::{Membership, precondition_error};
use crate::api::{
    Call, Mdm,
    auth::{access_control::Admission, caller::CallerIdentity},
    health::findings::Health,
    projects::sight,
    recovery::metadata_backup,
};

/// The client's retry delay while an earlier membership change is in progress.
pub(crate) const BUSY_RETRY_MS: u64 = 100;
/// The timeout of a leadership transfer, which takes one message and one election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves `Cluster`.
#[derive(Clone)]
pub(crate) struct ClusterService {
    pub(in crate::api) mdm: Mdm,
    membership: Membership,
    health: Health,
    admission: Admission,
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn status(&self, request: Request<ClusterStatusRequest>) -> Reply<ClusterStatus> {
        let call = &Call::of(&request)?;
        let stale = request.into_inner().stale;
        let (revision, ()) = call.inspect(stale, |_| ()).await?;
        let quorum = self.mdm.members().probed_quorum().await;
        if !stale && !quorum.is_leaders_view() {
            return Err(self.mdm.not_leader());
        }
        let status = ClusterStatus { revision: revision.get(), ..self.health.cluster_status(&quorum) };
        Ok(Response::new(call.view_local(|view| sight::status(view, status))))
    }

    async fn transfer_leader(&self, request: Request<TransferLeaderRequest>) -> Reply<TransferLeaderReply> {
        self.mdm.require_leader()?;
        let quorum = self.mdm.group().quorum();
        let to = MdmId(request.into_inner().to);
        let candidates: BTreeSet<_> = match quorum.member(to).map(|member| member.role) {
            None if to == MdmId(0) => {
                quorum.voters().filter(|it| it.id != quorum.viewer && !it.is_witness).map(|it| it.id).collect()
            }
            None => {
                return Err(grpc_error_status::status(
                    Reason::NotFound,
                    format!("MDM {to} is not a member of this cluster"),
                ));
            }
            Some(MemberRole::Voter) if quorum.member(to).is_some_and(|member| member.is_witness) => {
                return Err(precondition_error(format!("cannot transfer leadership to MDM {to}: it is a witness")));
            }
            Some(MemberRole::Voter) => [to].into(),
            Some(MemberRole::Spare | MemberRole::Learner) => {
                let why = "it is a spare, or is still being added";
                return Err(precondition_error(format!("cannot transfer leadership to MDM {to}: {why}")));
            }
        };
        let to = self.mdm.members().live_successor(&candidates).await?;
        let mut leader = self.mdm.group().leader();
        self.mdm.group().transfer_leader(to).await.map_err(membership_error)?;
        let transferred = leader.wait_for(|view| view.leader.as_ref().is_some_and(|leader| leader.id == to));
        match tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await {
            Ok(Ok(view)) => Ok(Response::new(TransferLeaderReply { leader: to.get(), term: view.term })),
            Ok(Err(_)) | Err(_) => {
                let what = format!(
                    "leadership transfer to MDM {to} did not finish within {} s; check the leader with `pflex \
                         cluster status`",
                    TRANSFER_TIMEOUT.as_secs()
                );
                Err(grpc_error_status::status(Reason::UnknownOutcome, what))
            }
        }
    }

    async fn identify(&self, _: Request<IdentifyRequest>) -> Reply<Identity> {
        let group = self.mdm.group();
        let identity = group.identity();
        let last_log = group.last_log_position().await;
        let outage = group.outage();
        let leader = group.leader().get().leader.filter(|_| group.has_had_quorum() && outage < MAX_SILENCE);
        Ok(Response::new(Identity {
            cluster_id: identity.cluster.as_bytes().to_vec(),
            id: identity.node.get(),
            store: identity.store.as_bytes().to_vec(),
            addresses: Some(self.mdm.addresses().clone()),
            standing: self.mdm.group().member_status().as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            command_version: COMMAND_VERSION,
            cluster_generation: Some(self.mdm.group().generation().get()),
            superseded_by: self.mdm.group().superseded_by().get().unwrap_or_default().get(),
            quorum_silence_ms: Some(outage.as_millis() as u64),
            last_log_term: last_log.map_or(0, |last| last.term),
            last_log_index: last_log.map_or(0, |last| last.index),
            leader: Some(leader.map_or(0, |leader| leader.id.get())),
            has_had_quorum: group.has_had_quorum(),
        }))
    }

    async fn add_node(&self, request: Request<AddNodeRequest>) -> Reply<ChangeMembersReply> {
        let call = &Call::of(&request)?;
        let membership = self.membership.clone();
        let detached = call.without_deadline();
        let request = request.into_inner();
        self.check_may_add_member(call, request.id)?;
        run_to_completion(async move { membership.add_member(&detached, request).await }).await
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Reply<ChangeMembersReply> {
        let call = &Call::of(&request)?;
        let membership = self.membership.clone();
        let detached = call.without_deadline();
        let request = request.into_inner();
        run_to_completion(async move { membership.remove_member(&detached, request).await }).await
    }

    async fn replace_node(&self, request: Request<ReplaceNodeRequest>) -> Reply<ChangeMembersReply> {
        let call = &Call::of(&request)?;
        let membership = self.membership.clone();
        let detached = call.without_deadline();
        let request = request.into_inner();
        run_to_completion(async move { membership.replace_member(&detached, request).await }).await
    }

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Reply<SnapshotReply> {
        let service = self.clone();
        run_to_completion(async move { service.build_snapshot().await }).await
    }

    async fn end_recovery(&self, request: Request<EndRecoveryRequest>) -> Reply<EndRecoveryReply> {
        let call = &Call::of(&request)?;
        let EndRecoveryRequest { request, without } = request.into_inner();
        call.propose_once(request, Body::EndRecovery(proto::EndRecovery { without })).await?;
        let is_empty = |volume: &&Volume| volume.data == VolumeData::Missing;
        let without_data = self
            .mdm
            .read_local_copy(|state| state.user_volumes().filter(is_empty).map(|row| row.name.clone()).collect());
        Ok(Response::new(EndRecoveryReply { without_data }))
    }

    async fn rotate_secret(&self, request: Request<RotateSecretRequest>) -> Reply<RotateSecretReply> {
        let call = &Call::of(&request)?;
        self.start_secret_rotation(call, request.into_inner()).await.map(Response::new)
    }

    async fn set_name(&self, request: Request<pb::SetClusterNameRequest>) -> Reply<pb::SetClusterNameReply> {
        let call = &Call::of(&request)?;
        let pb::SetClusterNameRequest { request, name } = request.into_inner();
        call.propose_once(request, Body::SetClusterName(proto::SetClusterName { name })).await?;
        Ok(Response::new(pb::SetClusterNameReply {}))
    }

    async fn recover(&self, request: Request<pb::RecoverRequest>) -> Reply<pb::RecoverReply> {
        let membership = self.membership.clone();
        let request = request.into_inner();
        run_to_completion(async move { membership.continue_alone(request).await }).await
    }

    async fn supersede(&self, request: Request<pb::SupersedeRequest>) -> Reply<pb::SupersedeReply> {
        self.admission.accept_supersession(request.get_ref(), request.extensions().get())?;
        Ok(Response::new(pb::SupersedeReply {}))
    }

    async fn acknowledge_loss(&self, request: Request<pb::AcknowledgeLossRequest>) -> Reply<pb::AcknowledgeLossReply> {
        let call = &Call::of(&request)?;
        self.acknowledge_losses(call, request.into_inner()).await?;
        Ok(Response::new(pb::AcknowledgeLossReply {}))
    }

    async fn remove_console(&self, request: Request<pb::RemoveConsoleRequest>) -> Reply<pb::RemoveConsoleReply> {
        let call = &Call::of(&request)?;
        let pb::RemoveConsoleRequest { request, name } = request.into_inner();
        call.propose_once(request, Body::RemoveConsole(proto::RemoveConsole { name })).await?;
        Ok(Response::new(pb::RemoveConsoleReply {}))
    }

    type BackupStream = metadata_backup::BackupParts;

    async fn backup(&self, request: Request<BackupRequest>) -> Reply<Self::BackupStream> {
        self.mdm.back_up(request.into_inner().stale).await.map(Response::new)
    }
}

impl ClusterService {
    pub(in crate::api) fn new(mdm: &Mdm, membership: &Membership, health: &Health, admission: &Admission) -> Self {
        Self { mdm: mdm.clone(), membership: membership.clone(), health: health.clone(), admission: admission.clone() }
    }

    /// Refuses an MDM that is not a Raft member, such as a removed one, if it tries to add any MDM but itself.
    pub(in crate::api) fn check_may_add_member(&self, call: &Call, id: u64) -> Result<(), Status> {
        let caller = call.caller();
        match &caller.identity {
            CallerIdentity::Process { member, name, .. }
                if member.id != id && !self.mdm.group().status().members.contains_key(&MdmId(member.id)) =>
            {
                let what = format!("{name} is not a member of the cluster and may add only itself, not other MDMs");
                Err(self
                    .mdm
                    .audit_denial(&caller.name(String::new()), grpc_error_status::status(Reason::NotAllowed, what)))
            }
            _ => Ok(()),
        }
    }
}

/// Runs `change` to completion even if the caller disconnects. A cancelled membership change would leave Raft in joint
/// consensus.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Reply<T> {
    let result = tokio::spawn(change).await;
    result.map_err(|error| grpc_error_status::status(Reason::Internal, error.to_string()))?.map(Response::new)
}

pub(crate) fn membership_error(error: MembershipError) -> Status {
    let message = error.to_string();
    match error {
        MembershipError::NotLeader { leader, term } => {
            let (id, address) = leader.map(|leader| (leader.id, leader.api_address)).unzip();
            grpc_error_status::not_leader(&grpc_error_status::LeaderHint { id, address, term })
        }
        MembershipError::Busy => grpc_error_status::overloaded(message, BUSY_RETRY_MS),
        MembershipError::Refused { .. } => grpc_error_status::status(Reason::Precondition, message),
        MembershipError::Unknown { .. } => grpc_error_status::status(Reason::UnknownOutcome, message),
    }
}
