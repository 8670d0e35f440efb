//! The nodes of a cluster: its machines.
//!
//! A node has no row: it is the daemons that advertise one address. So every cluster has its nodes without a step by
//! the operator, and none outlives its daemons.

use std::collections::BTreeMap;

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::{FaultSetId, MdmId, SdsId};

use super::{
    feature,
    model::{Component, Kind, MdmHost, Registration, Sds, Status},
    rows::config::{ConfigKey, ConfigRow},
};
use crate::{
    command::proto,
    quorum::{Member, Quorum},
};

/// The daemons at one address.
#[derive(Clone, Debug, Default)]
pub struct Node {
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

    fn own_name(&self) -> String {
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
        let mut found: Vec<(&str, &Registration, Daemon)> = Vec::new();
        let daemon = |kind, id, name: &str, is_active, registration: &Registration| Daemon {
            kind,
            id,
            name: name.to_owned(),
            is_active,
            version: registration.version.clone(),
        };
        for (sds, it) in self.all_sds().filter_map(|sds| Some((sds, sds.registration.as_ref()?))) {
            found.push((&it.addresses.data, it, daemon(Kind::Sds, sds.id.get().into(), &sds.name, sds.alive, it)));
        }
        for member in &quorum.members {
            let name = member.name();
            let row = self.control_daemons().find(|daemon| daemon.component.kind == Kind::Mdm && daemon.name == name);
            let it = row.map_or(&unregistered, |row| &row.registration);
            found.push((
                &member.node.api_address,
                it,
                daemon(Kind::Mdm, member.id.get(), &name, !member.is_down(), it),
            ));
        }
        for (sdc, it) in self.sdcs.values().filter_map(|sdc| Some((sdc, sdc.registration.as_ref()?))) {
            let is_active = self.is_active(Component { kind: Kind::Sdc, id: sdc.id.get() });
            found.push((&it.addresses.control, it, daemon(Kind::Sdc, sdc.id.get().into(), &sdc.name, is_active, it)));
        }
        for row in self.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mgmt) {
            let it = &row.registration;
            let is_active = self.is_active(row.component);
            let console = daemon(Kind::Mgmt, row.component.id.into(), &row.name, is_active, it);
            found.push((&it.addresses.api, it, console));
        }
        found.retain(|(address, ..)| !address.is_empty());

        // A console or a client may listen on the loopback only. Its host name places it, unless nodes share that.
        let mut by_host_name: BTreeMap<&str, Option<&str>> = BTreeMap::new();
        for (node, registration) in found.iter().filter_map(|(address, it, _)| Some((remote_host(address)?, it))) {
            let known = by_host_name.entry(&registration.host_name).or_insert(Some(node));
            *known = known.filter(|known| *known == node);
        }
        let mut nodes: BTreeMap<(&str, &str), Node> = BTreeMap::new();
        for (address, Registration { host_name, networks, .. }, daemon) in found {
            let address = remote_host(address).or_else(|| *by_host_name.get(host_name.as_str())?);
            let node = nodes.entry(address.map_or(("", host_name), |address| (address, ""))).or_default();
            address.unwrap_or_default().clone_into(&mut node.address);
            if node.host_name.is_empty() {
                node.host_name.clone_from(host_name);
            }
            if node.networks.is_empty() {
                node.networks.clone_from(networks);
            }
            let server = self.sds(SdsId(daemon.id as u32)).filter(|_| daemon.kind == Kind::Sds);
            let member = quorum.member(MdmId(daemon.id)).filter(|_| daemon.kind == Kind::Mdm);
            node.fault_set =
                node.fault_set.or(server.and_then(|sds| sds.fault_set)).or(member.and_then(|it| it.fault_set));
            node.is_in_maintenance |=
                server.is_some_and(|sds| sds.maintenance.is_some()) || member.is_some_and(|it| it.is_in_maintenance);
            node.daemons.push(daemon);
        }
        nodes.into_values().map(|node| Node { name: node.own_name(), ..node }).collect()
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

    /// Returns the nodes with this name or address, or else those with a daemon of this name.
    pub fn named(&self, quorum: &Quorum, name: &str) -> Vec<Node> {
        let (mut named, mut others): (Vec<_>, Vec<_>) =
            self.all(quorum).into_iter().partition(|node| node.name == name || node.address == name);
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
        let servers = || self.all_sds().filter(is_notable).filter(|sds| node.is_some() && host_of(sds) == node);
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
