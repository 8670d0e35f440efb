//! The lists of a cluster's configuration: protection domains, fault sets, join tokens and settings.

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    AuthoritiesRequest, Domain, EntityKind, JoinTokenRow, ListJoinTokensRequest, ListRequest, SettingRow,
    SettingsRequest, UserRole, admin_client::AdminClient, insight_client::InsightClient, joining_client::JoiningClient,
    topology_client::TopologyClient,
};

use super::{
    List,
    labels::Labels,
    table::{Cell, Column, LABELS, Table, Tone},
};
use crate::cluster::{Caller, mdm_read};

pub(crate) const NO_CA: &str = "this cluster has no certificate authority, so nothing can join it with a token; a cluster that \
    spans several hosts gets one from `pflex cluster secure`, and a local one grows with `pflex up`";

/// Identifies one of the configuration lists. Their objects have no detail pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AdminList {
    Domains,
    FaultSets,
    JoinTokens,
    Settings,
}

impl List {
    pub(crate) const DOMAINS: Self = Self::Admin(AdminList::Domains);
    pub(crate) const FAULT_SETS: Self = Self::Admin(AdminList::FaultSets);
    pub(crate) const JOIN_TOKENS: Self = Self::Admin(AdminList::JoinTokens);
    pub(crate) const SETTINGS: Self = Self::Admin(AdminList::Settings);
}

impl AdminList {
    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::Domains => "/domains",
            Self::FaultSets => "/fault-sets",
            Self::JoinTokens => "/join-tokens",
            Self::Settings => "/settings",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Domains => "Protection domains",
            Self::FaultSets => "Fault sets",
            Self::JoinTokens => "Join tokens",
            Self::Settings => "Settings",
        }
    }

    pub(super) const fn related(self) -> &'static [List] {
        match self {
            Self::Domains => &[List::FAULT_SETS, List::Servers, List::Pools],
            Self::FaultSets => &[List::DOMAINS, List::Servers],
            Self::JoinTokens => &[List::Servers, List::Clients, List::Members],
            Self::Settings => &[List::Members],
        }
    }

    pub(super) const fn role(self) -> UserRole {
        match self {
            Self::JoinTokens => UserRole::Admin,
            Self::Domains | Self::FaultSets | Self::Settings => UserRole::Monitor,
        }
    }

    pub(super) const fn columns(self) -> &'static [Column] {
        match self {
            Self::Domains => &[
                ("name", "Name"),
                ("pools", "Pools"),
                ("fault_sets", "Fault sets"),
                ("servers", "Servers"),
                (LABELS, "Labels"),
            ],
            Self::FaultSets => {
                &[("name", "Name"), ("domain", "Protection domain"), ("servers", "Servers"), (LABELS, "Labels")]
            }
            Self::JoinTokens => &[
                ("id", "Token"),
                ("state", "State"),
                ("role", "Role"),
                ("name", "Name"),
                ("domain", "Protection domain"),
                ("fault_set", "Fault set"),
                ("used_by", "Used by"),
                ("valid_for", "Valid for"),
                ("created_at", "Created"),
            ],
            Self::Settings => &[
                ("name", "Name"),
                ("state", "State"),
                ("value", "Value"),
                ("default", "Default"),
                ("min", "Minimum"),
                ("max", "Maximum"),
                ("description", "Meaning"),
            ],
        }
    }

    pub(super) async fn table(self, caller: &Caller) -> Result<Table, MdmError> {
        let mut warning = None;
        let rows = match self {
            Self::Domains => domain_rows(caller).await?,
            Self::FaultSets => fault_set_rows(caller).await?,
            Self::JoinTokens => {
                let tokens = mdm_read!(caller, JoiningClient.list_tokens(ListJoinTokensRequest::default()))?.tokens;
                warning = (!can_join(caller).await?).then(|| NO_CA.to_owned());
                tokens.into_iter().rev().map(join_token_row).collect()
            }
            Self::Settings => {
                let settings = mdm_read!(caller, InsightClient.settings(SettingsRequest::default()))?.settings;
                settings.into_iter().map(setting_row).collect()
            }
        };
        Ok(Table { columns: self.columns(), rows, warning })
    }
}

