//! The lists of a cluster's configuration: nodes, protection domains, fault sets, join tokens, settings and projects.

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    AuthoritiesRequest, ComponentKind, Domain, EntityKind, FaultSetRow, JoinTokenRow, ListJoinTokensRequest,
    ListRequest, NodeDaemon, NodeRow, PoolRow, ProjectRow, SdsRow, SettingRow, SettingsRequest, UserRole,
};

use super::{
    List,
    columns::{Column, rows},
    labels::Labels,
    rows::link,
    storage_rows::{io, usage},
    table::{Cell, Integer, Table, Text, Tone},
};
use crate::{
    cluster::{Caller, ComponentStats, Object},
    web::percent_encode,
};

pub(crate) const NO_CA: &str = "this cluster has no certificate authority, so nothing can join it with a token; a cluster that \
    spans several hosts gets one from `pflex cluster secure`, and a local one grows with `pflex up`";

/// Identifies one of the configuration lists. Only nodes have detail pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AdminList {
    Nodes,
    Domains,
    FaultSets,
    JoinTokens,
    Settings,
    Projects,
}

impl List {
    pub(crate) const NODES: Self = Self::Admin(AdminList::Nodes);
    pub(crate) const DOMAINS: Self = Self::Admin(AdminList::Domains);
    pub(crate) const FAULT_SETS: Self = Self::Admin(AdminList::FaultSets);
    pub(crate) const JOIN_TOKENS: Self = Self::Admin(AdminList::JoinTokens);
    pub(crate) const SETTINGS: Self = Self::Admin(AdminList::Settings);
    pub(crate) const PROJECTS: Self = Self::Admin(AdminList::Projects);
}

impl AdminList {
    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::Nodes => "/nodes",
            Self::Domains => "/domains",
            Self::FaultSets => "/fault-sets",
            Self::JoinTokens => "/join-tokens",
            Self::Settings => "/settings",
            Self::Projects => "/projects",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Nodes => "Nodes",
            Self::Domains => "Protection domains",
            Self::FaultSets => "Fault sets",
            Self::JoinTokens => "Join tokens",
            Self::Settings => "Settings",
            Self::Projects => "Projects",
        }
    }

    pub(super) const fn related(self) -> &'static [List] {
        match self {
            Self::Domains => &[List::FAULT_SETS, List::Servers, List::Pools],
            Self::FaultSets => &[List::DOMAINS, List::NODES, List::Servers],
            Self::Nodes => &[List::FAULT_SETS, List::Servers, List::Clients, List::Members],
            Self::JoinTokens => &[List::Servers, List::Clients, List::Members],
            Self::Settings => &[List::Members],
            Self::Projects => &[List::Volumes, List::Users, List::Keys],
        }
    }

    pub(super) const fn role(self) -> UserRole {
        match self {
            Self::JoinTokens => UserRole::Admin,
            Self::Nodes | Self::Domains | Self::FaultSets | Self::Settings | Self::Projects => UserRole::Monitor,
        }
    }

    pub(super) const fn columns(self) -> &'static [Column] {
        match self {
            Self::Nodes => NODE_COLUMNS,
            Self::Domains => DOMAIN_COLUMNS,
            Self::FaultSets => FAULT_SET_COLUMNS,
            Self::JoinTokens => JOIN_TOKEN_COLUMNS,
            Self::Settings => SETTING_COLUMNS,
            Self::Projects => PROJECT_COLUMNS,
        }
    }

    /// Only the nodes are selected by `name`.
    pub(super) async fn table(self, caller: &Caller, name: &str, stats: &ComponentStats) -> Result<Table, MdmError> {
        let mut warning = None;
        let rows = match self {
            Self::Nodes => {
                let request = ListRequest { name: name.to_owned(), ..ListRequest::default() };
                mdm_read!(caller, Nodes.list(request))?.nodes.into_iter().map(|node| node_row(node, stats)).collect()
            }
            Self::Domains => domain_rows(caller).await?,
            Self::Projects => mdm_read!(caller, Projects.list(ListRequest::default()))?
                .projects
                .into_iter()
                .map(project_row)
                .collect(),
            Self::FaultSets => fault_set_rows(caller).await?,
            Self::JoinTokens => {
                let tokens = mdm_read!(caller, Joining.list_tokens(ListJoinTokensRequest::default()))?.tokens;
                warning = (!can_join(caller).await?).then(|| NO_CA.to_owned());
                tokens.into_iter().rev().map(join_token_row).collect()
            }
            Self::Settings => {
                let settings = mdm_read!(caller, Insight.settings(SettingsRequest::default()))?.settings;
                settings.into_iter().map(setting_row).collect()
            }
        };
        Ok(Table { columns: self.columns(), rows, warning })
    }
}

