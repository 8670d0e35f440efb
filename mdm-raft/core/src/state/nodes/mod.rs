//! The nodes of a cluster: its machines.
//!
//! A node's row lists its daemons, and the leader keeps it as `grouping` says. So every cluster has its nodes without a
//! step by the operator, and none outlives its daemons. Rows need content checks; until then nodes have no ids or chores.

mod chores;
mod costs;
mod grouping;

use std::collections::BTreeMap;

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::{FaultSetId, MdmId, NodeId, ProcessId, SdsId};

use self::grouping::{Group, Sighting};
use super::{
    feature,
    model::{Chore, ChoreKind, Component, DaemonId, Kind, MdmHost, Registration, Sds, Status},
    rows::config::{ConfigKey, ConfigRow},
};
use crate::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    health::ObjectState,
    quorum::{Member, Quorum},
};

/// A machine with its daemons.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// `None` until the leader has recorded the node.
    pub id: Option<NodeId>,
    /// What it is in the middle of.
    pub chore: Option<Chore>,
    /// That of its server, else its client, else its MDM, if there is only one.
    pub name: String,
    /// Without a port. Empty for daemons on the loopback, whose node is known only by its host name.
    pub address: String,
    /// All its addresses if it has several networks, each as `HOST` or `HOST=USE`.
    pub networks: Vec<String>,
    /// As the operating system gives it.
    pub host_name: String,
    /// Servers, MDMs, clients and consoles, in this order.
    pub daemons: Vec<Daemon>,
    /// That of its server, else that of its MDM.
    pub fault_set: Option<FaultSetId>,
    /// Whether it has been given its turn to stop.
    pub is_in_maintenance: bool,
}

/// A process on a node.
#[derive(Clone, Debug)]
pub struct Daemon {
    /// What the process is.
    pub kind: Kind,
    /// For an MDM, its id in the Raft group.
    pub id: u64,
    /// Its name in commands.
    pub name: String,
    /// Whether it works now.
    pub is_active: bool,
    /// Its release; empty for an MDM that has not registered yet.
    pub version: String,
    /// The process that has registered last; the default if none has.
    pub process: ProcessId,
}

impl Daemon {
    /// Returns the daemon as rows and commands name it.
    pub fn key(&self) -> DaemonId {
        DaemonId { kind: self.kind.code(), id: self.id }
    }
}

impl Node {
    /// Returns the daemons of one kind.
    pub fn daemons_of(&self, kind: Kind) -> impl Iterator<Item = &Daemon> {
        self.daemons.iter().filter(move |daemon| daemon.kind == kind)
    }

    /// Returns whether an MDM runs here.
    pub fn runs(&self, mdm: MdmId) -> bool {
        self.daemons_of(Kind::Mdm).any(|daemon| daemon.id == mdm.get())
    }

    /// Returns its servers and MDMs as a command names them.
    pub fn for_command(&self) -> proto::Daemons {
        proto::Daemons {
            sds_ids: self.daemons_of(Kind::Sds).map(|daemon| daemon.id as u32).collect(),
            mdm_ids: self.daemons_of(Kind::Mdm).map(|daemon| daemon.id).collect(),
        }
    }

    /// Explains why the quorum could not do without this node now. Nodes in maintenance count as stopped.
    pub fn describe_quorum_need(&self, quorum: &Quorum) -> Option<String> {
        let is_away = |member: &Member| !member.is_up() || member.is_in_maintenance;
        let own: Vec<_> = quorum.voters().filter(|member| self.runs(member.id)).map(Member::name).collect();
        if own.is_empty() || quorum.survives_loss_of(|member| self.runs(member.id) || is_away(member)) {
            return None;
        }
        let away = quorum.voters().filter(|member| !self.runs(member.id) && is_away(member));
        let away: Vec<_> = away
            .map(|it| format!("{} is {}", it.name(), if it.is_in_maintenance { "in maintenance" } else { "down" }))
            .collect();
        let cause = if !quorum.survives_loss_of(|member| self.runs(member.id)) && quorum.cut_links.is_empty() {
            "too few MDMs vote on other hosts".to_owned()
        } else if away.is_empty() {
            "links between the other MDMs are down".to_owned()
        } else {
            away.join(", and ")
        };
        Some(format!("stopping {} would end the quorum, because {cause}", own.join(" and ")))
    }

