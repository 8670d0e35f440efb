//! The `Nodes` service: whole nodes, their fault sets, and their turns to stop.

use std::collections::BTreeSet;

use pflex_mdm_core::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    quorum::{MemberRole, Quorum},
    state::{Daemon, Node, State, model::Kind},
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
            let nodes = if name.is_empty() { state.nodes().all(&quorum) } else { vec![find(state, &quorum, &name)?] };
            Ok(Response::new(pb::ListNodesReply { nodes: nodes.iter().map(|it| row(state, &quorum, it)).collect() }))
        })
    }

    async fn set_fault_set(&self, request: Request<pb::SetNodeFaultSetRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::SetNodeFaultSetRequest { request, node, fault_set } = request.into_inner();
        let (node, _) = self.node_named(call, &node).await?;
        let fault_set = self.mdm.read_local(|state| state.resolve(pb::EntityKind::FaultSet, &fault_set));
        self.change_node(call, request, &node, Change::FaultSet(fault_set)).await
    }

    async fn set_witness(&self, request: Request<pb::SetNodeWitnessRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::SetNodeWitnessRequest { request, node, witness } = request.into_inner();
        let (node, _) = self.node_named(call, &node).await?;
        self.change_node(call, request, &node, Change::Witness(witness)).await
    }

    async fn enter_maintenance(&self, request: Request<pb::NodeMaintenanceRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeMaintenanceRequest { request, node } = request.into_inner();
        // The votes stay where they are until the command is applied, which checks that no other node took a turn.
        let _guard = self.membership.begin_change(call).await?;
        let (_, seen) = call.read(false, |state| state.nodes().in_maintenance()).await?;
        let (node, quorum) = self.node_named(call, &node).await?;
        if let Some(why) = node.describe_quorum_need(&quorum) {
            return Err(precondition_error(format!("node {}: {why}", node.name)));
        }
        let all = self.mdm.read_local_copy(|state| state.nodes().all(&quorum));
        if let Some(Node { name, .. }) = node.voter_at_other_address(&all, &quorum) {
            let what = format!("node {}: node {name} has the same host name, and a vote", node.name);
            return Err(precondition_error(format!("{what}; run `pflex node maintenance enter {name}` first")));
        }
        if quorum.voters().any(|voter| node.runs(voter.id)) {
            let staying = quorum.voters().filter(|voter| !node.runs(voter.id) && !voter.is_in_maintenance);
            let staying: BTreeSet<_> = staying.map(|voter| voter.id).collect();
            let refusal = format!("node {}: stopping it would end the quorum", node.name);
            self.mdm.members().require_live(&staying, quorum.voters().count() / 2 + 1, &refusal).await?;
        }
        self.change_node(call, request, &node, Change::EnterMaintenance(seen)).await
    }

    async fn exit_maintenance(&self, request: Request<pb::NodeMaintenanceRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeMaintenanceRequest { request, node } = request.into_inner();
        let (node, _) = self.node_named(call, &node).await?;
        self.change_node(call, request, &node, Change::ExitMaintenance(true)).await
    }
}

impl MemberProbe {
    /// Explains why the node of a server must keep running, although the server itself may stop.
    pub(in crate::api) async fn host_warning(&self, server: &str) -> Option<String> {
        let quorum = self.probed_quorum().await;
        let mut nodes = self.mdm.read_local_copy(|state| state.nodes().all(&quorum)).into_iter();
        // A local cluster runs all daemons on one node, so the warning would always apply.
        let node = nodes.find(|it| !it.address.is_empty() && it.daemons_of(Kind::Sds).any(|sds| sds.name == server));
        node?.describe_quorum_need(&quorum)
    }
}

impl NodesService {
    pub(in crate::api) fn new(mdm: &Mdm, membership: &Membership) -> Self {
        Self { mdm: mdm.clone(), membership: membership.clone() }
    }

    async fn node_named(&self, call: &Call, name: &str) -> Result<(Node, Quorum), Status> {
        call.read(false, |_| ()).await?;
        let quorum = self.mdm.group().quorum();
        Ok((self.mdm.read_local_copy(|state| find(state, &quorum, name))?, quorum))
    }

    async fn change_node(
        &self,
        call: &Call,
        request: Option<RequestId>,
        node: &Node,
        change: Change,
    ) -> Reply<pb::ChangeNodeReply> {
        let change =
            proto::ChangeNode { name: node.name.clone(), daemons: Some(node.for_command()), change: Some(change) };
        call.propose_measured(request, Body::ChangeNode(change)).await?;
        Ok(Response::new(pb::ChangeNodeReply {}))
    }
}

fn find(state: &State, quorum: &Quorum, name: &str) -> Result<Node, Status> {
    if name.is_empty() {
        return Err(status(Reason::Invalid, "the request names no node"));
    }
    let mut nodes = state.nodes().named(quorum, name);
    if let [one, other, ..] = nodes.as_slice() {
        let what =
            format!("several nodes are named {name}; give an address, like {} or {}", one.address, other.address);
        return Err(precondition_error(what));
    }
    nodes.pop().ok_or_else(|| error::not_found("node", name))
}

fn row(state: &State, quorum: &Quorum, node: &Node) -> pb::NodeRow {
    let devices = node.daemons_of(Kind::Sds).flat_map(|sds| state.devices_of(SdsId(sds.id as u32)));
    let devices: Vec<_> = devices.map(convert::device).collect();
    let active = node.daemons.iter().filter(|daemon| daemon.is_active).count();
    let word = match active {
        _ if node.is_in_maintenance => "in maintenance",
        0 => "down",
        _ if active < node.daemons.len() || devices.iter().any(|device| !device.alive) => "degraded",
        _ => "active",
    };
    pb::NodeRow {
        name: node.name.clone(),
        address: node.address.clone(),
        host_name: node.host_name.clone(),
        networks: node.networks.clone(),
        state: word.to_owned(),
        fault_set: node.fault_set.and_then(|id| state.fault_set(id)).map(|set| set.name.clone()).unwrap_or_default(),
        witness: quorum.members.iter().any(|member| member.is_witness && node.runs(member.id)),
        daemons: node.daemons.iter().map(|daemon| daemon_message(quorum, daemon)).collect(),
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