/// Whether the cluster has the certificate authority that join tokens need.
pub(crate) async fn can_join(caller: &Caller) -> Result<bool, MdmError> {
    Ok(!mdm_read!(caller, Joining.authorities(AuthoritiesRequest::default()))?.authorities.is_empty())
}

async fn domain_rows(caller: &Caller) -> Result<Vec<Vec<Cell>>, MdmError> {
    let all = ListRequest::default;
    let domains = mdm_read!(caller, Admin.list_domains(all()))?.domains;
    let pools = mdm_read!(caller, Admin.list_pools(all()))?.pools;
    let sets = mdm_read!(caller, Topology.list_fault_sets(all()))?.fault_sets;
    let servers = mdm_read!(caller, Admin.list_sds(all()))?.sds;
    let labels = Labels::fetch(caller, EntityKind::Domain, "").await?;
    Ok(domains.iter().map(|domain| domain_row(domain, &pools, &sets, &servers, &labels)).collect())
}

async fn fault_set_rows(caller: &Caller) -> Result<Vec<Vec<Cell>>, MdmError> {
    let sets = mdm_read!(caller, Topology.list_fault_sets(ListRequest::default()))?.fault_sets;
    let domains = mdm_read!(caller, Admin.list_domains(ListRequest::default()))?.domains;
    let labels = Labels::fetch(caller, EntityKind::FaultSet, "").await?;
    Ok(sets.into_iter().map(|set| fault_set_row(set, &domains, &labels)).collect())
}