    /// Returns a node without a turn that seems to be the rest of this machine: a voter at another address, with the
    /// same host name and no server.
    pub fn voter_at_other_address<'a>(&self, all: &'a [Self], quorum: &Quorum) -> Option<&'a Self> {
        let is_namesake = |other: &&Self| !self.host_name.is_empty() && other.host_name == self.host_name;
        let mut others = all.iter().filter(is_namesake).filter(|other| other.daemons_of(Kind::Sds).next().is_none());
        others
            .find(|other| !other.is_in_maintenance && quorum.voters().any(|voter| other.runs(voter.id)))
            .filter(|_| self.daemons_of(Kind::Mdm).next().is_none())
    }

    /// Returns the command that makes this change to the node.
    pub fn command(&self, change: Change) -> Body {
        Body::ChangeNode(proto::ChangeNode {
            name: self.name.clone(),
            daemons: Some(self.for_command()),
            change: Some(change),
            node_id: self.id.map_or(0, NodeId::get),
            chore_revision: 0,
        })
    }

    /// Returns the kind of its chore, if it has one.
    pub fn chore_kind(&self) -> Option<ChoreKind> {
        self.chore.as_ref().map(Chore::kind)
    }

    fn own_name(&self) -> String {
        // The name outlasts the server that gave it, so that the command can be repeated.
        if let Some(removal) = self.chore.as_ref().filter(|chore| chore.kind() == ChoreKind::Removal) {
            return removal.name.clone();
        }
        let only = |kind| Some(self.daemons_of(kind).collect::<Vec<_>>()).filter(|all| all.len() == 1).map(|it| it[0]);
        let has_several_servers = self.daemons_of(Kind::Sds).count() > 1;
        let named = [Kind::Sds, Kind::Sdc, Kind::Mdm, Kind::Mgmt].into_iter().find_map(only);
        match named.filter(|_| !has_several_servers) {
            Some(daemon) => daemon.name.clone(),
            None if self.address.is_empty() => "localhost".to_owned(),
            None => self.address.clone(),
        }
    }
}

impl feature::Nodes {
    /// Returns all nodes. A daemon that has never started, or a client without ports, is on none.
    pub fn all(&self, quorum: &Quorum) -> Vec<Node> {
        let unregistered = Registration::default();
        let groups = grouping::group(self.sightings(quorum, &unregistered));
        groups.into_iter().map(|group| self.node_of(quorum, group)).collect()
    }

    /// Sums up a node's chore, daemons and devices.
    pub fn state_of(&self, node: &Node) -> ObjectState {
        let mut devices = node.daemons_of(Kind::Sds).flat_map(|sds| self.devices_of(SdsId(sds.id as u32)));
        match node.daemons.iter().filter(|daemon| daemon.is_active).count() {
            _ if node.chore_kind() == Some(ChoreKind::Removal) => ObjectState::BeingRemoved,
            _ if node.is_in_maintenance => ObjectState::InMaintenance,
            0 => ObjectState::ComponentDown,
            active if active < node.daemons.len() || devices.any(|device| !device.alive) => ObjectState::Degraded,
            _ => ObjectState::ComponentActive,
        }
    }

    fn node_of(&self, quorum: &Quorum, group: Group<'_>) -> Node {
        let chore = group.id.and_then(|id| self.chore_of(id.get())).cloned();
        let mut node = Node {
            id: group.id,
            address: group.address().to_owned(),
            is_in_maintenance: chore.as_ref().is_some_and(|chore| chore.kind() != ChoreKind::Removal),
            chore,
            ..Node::default()
        };
        for Sighting { daemon, registration, .. } in group.members {
            if node.host_name.is_empty() {
                node.host_name.clone_from(&registration.host_name);
            }
            if node.networks.is_empty() {
                node.networks.clone_from(&registration.networks);
            }
            let server = self.sds(SdsId(daemon.id as u32)).filter(|_| daemon.kind == Kind::Sds);
            let member = quorum.member(MdmId(daemon.id)).filter(|_| daemon.kind == Kind::Mdm);
            node.fault_set =
                node.fault_set.or(server.and_then(|sds| sds.fault_set)).or(member.and_then(|it| it.fault_set));
            node.is_in_maintenance |=
                server.is_some_and(|sds| sds.maintenance.is_some()) || member.is_some_and(|it| it.is_in_maintenance);
            node.daemons.push(daemon);
        }
        Node { name: node.own_name(), ..node }
    }

