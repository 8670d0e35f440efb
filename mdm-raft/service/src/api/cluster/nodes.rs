//! The `Nodes` service: whole hosts, their fault sets, and their turns to stop.

use std::collections::BTreeSet;

use pflex_mdm_core::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    quorum::{MemberRole, Quorum},
    state::{Daemon, Host, State, model::Kind},
};
use pflex_proto::{
    grpc_error_status::{Reason, status},
    ids::{MdmId, SdsId},
    pb::{self, ComponentKind, RequestId, nodes_server::Nodes},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{
    member_probe::MemberProbe,
    membership::{Membership, precondition_error},
};
use crate::api::{Call, Mdm, convert, error};

/// Serves `Nodes`.
#[derive(Clone)]
pub(crate) struct NodesService {
    mdm: Mdm,
    membership: Membership,
}

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListNodesReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        call.read(stale, |_| ()).await?;
        let quorum = self.mdm.members().probed_quorum().await;
        self.mdm.read_local_copy(|state| {
            let hosts = if name.is_empty() { state.hosts().all(&quorum) } else { vec![find(state, &quorum, &name)?] };
            Ok(Response::new(pb::ListNodesReply { nodes: hosts.iter().map(|it| row(state, &quorum, it)).collect() }))
        })
    }

    async fn set_fault_set(&self, request: Request<pb::SetNodeFaultSetRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::SetNodeFaultSetRequest { request, node, fault_set } = request.into_inner();
        let (host, _) = self.host_named(call, &node).await?;
        let fault_set = self.mdm.read_local(|state| state.resolve(pb::EntityKind::FaultSet, &fault_set));
        self.change_host(call, request, &host, Change::FaultSet(fault_set)).await
    }

    async fn set_witness(&self, request: Request<pb::SetNodeWitnessRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::SetNodeWitnessRequest { request, node, witness } = request.into_inner();
        let (host, _) = self.host_named(call, &node).await?;
        self.change_host(call, request, &host, Change::Witness(witness)).await
    }

    async fn enter_maintenance(&self, request: Request<pb::NodeMaintenanceRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeMaintenanceRequest { request, node } = request.into_inner();
        // The votes stay where they are until the command is applied, which checks that no other node took a turn.
        let _guard = self.membership.begin_change(call).await?;
        let (_, seen) = call.read(false, |state| state.hosts().in_maintenance()).await?;
        let (host, quorum) = self.host_named(call, &node).await?;
        if let Some(why) = host.describe_quorum_need(&quorum) {
            return Err(precondition_error(format!("node {}: {why}", host.name)));
        }
        let all = self.mdm.read_local_copy(|state| state.hosts().all(&quorum));
        if let Some(Host { name, .. }) = host.voter_at_other_address(&all, &quorum) {
            let what = format!("node {}: node {name} has the same host name, and a vote", host.name);
            return Err(precondition_error(format!("{what}; run `pflex node maintenance enter {name}` first")));
        }
        if quorum.voters().any(|voter| host.runs(voter.id)) {
            let staying = quorum.voters().filter(|voter| !host.runs(voter.id) && !voter.is_in_maintenance);
            let staying: BTreeSet<_> = staying.map(|voter| voter.id).collect();
            let refusal = format!("node {}: stopping it would end the quorum", host.name);
            self.mdm.members().require_live(&staying, quorum.voters().count() / 2 + 1, &refusal).await?;
        }
        self.change_host(call, request, &host, Change::EnterMaintenance(seen)).await
    }

    async fn exit_maintenance(&self, request: Request<pb::NodeMaintenanceRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeMaintenanceRequest { request, node } = request.into_inner();
        let (host, _) = self.host_named(call, &node).await?;
        self.change_host(call, request, &host, Change::ExitMaintenance(true)).await
    }
}

