//! Whole nodes, and the upgrade of all. The leader drives both; the plan of a removal is for its checks and its prompt.

use pflex_proto::{
    grpc_error_status::Reason,
    pb::{
        ClusterStatus, ComponentKind, DeleteRequest, ListJoinTokensRequest, NodeDaemon, NodeRow, RemoveConsoleRequest,
        RemoveNodeRequest,
    },
};

use crate::{Admin, MdmError, mdm_read, members::MembershipChange, operation::refusal};

/// The MDM goes last, because its certificate may be the caller's.
const ORDER: [ComponentKind; 4] = [ComponentKind::Sds, ComponentKind::Sdc, ComponentKind::Mgmt, ComponentKind::Mdm];

operations! {
    set_node_fault_set = Nodes.set_fault_set(SetNodeFaultSetRequest) -> ChangeNodeReply;
    set_witness = Nodes.set_witness(SetNodeWitnessRequest) -> ChangeNodeReply;
    enter_node_maintenance = Nodes.enter_maintenance(NodeMaintenanceRequest) -> ChangeNodeReply;
    exit_node_maintenance = Nodes.exit_maintenance(NodeMaintenanceRequest) -> ChangeNodeReply;
    remove_node = Nodes.remove(NodeRemovalRequest) -> ChangeNodeReply;
    upgrade = Nodes.upgrade(UpgradeRequest) -> UpgradeStatus;
}

/// The steps that remove a node.
#[derive(Debug)]
pub struct NodeRemoval {
    /// The servers to drain first.
    pub drains: Vec<String>,
    /// The daemons to remove then, in this order.
    pub daemons: Vec<Departure>,
    /// The running consoles that stay, until the user has stopped them.
    pub consoles: Vec<String>,
    /// What the removal does to the quorum.
    pub warning: Option<&'static str>,
}

/// A daemon that is removed with its node.
#[derive(Debug)]
pub struct Departure {
    /// The daemon.
    pub daemon: NodeDaemon,
    /// The join token of a console. Deleting it first revokes the console's certificate, which then becomes inactive.
    pub token: Option<u64>,
}

impl NodeRemoval {
    /// Returns the daemons whose removal a dry run can check before the first step. A refusal must not come after hours
    /// of draining.
    pub fn checkable(&self) -> impl Iterator<Item = &NodeDaemon> {
        let daemons = self.daemons.iter().map(|departure| &departure.daemon);
        daemons.filter(|daemon| daemon.kind() != ComponentKind::Sds && !is_running_console(daemon))
    }
}

impl Admin {
    /// Plans the removal of the node of `row`, which the user has called `name`.
    pub async fn plan_node_removal(
        &self,
        name: &str,
        row: &NodeRow,
        status: &ClusterStatus,
    ) -> Result<NodeRemoval, MdmError> {
        // A new machine with the address and the host name of a dead one forms one node with it.
        if name != row.address && name != row.id && ORDER[..2].iter().any(|kind| daemons_of(row, *kind).count() > 1) {
            let why = format!(
                "it has several servers or clients; see `pflex node show {name}`; name the node by its address to \
                 remove all, or use `pflex sds remove` and `pflex sdc remove`"
            );
            return Err(refusal(Reason::Precondition, why));
        }
        let own_consoles = || daemons_of(row, ComponentKind::Mgmt);
        let mut tokens = Vec::new();
        if own_consoles().next().is_some() {
            tokens = mdm_read!(self, Joining.list_tokens(ListJoinTokensRequest::default()))?.tokens;
            tokens.retain(|token| token.kind() == ComponentKind::Mgmt && !token.used_by.is_empty());
        }
        // The last console that runs is left running, or nothing would send alerts.
        let mut running =
            status.components.iter().filter(|it| it.kind() == ComponentKind::Mgmt && it.status == "ACTIVE");
        if running.all(|console| own_consoles().any(|own| own.name == console.name)) {
            tokens.retain(|token| !own_consoles().any(|own| own.active && own.name == token.name));
        }
        let mut daemons = Vec::new();
        let mut consoles = Vec::new();
        for daemon in ORDER.into_iter().flat_map(|kind| daemons_of(row, kind)) {
            match tokens.iter().find(|token| daemon.kind() == ComponentKind::Mgmt && token.name == daemon.name) {
                // It would register again.
                None if is_running_console(daemon) => consoles.push(daemon.name.clone()),
                token => daemons.push(Departure { daemon: daemon.clone(), token: token.map(|token| token.id) }),
            }
        }
        let servers = daemons_of(row, ComponentKind::Sds).filter(|_| !row.devices.is_empty());
        let drains = servers.map(|server| server.name.clone()).collect();
        Ok(NodeRemoval { drains, daemons, consoles, warning: quorum_warning(row, status) })
    }

    /// Removes one daemon of a node, and says so.
    pub async fn remove_daemon(&self, daemon: &NodeDaemon) -> Result<String, MdmError> {
        let name = daemon.name.clone();
        match daemon.kind() {
            ComponentKind::Sds => _ = self.delete_server(DeleteRequest { request: None, name }).await?,
            ComponentKind::Sdc => _ = self.delete_client(DeleteRequest { request: None, name }).await?,
            ComponentKind::Mgmt | ComponentKind::Unspecified => {
                self.remove_console(RemoveConsoleRequest { request: None, name }).await?;
            }
            ComponentKind::Mdm => {
                let change = MembershipChange::Remove(RemoveNodeRequest { id: daemon.id, ..Default::default() });
                return Ok(self.change_members(&change).await?.step);
            }
        }
        Ok(format!("{} {} was removed", daemon.kind_word(), daemon.name))
    }
}

/// Returns the node's daemons of one kind.
pub fn daemons_of(row: &NodeRow, kind: ComponentKind) -> impl Iterator<Item = &NodeDaemon> {
    row.daemons.iter().filter(move |daemon| daemon.kind() == kind)
}

fn is_running_console(daemon: &NodeDaemon) -> bool {
    daemon.kind() == ComponentKind::Mgmt && daemon.active
}

fn quorum_warning(row: &NodeRow, status: &ClusterStatus) -> Option<&'static str> {
    let is_own = |id| daemons_of(row, ComponentKind::Mdm).any(|own| own.id == id);
    let candidates = || status.members.iter().filter(|member| member.spare || member.role != "learner");
    let is_too_few = candidates().count() >= 3 && candidates().filter(|member| !is_own(member.id)).count() < 3;
    is_too_few.then_some("fewer than three MDMs will remain, so one failure would end the quorum")
}