rows! {
    pub(crate) NODE_COLUMNS, fn node_row(node: NodeRow, stats: &ComponentStats) {
        let tone = match node.state.as_str() {
            "active" => Tone::Good,
            "down" => Tone::Bad,
            "being removed" => Tone::Busy,
            other => Tone::from_state(other),
        };
        let releases = node.daemons.iter().map(|daemon| daemon.version.clone()).filter(|it| !it.is_empty());
        let releases = std::collections::BTreeSet::from_iter(releases);
        let servers = node.daemons.iter().filter(|daemon| daemon.kind() == ComponentKind::Sds);
        let [iops, bandwidth] = io(stats, servers.map(|daemon| Object::Server(daemon.id as u32)));
        "name", "Name": TEXT = link(List::NODES, &node.name),
        "state", "State": TEXT = Text::State(node.state, tone),
        "address", "Address": TEXT = node.address,
        "networks", "Networks": TEXT = Text::Names(node.networks),
        "fault_set", "Fault set": TEXT = node.fault_set,
        "witness", "Witness": TEXT = if node.witness { "yes" } else { "no" },
        "daemons", "Daemons": TEXT = Text::Names(node.daemons.iter().map(NodeDaemon::label).collect()),
        "disks", "Disks": TEXT = Text::Names(node.devices.iter().map(|device| device.path.clone()).collect()),
        "releases", "Release": TEXT = Text::Names(releases.into_iter().collect()),
        "used_bytes", "Used": IF_KNOWN = usage(stats, &node.devices),
        "capacity_bytes", "Capacity": INTEGER =
            Integer::Bytes(node.devices.iter().map(|device| device.capacity_bytes).sum()),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "id", "Id": TEXT = Text::Id(node.id),
        "chore", "Chore": TEXT = node.chore.map(|chore| chore.description).unwrap_or_default(),
    }

    DOMAIN_COLUMNS,
    fn domain_row(domain: &Domain, pools: &[PoolRow], sets: &[FaultSetRow], servers: &[SdsRow], labels: &Labels) {
        let pools = pools.iter().filter_map(|row| row.pool.as_ref()).filter(|pool| pool.domain_id == domain.id);
        let sets = sets.iter().filter(|set| set.domain_id == domain.id);
        let servers = servers.iter().filter_map(|row| row.sds.as_ref()).filter(|sds| sds.domain_id == domain.id);
        "name", "Name": TEXT = &domain.name,
        "pools", "Pools": TEXT = Text::Names(pools.map(|pool| pool.name.clone()).collect()),
        "fault_sets", "Fault sets": TEXT = Text::Names(sets.map(|set| set.name.clone()).collect()),
        "servers", "Servers": TEXT = Text::Names(servers.map(|sds| sds.name.clone()).collect()),
        "labels", "Labels": TEXT = labels.cell(domain.id),
    }

    FAULT_SET_COLUMNS, fn fault_set_row(set: FaultSetRow, domains: &[Domain], labels: &Labels) {
        let domain = |id| domains.iter().find(|domain| domain.id == id).map(|domain| domain.name.clone());
        "name", "Name": TEXT = set.name,
        "domain", "Protection domain": TEXT = domain(set.domain_id).unwrap_or_default(),
        "servers", "Servers": TEXT = Text::Names(set.sds),
        "labels", "Labels": TEXT = labels.cell(set.id),
    }

    JOIN_TOKEN_COLUMNS, fn join_token_row(token: JoinTokenRow) {
        let (state, tone, valid_ms) = match (token.used_by.is_empty(), token.valid_ms) {
            (false, _) => ("used", Tone::Good, None),
            (true, 0) => ("expired", Tone::Quiet, None),
            (true, valid_ms) => ("unused", Tone::Busy, Some(valid_ms)),
        };
        "id", "Token": INTEGER = token.id,
        "state", "State": TEXT = Text::State(state.to_owned(), tone),
        "role", "Role": TEXT = token.kind().as_str_name().trim_start_matches("COMPONENT_KIND_").to_lowercase(),
        "name", "Name": TEXT = token.name,
        "domain", "Protection domain": TEXT = token.domain,
        "fault_set", "Fault set": TEXT = token.fault_set,
        // The MDM puts the role in front of the name.
        "used_by", "Used by": TEXT = token.used_by.rsplit(' ').next().unwrap_or_default(),
        "valid_for", "Valid for": DURATION = valid_ms,
        "created_at", "Created": TIME = token.created_at_ms,
    }

    PROJECT_COLUMNS, fn project_row(row: ProjectRow) {
        let project = row.project.unwrap_or_default();
        let limit = |value: u64| Some(value).filter(|value| *value > 0);
        let volumes = format!("{}?q={}", List::Volumes.path(), percent_encode(&format!("project={}", project.name)));
        "name", "Name": TEXT = Text::Link(project.name, volumes),
        "provisioned_bytes", "Provisioned": INTEGER = match project.quota_bytes {
            0 => Integer::Bytes(row.provisioned_bytes),
            quota => Integer::Usage(row.provisioned_bytes, quota),
        },
        "quota_bytes", "Quota": IF_KNOWN = limit(project.quota_bytes).map(Integer::Bytes),
        "volumes", "Volumes": INTEGER = row.volumes,
        "snapshots", "Snapshots": INTEGER = row.snapshots,
        "max_snapshots", "Most snapshots": IF_KNOWN = limit(project.max_snapshots.into()).map(Integer::from),
        "clients", "Clients": INTEGER = row.clients,
        "pools", "Only in pools": TEXT = Text::Names(row.pools),
        "iops_limit", "Default IOPS limit": IF_KNOWN = limit(project.iops_limit).map(Integer::from),
        "bandwidth_limit", "Default bytes per second": IF_KNOWN = limit(project.bandwidth_limit).map(Integer::Bytes),
    }

    SETTING_COLUMNS, fn setting_row(setting: SettingRow) {
        let (state, tone) =
            if setting.value == setting.default_value { ("default", Tone::Quiet) } else { ("changed", Tone::Busy) };
        "name", "Name": TEXT = setting.key,
        "state", "State": TEXT = Text::State(state.to_owned(), tone),
        "value", "Value": INTEGER = setting.value,
        "default", "Default": INTEGER = setting.default_value,
        "min", "Minimum": INTEGER = setting.least,
        "max", "Maximum": INTEGER = setting.most,
        "description", "Meaning": TEXT = setting.what,
    }
}