impl MemberProbe {
    /// Explains why the host of a server must keep running, although the server itself may stop.
    pub(in crate::api) async fn host_warning(&self, server: &str) -> Option<String> {
        let quorum = self.probed_quorum().await;
        let mut hosts = self.mdm.read_local_copy(|state| state.hosts().all(&quorum)).into_iter();
        // A local cluster runs all daemons on one host, so the warning would always apply.
        let host = hosts.find(|it| !it.address.is_empty() && it.daemons_of(Kind::Sds).any(|sds| sds.name == server));
        host?.describe_quorum_need(&quorum)
    }
}

impl NodesService {
    pub(in crate::api) fn new(mdm: &Mdm, membership: &Membership) -> Self {
        Self { mdm: mdm.clone(), membership: membership.clone() }
    }

    async fn host_named(&self, call: &Call, name: &str) -> Result<(Host, Quorum), Status> {
        call.read(false, |_| ()).await?;
        let quorum = self.mdm.group().quorum();
        Ok((self.mdm.read_local_copy(|state| find(state, &quorum, name))?, quorum))
    }

    async fn change_host(
        &self,
        call: &Call,
        request: Option<RequestId>,
        host: &Host,
        change: Change,
    ) -> Reply<pb::ChangeNodeReply> {
        let change =
            proto::ChangeNode { name: host.name.clone(), daemons: Some(host.for_command()), change: Some(change) };
        call.propose_measured(request, Body::ChangeNode(change)).await?;
        Ok(Response::new(pb::ChangeNodeReply {}))
    }
}

fn find(state: &State, quorum: &Quorum, name: &str) -> Result<Host, Status> {
    if name.is_empty() {
        return Err(status(Reason::Invalid, "the request names no node"));
    }
    let mut hosts = state.hosts().named(quorum, name);
    if let [one, other, ..] = hosts.as_slice() {
        let what =
            format!("several nodes are named {name}; give an address, like {} or {}", one.address, other.address);
        return Err(precondition_error(what));
    }
    hosts.pop().ok_or_else(|| error::not_found("node", name))
}

fn row(state: &State, quorum: &Quorum, host: &Host) -> pb::NodeRow {
    let devices = host.daemons_of(Kind::Sds).flat_map(|sds| state.devices_of(SdsId(sds.id as u32)));
    let devices: Vec<_> = devices.map(convert::device).collect();
    let active = host.daemons.iter().filter(|daemon| daemon.is_active).count();
    let word = match active {
        _ if host.is_in_maintenance => "in maintenance",
        0 => "down",
        _ if active < host.daemons.len() || devices.iter().any(|device| !device.alive) => "degraded",
        _ => "active",
    };
    pb::NodeRow {
        name: host.name.clone(),
        address: host.address.clone(),
        host_name: host.host_name.clone(),
        networks: host.networks.clone(),
        state: word.to_owned(),
        fault_set: host.fault_set.and_then(|id| state.fault_set(id)).map(|set| set.name.clone()).unwrap_or_default(),
        witness: quorum.members.iter().any(|member| member.is_witness && host.runs(member.id)),
        daemons: host.daemons.iter().map(|daemon| daemon_message(quorum, daemon)).collect(),
        devices,
    }
}

fn daemon_message(quorum: &Quorum, daemon: &Daemon) -> pb::NodeDaemon {
    let member = quorum.member(MdmId(daemon.id)).filter(|_| daemon.kind == Kind::Mdm);
    let role = member.map_or("", |member| match member.role {
        _ if quorum.leader == Some(member.id) => "leader",
        MemberRole::Voter => "follower",
        MemberRole::Spare => "spare",
        MemberRole::Learner => "learner",
    });
    let kind = match daemon.kind {
        Kind::Mdm => ComponentKind::Mdm,
        Kind::Sds => ComponentKind::Sds,
        Kind::Sdc => ComponentKind::Sdc,
        Kind::Mgmt => ComponentKind::Mgmt,
    };
    let Daemon { id, name, is_active: active, version, .. } = daemon.clone();
    pb::NodeDaemon { kind: kind.into(), id, name, active, version, role: role.to_owned() }
}