    /// Returns the servers, MDMs, clients and consoles that have an address, in this order.
    fn sightings<'a>(&'a self, quorum: &'a Quorum, unregistered: &'a Registration) -> Vec<Sighting<'a>> {
        let rows = self.node_records.values();
        let recorded: BTreeMap<_, _> =
            rows.flat_map(|row| row.daemons.iter().map(|it| ((it.kind, it.id), NodeId(row.id)))).collect();
        let mut found = Vec::new();
        let mut add = |kind: Kind, id, name: &str, is_active, address: &'a str, registration: &'a Registration| {
            let version = registration.version.clone();
            let daemon = Daemon { kind, id, name: name.to_owned(), is_active, version, process: registration.process };
            // After a restore without a backup, only the server's catalog knows its node.
            let on_disk = || self.sds(SdsId(id as u32)).filter(|_| kind == Kind::Sds)?.node;
            let node = recorded.get(&(kind.code(), id)).copied().or_else(on_disk);
            if !address.is_empty() {
                found.push(Sighting { daemon, address: remote_host(address), registration, node });
            }
        };
        for (sds, it) in self.all_sds().filter_map(|sds| Some((sds, sds.registration.as_ref()?))) {
            add(Kind::Sds, sds.id.get().into(), &sds.name, sds.alive, &it.addresses.data, it);
        }
        for member in &quorum.members {
            let name = member.name();
            let row = self.control_daemons().find(|daemon| daemon.component.kind == Kind::Mdm && daemon.name == name);
            let it = row.map_or(unregistered, |row| &row.registration);
            add(Kind::Mdm, member.id.get(), &name, !member.is_down(), &member.node.api_address, it);
        }
        for (sdc, it) in self.sdcs.values().filter_map(|sdc| Some((sdc, sdc.registration.as_ref()?))) {
            let is_active = self.is_active(Component { kind: Kind::Sdc, id: sdc.id.get() });
            add(Kind::Sdc, sdc.id.get().into(), &sdc.name, is_active, &it.addresses.control, it);
        }
        for row in self.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mgmt) {
            let it = &row.registration;
            add(Kind::Mgmt, row.component.id.into(), &row.name, self.is_active(row.component), &it.addresses.api, it);
        }
        found
    }

    /// Returns the servers and then the MDMs that have registered several networks.
    pub fn with_networks(&self) -> impl Iterator<Item = (Component, &Registration)> {
        self.servers_and_mdms().filter(|(_, it)| !it.networks.is_empty())
    }

    /// Returns the registered servers, and then the MDMs.
    pub fn servers_and_mdms(&self) -> impl Iterator<Item = (Component, &Registration)> {
        let servers = self
            .all_sds()
            .filter_map(|sds| Some((Component { kind: Kind::Sds, id: sds.id.get() }, sds.registration.as_ref()?)));
        let mdms = self.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mdm);
        servers.chain(mdms.map(|daemon| (daemon.component, &daemon.registration)))
    }

    /// Returns the nodes with this name, address or id, or else those with a daemon of this name.
    pub fn named(&self, quorum: &Quorum, name: &str) -> Vec<Node> {
        let has_id = |node: &Node| node.id.is_some_and(|id| id.to_hex() == name);
        let is_named = |node: &Node| node.name == name || node.address == name || has_id(node);
        let (mut named, mut others): (Vec<_>, Vec<_>) = self.all(quorum).into_iter().partition(is_named);
        if named.is_empty() {
            others.retain(|node| node.daemons.iter().any(|daemon| daemon.name == name));
            named = others;
        }
        named
    }

    /// Adds to a member what is known of its node.
    pub fn locate(&self, member: &mut Member) {
        let own = self.mdm_nodes().find(|(id, _)| *id == member.id).map(|(_, node)| node).unwrap_or_default();
        let node = remote_host(&member.node.api_address);
        let is_notable = |sds: &&Sds| sds.fault_set.is_some() || sds.maintenance.is_some();
        let key = DaemonId { kind: Kind::Mdm.code(), id: member.id.get() };
        let is_beside = |sds: &&Sds| match sds.node.and_then(|id| self.node_records.get(id.get())) {
            Some(row) if row.daemons.contains(&key) => true,
            // The address of a dead node may have gone to another machine.
            Some(_) if !sds.alive => false,
            Some(_) | None => host_of(sds) == node,
        };
        let servers = || self.all_sds().filter(is_notable).filter(|_| node.is_some()).filter(is_beside);
        let own_set = self.fault_set(FaultSetId(own.fault_set_id)).map(|set| set.id);
        member.fault_set = servers().find_map(|sds| sds.fault_set).or(own_set);
        member.is_in_maintenance = own.maintenance || servers().any(|sds| sds.maintenance.is_some());
        member.is_witness = own.witness;
    }

    /// Returns the servers and MDMs that have been given their turn to stop.
    pub fn in_maintenance(&self) -> proto::Daemons {
        proto::Daemons {
            sds_ids: self.all_sds().filter(|sds| sds.maintenance.is_some()).map(|sds| sds.id.get()).collect(),
            mdm_ids: self.mdm_nodes().filter(|(_, node)| node.maintenance).map(|(id, _)| id.get()).collect(),
        }
    }

    /// Returns the node of the server or client with this name, and whether that is active. A holder that a restore
    /// has taken from a catalog has no node until it registers.
    pub fn holder_of(&self, role: ProcessRole, name: &str) -> Option<(Option<&str>, bool)> {
        let (registration, node, is_active) = match role {
            ProcessRole::Sds => self.sds_by_name(name).map(|sds| (&sds.registration, host_of(sds), sds.alive))?,
            ProcessRole::Sdc => {
                let sdc = self.sdc_by_name(name).filter(|sdc| sdc.nvme_host.is_none())?;
                let node = sdc.registration.as_ref().and_then(|it| remote_host(&it.addresses.control));
                (&sdc.registration, node, self.is_active(Component { kind: Kind::Sdc, id: sdc.id.get() }))
            }
            ProcessRole::Mdm | ProcessRole::Mgmt => return None,
        };
        let is_restored = self.recovery().catalog_recovery().is_some()
            && registration.as_ref().is_none_or(|it| *it == Registration::default());
        (node.is_some() || is_restored).then_some((node, is_active))
    }

    pub(in crate::state) fn mdm_nodes(&self) -> impl Iterator<Item = (MdmId, MdmHost)> {
        let nodes = match self.config.get(ConfigKey::MdmHosts) {
            Some(ConfigRow::MdmHosts(nodes)) => Some(nodes),
            _ => None,
        };
        nodes.into_iter().flatten().map(|(id, node)| (*id, *node))
    }

    /// Returns the revision since which the client daemon of this name has been active; `None` if it is not.
    pub fn active_client_since(&self, name: &str) -> Option<pflex_proto::ids::Revision> {
        let health = self.health_of(Component { kind: Kind::Sdc, id: self.sdc_by_name(name)?.id.get() })?;
        (health.status == Status::Active).then_some(health.revision)
    }

    fn is_active(&self, component: Component) -> bool {
        self.health_of(component).is_some_and(|health| health.status == Status::Active)
    }
}

/// Returns the node of an address, or `None` for the loopback: a local test cluster need not survive a node failure.
pub fn remote_host(address: &str) -> Option<&str> {
    let node = address.rsplit_once(':')?.0;
    (!node.starts_with("127.") && !["localhost", "[::1]", "0.0.0.0", "[::]"].contains(&node)).then_some(node)
}

fn host_of(sds: &Sds) -> Option<&str> {
    remote_host(&sds.registration.as_ref()?.addresses.data)
}
