//! The console's object lists (volumes, pools, servers and so on): their titles, URL paths and rows, which are fetched
//! as the logged-in user.

pub(super) mod admin;
pub(super) mod attachments;
pub(super) mod columns;
mod labels;
pub(super) mod nvme;
pub(super) mod offsite;
pub(super) mod page_columns;
pub(super) mod rows;
pub(super) mod selection;
pub(super) mod snapshot_schedules;
mod storage_rows;
pub(super) mod table;

use columns::Column;
use labels::Labels;
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    ClusterStatusRequest, EntityKind, LimitsRequest, LinksRequest, ListBadTokensRequest, ListEventsRequest,
    ListKeysRequest, ListPgsRequest, ListRebuildsRequest, ListRequest, ListTokensRequest, ListUsersRequest, UserRole,
};
use rows::{
    alert_row, client_names, devices_by_id, event_row, job_row, key_row, limit_row, link_row, mapping_row, member_row,
    pg_row, refused_token_row, token_row, user_row,
};
use storage_rows::RowContext;
use table::Table;

use super::App;
use crate::{cluster::Caller, formatting, login::Viewer};

/// Row limits for the console's lists that grow without bound, such as events.
const MAX_EVENTS: u32 = 4_096;
const MAX_ALERTS: u32 = 5_000;
pub(super) const MAX_LINKS: u32 = 4_096;
const MAX_TOKENS: u32 = 1_000;

/// Identifies one of the console's object lists, such as volumes or pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum List {
    Volumes,
    Pools,
    Servers,
    Devices,
    Clients,
    Members,
    Rebuilds,
    Alerts,
    Events,
    Users,
    Keys,
    PlacementGroups,
    Mappings,
    Limits,
    Links,
    Tokens,
    RefusedTokens,
    Schedules,
    Attachments,
    Hosts,
    Gateways,
    Admin(admin::AdminList),
    Offsite(offsite::OffsiteList),
}