/// Whether the cluster has the certificate authority that join tokens need.
pub(crate) async fn can_join(caller: &Caller) -> Result<bool, MdmError> {
    Ok(!mdm_read!(caller, JoiningClient.authorities(AuthoritiesRequest::default()))?.authorities.is_empty())
}

async fn domain_rows(caller: &Caller) -> Result<Vec<Vec<Cell>>, MdmError> {
    let all = ListRequest::default;
    let domains = mdm_read!(caller, AdminClient.list_domains(all()))?.domains;
    let pools = mdm_read!(caller, AdminClient.list_pools(all()))?.pools;
    let sets = mdm_read!(caller, TopologyClient.list_fault_sets(all()))?.fault_sets;
    let servers = mdm_read!(caller, AdminClient.list_sds(all()))?.sds;
    let labels = Labels::fetch(caller, EntityKind::Domain, "").await?;
    let row = |domain: Domain| {
        let pools = pools.iter().filter_map(|row| row.pool.as_ref()).filter(|pool| pool.domain_id == domain.id);
        let sets = sets.iter().filter(|set| set.domain_id == domain.id);
        let servers = servers.iter().filter_map(|row| row.sds.as_ref()).filter(|sds| sds.domain_id == domain.id);
        vec![
            Cell::Text(domain.name.clone()),
            Cell::Names(pools.map(|pool| pool.name.clone()).collect()),
            Cell::Names(sets.map(|set| set.name.clone()).collect()),
            Cell::Names(servers.map(|sds| sds.name.clone()).collect()),
            labels.cell(domain.id),
        ]
    };
    Ok(domains.into_iter().map(row).collect())
}

async fn fault_set_rows(caller: &Caller) -> Result<Vec<Vec<Cell>>, MdmError> {
    let sets = mdm_read!(caller, TopologyClient.list_fault_sets(ListRequest::default()))?.fault_sets;
    let domains = mdm_read!(caller, AdminClient.list_domains(ListRequest::default()))?.domains;
    let domain = |id| domains.iter().find(|domain| domain.id == id).map(|domain| domain.name.clone());
    let labels = Labels::fetch(caller, EntityKind::FaultSet, "").await?;
    let rows = sets.into_iter().map(|set| {
        vec![
            Cell::Text(set.name),
            Cell::Text(domain(set.domain_id).unwrap_or_default()),
            Cell::Names(set.sds),
            labels.cell(set.id),
        ]
    });
    Ok(rows.collect())
}

fn join_token_row(token: JoinTokenRow) -> Vec<Cell> {
    let (state, tone, valid_ms) = match (token.used_by.is_empty(), token.valid_ms) {
        (false, _) => ("used", Tone::Good, None),
        (true, 0) => ("expired", Tone::Quiet, None),
        (true, valid_ms) => ("unused", Tone::Busy, Some(valid_ms)),
    };
    vec![
        Cell::Number(token.id),
        Cell::State(state.to_owned(), tone),
        Cell::Text(token.kind().as_str_name().trim_start_matches("COMPONENT_KIND_").to_lowercase()),
        Cell::Text(token.name),
        Cell::Text(token.domain),
        Cell::Text(token.fault_set),
        // The MDM puts the role in front of the name.
        Cell::Text(token.used_by.rsplit(' ').next().unwrap_or_default().to_owned()),
        Cell::Duration(valid_ms),
        Cell::Time(token.created_at_ms),
    ]
}

fn setting_row(setting: SettingRow) -> Vec<Cell> {
    let (state, tone) =
        if setting.value == setting.default_value { ("default", Tone::Quiet) } else { ("changed", Tone::Busy) };
    vec![
        Cell::Text(setting.key),
        Cell::State(state.to_owned(), tone),
        Cell::Number(setting.value),
        Cell::Number(setting.default_value),
        Cell::Number(setting.least),
        Cell::Number(setting.most),
        Cell::Text(setting.what),
    ]
}
