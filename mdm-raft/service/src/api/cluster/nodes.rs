//! The `Nodes` service: whole nodes, their fault sets, and the requests that begin their chores and the upgrade.

use std::collections::BTreeSet;

use pflex_mdm_core::{
    command::proto::change_node::Change,
    planner::chores::{Scene, Step, Task, requests, upgrade},
    quorum::{MemberRole, Quorum},
    state::{
        Daemon, Node, Operation, State,
        model::{ChoreKind, Kind, Upgrade, UpgradeState},
    },
};
use pflex_proto::{
    auth::roles::Role,
    grpc_error_status::{Reason, status},
    ids::{DeviceId, MdmId, NodeId, SdsId},
    pb::{self, ComponentKind, RequestId, node_chore, nodes_server::Nodes, upgrade_status},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{
    chores::Chores,
    member_probe::MemberProbe,
    membership::{Membership, precondition_error},
};
use crate::api::{Call, Mdm, convert, error, topology::pool_usage};

/// Serves `Nodes`.
#[derive(Clone)]
pub(crate) struct NodesService {
    mdm: Mdm,
    membership: Membership,
    chores: Chores,
}

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListNodesReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        call.read(stale, |_| ()).await?;
        let quorum = self.mdm.members().probed_quorum().await;
        self.mdm.read_local_copy(|state| {
            let scene = Scene::new(state, &quorum, self.mdm.log_time());
            if name.is_empty() {
                let nodes = scene.nodes.iter().map(|node| row(&scene, node)).collect();
                return Ok(Response::new(pb::ListNodesReply { nodes }));
            }
            let node = find(state, &quorum, &name)?;
            let costs_of_turn = state.nodes().costs_of_turn(&quorum, &node);
            let costs_of_removal = state.nodes().costs_of_removal(&quorum, &node);
            let nodes = vec![pb::NodeRow { costs_of_turn, costs_of_removal, ..row(&scene, &node) }];
            Ok(Response::new(pb::ListNodesReply { nodes }))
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
        let (_, state) = call.read(false, State::clone).await?;
        let quorum = self.mdm.group().quorum();
        let node = find(&state, &quorum, &node)?;
        let enter = requests::enter_maintenance(&Scene::new(&state, &quorum, self.mdm.log_time()), &node);
        let enter = enter.map_err(|why| refusal(&node, &why))?;
        if quorum.voters().any(|voter| node.runs(voter.id)) {
            let staying = quorum.voters().filter(|voter| !node.runs(voter.id) && !voter.is_in_maintenance);
            let staying: BTreeSet<_> = staying.map(|voter| voter.id).collect();
            let refusal = format!("node {}: stopping it would end the quorum", node.name);
            self.mdm.members().require_live(&staying, quorum.voters().count() / 2 + 1, &refusal).await?;
        }
        self.change_node(call, request, &node, enter).await
    }

    async fn exit_maintenance(&self, request: Request<pb::NodeMaintenanceRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeMaintenanceRequest { request, node } = request.into_inner();
        let (node, quorum) = self.node_named(call, &node).await?;
        let now = self.mdm.log_time();
        let exit =
            self.mdm.read_local_copy(|state| requests::exit_maintenance(&Scene::new(state, &quorum, now), &node));
        self.change_node(call, request, &node, exit).await
    }

    async fn remove(&self, request: Request<pb::NodeRemovalRequest>) -> Reply<pb::ChangeNodeReply> {
        let call = &Call::of(&request)?;
        let pb::NodeRemovalRequest { request, node: name, cancel } = request.into_inner();
        let (node, quorum) = self.node_named(call, &name).await?;
        if node.id.is_none() {
            return Err(refusal(&node, "it has no id yet; all MDMs and servers must run 0.7.0 or later"));
        }
        let needs_admin = node.daemons.iter().any(|daemon| matches!(daemon.kind, Kind::Mdm | Kind::Mgmt));
        if needs_admin && call.caller().role() != Some(Role::Admin) {
            let what = format!("node {}: it has an MDM or a console, so its removal needs the admin role", node.name);
            return Err(status(Reason::NotAllowed, what));
        }
        if cancel {
            return self.change_node(call, request, &node, Change::CancelRemoval(true)).await;
        }
        for server in node.daemons_of(Kind::Sds) {
            call.check_fit(Operation::Evacuate { sds: &server.name, device: DeviceId(0) }).await?;
        }
        let device_reports = self.mdm.device_reports();
        let begin = self.mdm.read_local_copy(|state| {
            let scene = Scene::new(state, &quorum, self.mdm.log_time());
            requests::remove(&scene, &node, &name, pool_usage(state, &device_reports))
        });
        self.change_node(call, request, &node, begin.map_err(|why| refusal(&node, &why))?).await
    }

    async fn upgrade(&self, request: Request<pb::UpgradeRequest>) -> Reply<pb::UpgradeStatus> {
        let call = &Call::of(&request)?;
        let pb::UpgradeRequest { request, release, with_clients, cancel } = request.into_inner();
        let (_, state) = call.read(false, State::clone).await?;
        if !state.has_content_checks() {
            let what = "upgrade: MDMs or servers of 0.6.0 cannot restart themselves; restart them node by node";
            return Err(precondition_error(format!("{what}, as docs/guides/upgrades.md says")));
        }
        let asked = match cancel {
            true => {
                let revision = state.nodes().upgrade().map_or(0, |upgrade| upgrade.revision);
                Upgrade { state: UpgradeState::Cancelled.into(), revision, ..Upgrade::default() }
            }
            false => Upgrade { release, with_clients, ..Upgrade::default() },
        };
        call.propose_measured(request, upgrade::change(asked)).await?;
        Ok(Response::new(self.mdm.read_local_copy(|state| self.upgrade_status(state))))
    }

    async fn show_upgrade(&self, request: Request<pb::ShowUpgradeRequest>) -> Reply<pb::UpgradeStatus> {
        let call = &Call::of(&request)?;
        Ok(Response::new(call.read_copy(false, |state| self.upgrade_status(state)).await?.1))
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
    pub(in crate::api) fn new(mdm: &Mdm, membership: &Membership, chores: &Chores) -> Self {
        Self { mdm: mdm.clone(), membership: membership.clone(), chores: chores.clone() }
    }

    fn upgrade_status(&self, state: &State) -> pb::UpgradeStatus {
        let Some(upgrade) = state.nodes().upgrade() else { return pb::UpgradeStatus::default() };
        let progress = || {
            let quorum = self.mdm.group().quorum();
            self.chores.progress_of(&Scene::new(state, &quorum, self.mdm.log_time()), upgrade).what
        };
        let (shown, description) = match upgrade.state() {
            UpgradeState::Running => (upgrade_status::State::Running, progress()),
            UpgradeState::Stopped => (upgrade_status::State::Stopped, upgrade.problem.clone()),
            UpgradeState::Cancelled => (upgrade_status::State::Cancelled, String::new()),
            UpgradeState::Finished => (upgrade_status::State::Finished, String::new()),
        };
        let Upgrade { release, restarts, left_out, .. } = upgrade.clone();
        pb::UpgradeStatus { state: shown.into(), release, description, restarts, left_out }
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
        call.propose_measured(request, node.command(change)).await?;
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

fn refusal(node: &Node, why: &str) -> Status {
    precondition_error(format!("node {}: {why}", node.name))
}

fn chore_message(scene: &Scene<'_>, node: &Node) -> Option<pb::NodeChore> {
    let task = Task { chore: node.chore.as_ref()?, id: node.id?.get(), node: Some(node) };
    let progress = scene.progress(&task);
    let kind = match task.chore.kind() {
        ChoreKind::Turn => node_chore::Kind::Turn,
        ChoreKind::Return => node_chore::Kind::Return,
        ChoreKind::Removal => node_chore::Kind::Removal,
        ChoreKind::Restart => node_chore::Kind::Restart,
    };
    Some(pb::NodeChore {
        kind: kind.into(),
        removes_mdm: matches!(progress.step, Some(Step::RemoveMdm(_))),
        description: progress.what,
        since_ms: task.chore.wall_ms,
        remedy: progress.remedy.unwrap_or_default(),
    })
}

fn row(scene: &Scene<'_>, node: &Node) -> pb::NodeRow {
    let Scene { state, quorum, .. } = scene;
    let devices = node.daemons_of(Kind::Sds).flat_map(|sds| state.devices_of(SdsId(sds.id as u32)));
    let devices: Vec<_> = devices.map(|device| convert::listed_device(state, device)).collect();
    pb::NodeRow {
        name: node.name.clone(),
        address: node.address.clone(),
        host_name: node.host_name.clone(),
        networks: node.networks.clone(),
        state: state.nodes().state_of(node).as_str().to_lowercase(),
        fault_set: node.fault_set.and_then(|id| state.fault_set(id)).map(|set| set.name.clone()).unwrap_or_default(),
        witness: quorum.members.iter().any(|member| member.is_witness && node.runs(member.id)),
        daemons: node.daemons.iter().map(|daemon| daemon_message(quorum, node, daemon)).collect(),
        devices,
        id: node.id.map(NodeId::to_hex).unwrap_or_default(),
        chore: chore_message(scene, node),
        costs_of_turn: Vec::new(),
        costs_of_removal: Vec::new(),
    }
}

fn daemon_message(quorum: &Quorum, node: &Node, daemon: &Daemon) -> pb::NodeDaemon {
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
    let removal = node.chore.as_ref().filter(|chore| chore.kind() == ChoreKind::Removal);
    let leaving = removal.is_some_and(|chore| chore.daemons.contains(&daemon.key()));
    let Daemon { id, name, is_active: active, version, .. } = daemon.clone();
    pb::NodeDaemon { kind: kind.into(), id, name, active, version, role: role.to_owned(), leaving }
}