impl List {
    pub(crate) const ALL: [Self; 34] = [
        Self::Alerts,
        Self::Volumes,
        Self::Pools,
        Self::Servers,
        Self::Devices,
        Self::Clients,
        Self::Members,
        Self::Rebuilds,
        Self::Events,
        Self::Users,
        Self::Keys,
        Self::PlacementGroups,
        Self::Mappings,
        Self::Limits,
        Self::Links,
        Self::Tokens,
        Self::RefusedTokens,
        Self::Schedules,
        Self::Attachments,
        Self::Hosts,
        Self::Gateways,
        Self::NODES,
        Self::DOMAINS,
        Self::FAULT_SETS,
        Self::JOIN_TOKENS,
        Self::SETTINGS,
        Self::PROJECTS,
        Self::BACKUPS,
        Self::BACKUP_TARGETS,
        Self::BACKUP_JOBS,
        Self::BACKUP_SCHEDULES,
        Self::NEWEST_BACKUPS,
        Self::REPLICATIONS,
        Self::PEERS,
    ];

    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::Volumes => "/volumes",
            Self::Pools => "/pools",
            Self::Servers => "/servers",
            Self::Devices => "/devices",
            Self::Clients => "/clients",
            Self::Members => "/cluster",
            Self::Rebuilds => "/rebuilds",
            Self::Alerts => "/alerts",
            Self::Events => "/events",
            Self::Users => "/users",
            Self::Keys => "/keys",
            Self::PlacementGroups => "/groups",
            Self::Mappings => "/mappings",
            Self::Limits => "/limits",
            Self::Links => "/links",
            Self::Tokens => "/tokens",
            Self::RefusedTokens => "/refused-tokens",
            Self::Schedules => "/schedules",
            Self::Attachments => "/attachments",
            Self::Hosts => "/hosts",
            Self::Gateways => "/gateways",
            Self::Admin(list) => list.path(),
            Self::Offsite(list) => list.path(),
        }
    }

    pub(crate) const fn title(self) -> &'static str {
        match self {
            Self::Volumes => "Volumes",
            Self::Pools => "Pools",
            Self::Servers => "Servers",
            Self::Devices => "Devices",
            Self::Clients => "Clients",
            Self::Members => "Cluster",
            Self::Rebuilds => "Rebuilds",
            Self::Alerts => "Alerts",
            Self::Events => "Events",
            Self::Users => "Users",
            Self::Keys => "Keys",
            Self::PlacementGroups => "Placement groups",
            Self::Mappings => "Mappings",
            Self::Limits => "Limits",
            Self::Links => "Network links",
            Self::Tokens => "Tokens",
            Self::RefusedTokens => "Refused tokens",
            Self::Schedules => "Schedules",
            Self::Attachments => "Attachments",
            Self::Hosts => "NVMe hosts",
            Self::Gateways => "NVMe gateways",
            Self::Admin(list) => list.title(),
            Self::Offsite(list) => list.title(),
        }
    }

    /// Returns the type prefix in the cluster's object names, like `volume`; `None` if the objects have no detail page.
    pub(crate) const fn noun(self) -> Option<&'static str> {
        match self {
            Self::Volumes => Some("volume"),
            Self::Pools => Some("pool"),
            Self::Servers => Some("sds"),
            Self::Devices => Some("device"),
            Self::Clients => Some("sdc"),
            Self::Schedules => Some("schedule"),
            Self::NODES => Some("node"),
            Self::Offsite(list) => list.noun(),
            Self::Members
            | Self::Rebuilds
            | Self::Alerts
            | Self::Events
            | Self::Users
            | Self::Keys
            | Self::PlacementGroups
            | Self::Mappings
            | Self::Limits
            | Self::Links
            | Self::Tokens
            | Self::Attachments
            | Self::Hosts
            | Self::Gateways
            | Self::Admin(_)
            | Self::RefusedTokens => None,
        }
    }

    /// Whether the console's menu shows this list; the others are linked from related lists.
    pub(crate) const fn is_in_menu(self) -> bool {
        !matches!(
            self,
            Self::Keys
                | Self::PlacementGroups
                | Self::Mappings
                | Self::Limits
                | Self::Tokens
                | Self::RefusedTokens
                | Self::Schedules
                | Self::Attachments
                | Self::Hosts
                | Self::Gateways
                | Self::DOMAINS
                | Self::FAULT_SETS
                | Self::JOIN_TOKENS
                | Self::BACKUP_TARGETS
                | Self::BACKUP_JOBS
                | Self::BACKUP_SCHEDULES
                | Self::NEWEST_BACKUPS
                | Self::PEERS
        )
    }

    /// Returns the related lists that this list's console page links to.
    pub(crate) const fn related(self) -> &'static [Self] {
        match self {
            Self::Pools => &[Self::PlacementGroups, Self::Rebuilds],
            Self::PlacementGroups | Self::Rebuilds => &[Self::Pools],
            Self::Members => &[Self::NODES, Self::JOIN_TOKENS, Self::Tokens, Self::Limits, Self::Links],
            Self::Tokens => &[Self::RefusedTokens, Self::Members],
            Self::RefusedTokens => &[Self::Tokens],
            Self::Limits => &[Self::Members],
            Self::Links => &[Self::NODES, Self::Servers, Self::Clients, Self::Members],
            Self::Users => &[Self::Keys],
            Self::Keys => &[Self::Users],
            Self::Volumes => &[Self::Mappings, Self::Attachments, Self::Schedules],
            Self::Clients => &[Self::Mappings, Self::Attachments, Self::Hosts, Self::Gateways],
            Self::Hosts => &[Self::Gateways, Self::Clients],
            Self::Gateways => &[Self::Hosts, Self::Clients],
            Self::Schedules => &[Self::Volumes, Self::BACKUP_SCHEDULES],
            Self::Mappings | Self::Attachments => &[Self::Volumes, Self::Clients],
            Self::Servers => &[Self::NODES, Self::DOMAINS, Self::FAULT_SETS, Self::JOIN_TOKENS, Self::Links],
            Self::Admin(list) => list.related(),
            Self::Offsite(list) => list.related(),
            Self::Devices | Self::Alerts | Self::Events => &[],
        }
    }

    /// Returns the minimum user role for viewing this console list; the cluster enforces it.
    pub(crate) const fn role(self) -> UserRole {
        match self {
            Self::Users | Self::Keys => UserRole::Admin,
            Self::Admin(list) => list.role(),
            Self::Volumes
            | Self::Pools
            | Self::Servers
            | Self::Devices
            | Self::Clients
            | Self::Members
            | Self::Rebuilds
            | Self::Alerts
            | Self::Events
            | Self::PlacementGroups
            | Self::Mappings
            | Self::Limits
            | Self::Links
            | Self::Tokens
            | Self::Schedules
            | Self::Attachments
            | Self::Hosts
            | Self::Gateways
            | Self::Offsite(_)
            | Self::RefusedTokens => UserRole::Monitor,
        }
    }

    pub(crate) const fn columns(self) -> &'static [Column] {
        match self {
            Self::Volumes => storage_rows::VOLUME_COLUMNS,
            Self::Pools => storage_rows::POOL_COLUMNS,
            Self::Servers => storage_rows::SERVER_COLUMNS,
            Self::Devices => storage_rows::DEVICE_COLUMNS,
            Self::Clients => storage_rows::CLIENT_COLUMNS,
            Self::Members => rows::MEMBER_COLUMNS,
            Self::Rebuilds => rows::JOB_COLUMNS,
            Self::Alerts => rows::ALERT_COLUMNS,
            Self::Users => rows::USER_COLUMNS,
            Self::Keys => rows::KEY_COLUMNS,
            Self::PlacementGroups => rows::PG_COLUMNS,
            Self::Mappings => rows::MAPPING_COLUMNS,
            Self::Schedules => snapshot_schedules::COLUMNS,
            Self::Attachments => attachments::COLUMNS,
            Self::Admin(list) => list.columns(),
            Self::Offsite(list) => list.columns(),
            Self::Hosts => nvme::HOST_COLUMNS,
            Self::Gateways => nvme::GATEWAY_COLUMNS,
            Self::Limits => rows::LIMIT_COLUMNS,
            Self::Links => rows::LINK_COLUMNS,
            Self::Tokens => rows::TOKEN_COLUMNS,
            Self::RefusedTokens => rows::REFUSED_TOKEN_COLUMNS,
            Self::Events => rows::EVENT_COLUMNS,
        }
    }

    /// Returns the key of the column by which pages order this list; empty if it has an order of its own, as events do.
    /// The MDM lists objects by age, in which order a name cannot be found among many pages.
    pub(crate) fn default_sort(self) -> &'static str {
        match (self, self.columns()[0].key) {
            (Self::Devices, _) => "server",
            (Self::Limits | Self::SETTINGS, _) => "",
            (Self::Mappings | Self::Attachments, key) | (_, key @ ("name" | "schedule")) => key,
            _ => "",
        }
    }

    /// Fetches all rows in the order in which pages show them.
    pub(crate) async fn sorted_table(self, app: &App, viewer: &Viewer) -> Result<Table, MdmError> {
        let query = table::Query { sort: self.default_sort().to_owned(), ..table::Query::default() };
        Ok(self.table(app, viewer, "").await?.filter_and_sort(&query))
    }

    /// Fetches at least the rows that match `query`. Only the events are too many to fetch them all.
    pub(crate) async fn searched_table(
        self,
        app: &App,
        viewer: &Viewer,
        query: &table::Query,
    ) -> Result<Table, MdmError> {
        if self == Self::Events { events(&viewer.caller, query).await } else { self.table(app, viewer, "").await }
    }

    /// Fetches all rows of this console list, or only the row of the object `name`. An unknown name yields the
    /// cluster's error.
    pub(crate) async fn table(self, app: &App, viewer: &Viewer, name: &str) -> Result<Table, MdmError> {
        let caller = &viewer.caller;
        let list = ListRequest { stale: false, name: name.to_owned(), brief: false };
        let view = viewer.view(app);
        let poll = view.poll.clone().unwrap_or_default();
        let mut warning = None;
        let with_labels = |labels| RowContext::new(&poll, &view.stats, labels);
        let rows = match self {
            Self::Admin(list) => return list.table(caller, name, &view.stats).await,
            Self::Offsite(list) => return list.table(app, viewer, name).await,
            Self::Hosts | Self::Gateways => return nvme::table(self, viewer).await,
            Self::Volumes => {
                let mut volumes = mdm_read!(caller, Admin.list_volumes(list))?.volumes;
                selection::omit_snapshots(&mut volumes);
                let empty = volumes.iter().filter(|volume| volume.without_data).map(|volume| volume.name.as_str());
                warning = pflex_common::display::safety_warnings::without_data(&empty.collect::<Vec<_>>());
                let context = with_labels(Labels::fetch(caller, EntityKind::Volume, name).await?);
                volumes.iter().map(|volume| storage_rows::volume(volume, &context)).collect()
            }
            Self::Mappings => {
                let volumes = mdm_read!(caller, Admin.list_volumes(list))?.volumes;
                let clients = client_names(&poll);
                let mappings = volumes.iter().flat_map(|volume| volume.mappings.iter().map(move |it| (volume, it)));
                mappings.map(|(volume, mapping)| mapping_row(volume, mapping, &clients)).collect()
            }
            Self::Attachments => {
                let volumes = mdm_read!(caller, Admin.list_volumes(list))?.volumes;
                attachments::rows(attachments::Scope::All, &volumes, &view.stats.io.attachments, &poll)
            }
            Self::Pools => {
                let pools = mdm_read!(caller, Admin.list_pools(list))?.pools;
                let context = with_labels(Labels::fetch(caller, EntityKind::Pool, name).await?);
                pools.iter().filter_map(|row| Some(storage_rows::pool(row, row.pool.as_ref()?, &context))).collect()
            }
            Self::Servers => {
                let servers = mdm_read!(caller, Admin.list_sds(list))?.sds;
                let context = with_labels(Labels::fetch(caller, EntityKind::Sds, name).await?);
                servers.iter().filter_map(|row| Some(storage_rows::server(row, row.sds.as_ref()?, &context))).collect()
            }
            Self::Devices => {
                let servers = mdm_read!(caller, Admin.list_sds(ListRequest::default()))?.sds;
                let context = with_labels(Labels::fetch(caller, EntityKind::Device, "").await?);
                let devices = servers.iter().flat_map(|row| row.devices.iter().map(move |device| (row, device)));
                let wanted = devices.filter(|(_, device)| name.is_empty() || device.id.to_string() == name);
                wanted.map(|(row, device)| storage_rows::device(row, device, &context)).collect()
            }
            Self::Clients => {
                let clients = mdm_read!(caller, Admin.list_sdcs(list))?.sdcs;
                let context = with_labels(Labels::fetch(caller, EntityKind::Sdc, name).await?);
                clients.iter().filter_map(|row| Some(storage_rows::client(row, row.sdc.as_ref()?, &context))).collect()
            }
            Self::Members => {
                let status = mdm_read!(caller, Cluster.status(ClusterStatusRequest::default()))?;
                status.members.iter().map(member_row).collect()
            }
            Self::Rebuilds => {
                let jobs = mdm_read!(caller, Work.list_rebuilds(ListRebuildsRequest::default()))?.rebuilds;
                jobs.iter().rev().map(job_row).collect()
            }
            Self::Alerts => match app.store.alerts(MAX_ALERTS).await {
                Ok(alerts) => alerts.iter().map(alert_row).collect(),
                Err(error) => {
                    tracing::error!("cannot read alerts: {error}: {:?}", std::error::Error::source(&error));
                    view.alerts.iter().map(alert_row).collect()
                }
            },
            Self::Events => return events(caller, &table::Query::default()).await,
            Self::Users => {
                let users = mdm_read!(caller, Users.list_users(ListUsersRequest::default()))?.users;
                users.iter().map(user_row).collect()
            }
            Self::Keys => {
                let keys = mdm_read!(caller, Users.list_keys(ListKeysRequest::default()))?.keys;
                keys.iter().map(key_row).collect()
            }
            Self::PlacementGroups => {
                let pgs = mdm_read!(caller, Admin.list_pgs(ListPgsRequest::default()))?.pgs;
                let devices = devices_by_id(&poll);
                pgs.iter().map(|group| pg_row(group, &devices, &poll)).collect()
            }
            Self::Schedules => {
                let schedules = mdm_read!(caller, Snapshots.list_schedules(list))?.schedules;
                let labels = Labels::fetch(caller, EntityKind::Schedule, name).await?;
                schedules.into_iter().map(|schedule| snapshot_schedules::row(schedule, &labels)).collect()
            }
            Self::Limits => {
                let limits = mdm_read!(caller, Insight.limits(LimitsRequest::default()))?.limits;
                limits.iter().map(limit_row).collect()
            }
            Self::Links => {
                let request = LinksRequest { limit: MAX_LINKS, ..Default::default() };
                let reply = mdm_read!(caller, Insight.links(request))?;
                warning = (reply.total > MAX_LINKS).then(|| format!("These are the worst of {} links.", reply.total));
                reply.links.iter().map(link_row).collect()
            }
            Self::Tokens => {
                let request = ListTokensRequest { limit: MAX_TOKENS, ..Default::default() };
                let reply = mdm_read!(caller, Tokens.list(request))?;
                reply.tokens.iter().map(|token| token_row(token, reply.log_time_ms, &poll)).collect()
            }
            Self::RefusedTokens => {
                let reply = mdm_read!(caller, RefusedTokens.list(ListBadTokensRequest::default()))?;
                reply.rows.iter().map(|row| refused_token_row(row, reply.log_time_ms, &poll)).collect()
            }
        };
        Ok(Table { columns: self.columns(), rows, warning })
    }
}

/// Fetches the newest events that contain the query's text. An export has all, and so has a search for a time or a
/// revision, which the MDM cannot match.
async fn events(caller: &Caller, query: &table::Query) -> Result<Table, MdmError> {
    let is_numeric = query.q.starts_with(|c: char| c.is_ascii_digit());
    let limit = if is_numeric || query.format == "csv" { u32::MAX } else { MAX_EVENTS };
    let text = if is_numeric { String::new() } else { query.q.clone() };
    let least_severity = Some(query.severity.clone()).filter(|it| ["warning", "critical"].contains(&it.as_str()));
    let least_severity = least_severity.unwrap_or_default();
    let since_ms = query
        .hours
        .parse()
        .map_or(0, |hours: u64| formatting::now_ms().saturating_sub(hours.saturating_mul(3_600_000)));
    let reply =
        caller.events(ListEventsRequest { limit, text, least_severity, since_ms, ..Default::default() }).await?;
    let warning = reply.more.then(|| {
        format!("these are the newest {} events; search by text or date, or export all as CSV", reply.events.len())
    });
    Ok(Table { columns: rows::EVENT_COLUMNS, rows: reply.events.iter().rev().map(event_row).collect(), warning })
}
