//! Converts cluster objects to rows of the console's tables, in the order of each table's columns.

use std::collections::HashMap;

use pflex_proto::{
    auth::roles::Role,
    pb::{
        Access, BadTokensRow, ClusterMember, Device, Event, KeyRow, Limit, Mapping, Pg, RebuildRow, SdsRow, TokenRow,
        UserRole, UserRow, Volume,
    },
};

use super::{
    List,
    table::{Cell, Tone},
};
use crate::{alert::Alert, cluster::ClusterPoll, formatting};

pub(super) fn state(word: &str) -> Cell {
    Cell::State(word.to_owned(), Tone::from_state(word))
}

pub(super) fn yes_or_no(truth: bool) -> Cell {
    Cell::Text(if truth { "yes" } else { "no" }.to_owned())
}

pub(super) fn bytes_if_known(bytes: Option<u64>) -> Cell {
    bytes.map_or_else(|| Cell::Text(String::new()), Cell::Bytes)
}

/// Returns a table cell that links to a named object's console page.
pub(super) fn link(list: List, name: &str) -> Cell {
    Cell::Link(name.to_owned(), format!("{}/{}", list.path(), crate::web::percent_encode(name)))
}

fn why(object: &str) -> Cell {
    crate::web::page::why::explanation_url(object)
        .map_or_else(|| Cell::Text(object.to_owned()), |address| Cell::Link(object.to_owned(), address))
}

pub(crate) fn client_name(id: u32, poll: &ClusterPoll) -> String {
    let clients = poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    clients.filter(|sdc| sdc.id == id).map(|sdc| sdc.name.clone()).next().unwrap_or_else(|| format!("#{id}"))
}

pub(super) fn pool_name(id: u32, poll: &ClusterPoll) -> Cell {
    let pools = poll.pools.iter().filter_map(|row| row.pool.as_ref());
    let name = pools.filter(|pool| pool.id == id).map(|pool| pool.name.as_str()).next();
    name.map_or_else(
        || Cell::Text(if id == 0 { String::new() } else { format!("#{id}") }),
        |name| link(List::Pools, name),
    )
}

/// Maps client ids to names. Built once per table rather than searched per row, because there may be many mappings.
pub(crate) fn client_names(poll: &ClusterPoll) -> HashMap<u32, &str> {
    poll.clients.iter().filter_map(|row| row.sdc.as_ref()).map(|sdc| (sdc.id, sdc.name.as_str())).collect()
}

pub(super) fn client_of(mapping: &Mapping, clients: &HashMap<u32, &str>) -> String {
    clients.get(&mapping.sdc_id).map_or_else(|| format!("#{}", mapping.sdc_id), |name| (*name).to_owned())
}

pub(crate) fn mapping_rows<'a>(
    volume: &'a Volume,
    clients: &'a HashMap<u32, &str>,
) -> impl Iterator<Item = Vec<Cell>> + 'a {
    volume.mappings.iter().map(|mapping| {
        vec![
            link(List::Volumes, &volume.name),
            link(List::Clients, &client_of(mapping, clients)),
            Cell::Text(if mapping.access() == Access::ReadOnly { "read-only" } else { "read-write" }.to_owned()),
            Cell::Limit(mapping.iops_limit, mapping.iops_limit.to_string()),
            Cell::Limit(mapping.bandwidth_limit, formatting::size(mapping.bandwidth_limit)),
        ]
    })
}

/// Returns a server's state in one word; maintenance takes precedence over failure.
pub(crate) fn server_state(row: &SdsRow) -> &str {
    match &row.sds {
        Some(sds) if sds.maintenance_since_ms.is_some() => "maintenance",
        Some(sds) if !sds.alive && row.status != "NEVER-SEEN" => "lost",
        // As on the command line, a server is draining only if all its devices are.
        _ if !row.devices.is_empty() && row.devices.iter().all(|device| device.draining_since_ms.is_some()) => {
            "draining"
        }
        _ => &row.status,
    }
}

pub(crate) fn device_state(device: &Device) -> &'static str {
    match (device.alive, device.draining_since_ms) {
        (false, _) => "lost",
        (true, Some(_)) => "draining",
        (true, None) if !device.slow.is_empty() => "slow",
        (true, None) => "in service",
    }
}

pub(crate) fn job_row(job: &RebuildRow) -> Vec<Cell> {
    let waits = job.waits_for.join(", ");
    vec![
        link(List::Pools, &job.pool),
        Cell::Text(job.kind.clone()),
        state(&job.state),
        Cell::Number(job.groups_done),
        Cell::Number(job.groups_left),
        bytes_if_known(job.bytes_per_second),
        Cell::Duration(job.eta_ms),
        Cell::Time(job.opened_at_ms),
        Cell::Text(if waits.is_empty() { job.why.clone() } else { format!("waiting: {waits}") }),
    ]
}

pub(crate) fn alert_row(alert: &Alert) -> Vec<Cell> {
    vec![
        Cell::Number(alert.id),
        state(alert.state()),
        state(alert.finding.severity.as_str()),
        why(&alert.finding.object),
        Cell::Text(alert.finding.text.clone()),
        Cell::Text(alert.finding.rule.word().to_owned()),
        Cell::Time(alert.raised_at_ms),
        Cell::Time(alert.resolved_at_ms.unwrap_or(0)),
        Cell::Text(alert.acknowledged.as_ref().map(|(who, _)| who.clone()).unwrap_or_default()),
    ]
}

pub(crate) fn event_row(event: &Event) -> Vec<Cell> {
    vec![
        Cell::Time(event.at_ms),
        state(&event.severity),
        why(&event.object),
        Cell::Text(event.what.clone()),
        Cell::Text(event.who.clone()),
        Cell::Number(event.revision),
    ]
}

pub(crate) fn member_row(member: &ClusterMember) -> Vec<Cell> {
    let address = member.addresses.as_ref().map(|addresses| addresses.api.clone()).unwrap_or_default();
    vec![
        Cell::Number(member.id),
        Cell::Text(member.role_label().to_owned()),
        state(&member.state),
        Cell::Number(member.lag),
        Cell::Text(address),
    ]
}

/// Returns a user role's name as users write it.
pub(crate) const fn role_name(role: UserRole) -> &'static str {
    match Role::from_message(role) {
        Some(role) => role.label(),
        None => "none",
    }
}

pub(crate) fn user_row(user: &UserRow) -> Vec<Cell> {
    let (word, tone) = if user.disabled { ("disabled", Tone::Quiet) } else { ("active", Tone::Good) };
    vec![
        Cell::Text(user.name.clone()),
        Cell::State(word.to_owned(), tone),
        Cell::Text(role_name(user.role()).to_owned()),
        Cell::Time(user.last_login_at_ms),
        Cell::Number(user.sessions.into()),
        Cell::Number(user.keys.into()),
        Cell::Time(user.created_at_ms),
    ]
}

pub(crate) fn key_row(key: &KeyRow) -> Vec<Cell> {
    vec![
        Cell::Text(key.name.clone()),
        Cell::Text(role_name(key.role()).to_owned()),
        Cell::Text(key.user.clone()),
        Cell::Duration(key.valid_ms),
        Cell::Time(key.created_at_ms),
    ]
}

/// Maps device ids to server names. Built once per table rather than searched per row, because there are many placement
/// groups.
pub(crate) fn servers_of_devices(poll: &ClusterPoll) -> HashMap<u32, &str> {
    let servers = poll.servers.iter().filter_map(|row| Some((row.sds.as_ref()?.name.as_str(), &row.devices)));
    servers.flat_map(|(name, devices)| devices.iter().map(move |device| (device.id, name))).collect()
}

pub(crate) fn pg_row(pg: &Pg, servers: &HashMap<u32, &str>, poll: &ClusterPoll) -> Vec<Cell> {
    let id = pg.id.unwrap_or_default();
    let device = |device: u32| format!("{}/{device}", servers.get(&device).copied().unwrap_or_default());
    let devices = |ids: &mut dyn Iterator<Item = u32>| Cell::Text(ids.map(device).collect::<Vec<_>>().join(", "));
    let belong = pg.replica_device_ids.len() - usize::from(pg.leaving_device_id != 0);
    let word = match pg.primary_device_id {
        0 => "unavailable",
        _ if pg.in_sync.len() == belong => "ok",
        _ => "degraded",
    };
    let name = format!("{}.{}", id.pool_id, id.index);
    let explained = crate::web::page::why::explanation_url(&format!("pg {name}")).unwrap_or_default();
    vec![
        Cell::Link(name, explained),
        state(word),
        pool_name(id.pool_id, poll),
        devices(&mut Some(pg.primary_device_id).filter(|id| *id != 0).into_iter()),
        devices(&mut pg.in_sync.iter().map(|member| member.device_id)),
        devices(&mut pg.replica_device_ids.iter().copied()),
    ]
}

pub(crate) fn limit_row(limit: &Limit) -> Vec<Cell> {
    let amount = |value| if limit.name.starts_with("bytes") { Cell::Bytes(value) } else { Cell::Number(value) };
    let (used, max) = (amount(limit.used), amount(limit.limit));
    vec![Cell::Text(limit.name.clone()), used, max, Cell::Text(limit.object.clone())]
}

/// Builds an IO token's table row. Its expiry is in Raft log time, not wall-clock time, so the remaining lifetime is
/// shown.
pub(crate) fn token_row(token: &TokenRow, now_log_ms: u64, poll: &ClusterPoll) -> Vec<Cell> {
    let used = token.r#use.unwrap_or_default();
    vec![
        Cell::Number(token.token_id),
        Cell::Text(token.state.clone()),
        Cell::Text(client_name(token.sdc_id, poll)),
        Cell::Number(token.volume_id),
        Cell::Duration(Some(token.expires_log_ms.saturating_sub(now_log_ms))),
        Cell::Number(used.reads),
        Cell::Number(used.writes),
        Cell::Bytes(used.read_bytes),
        Cell::Bytes(used.written_bytes),
    ]
}

pub(crate) fn refused_token_row(row: &BadTokensRow, now_log_ms: u64, poll: &ClusterPoll) -> Vec<Cell> {
    let refused = row.refused.clone().unwrap_or_default();
    // The row that sums the rejected IO tokens of unknown senders has neither client nor address.
    let client = if refused.address.is_empty() { String::new() } else { client_name(refused.sdc_id, poll) };
    vec![
        Cell::Text(client),
        Cell::Text(refused.address),
        Cell::Number(refused.forged),
        Cell::Number(refused.replayed),
        Cell::Number(refused.foreign),
        Cell::Number(refused.expired),
        Cell::Number(refused.revoked),
        Cell::Duration(Some(now_log_ms.saturating_sub(row.last_log_ms))),
    ]
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Member, PgId, Sds};

    use super::*;

    #[test]
    fn pg_state_follows_its_replicas_and_a_moving_pg_is_not_degraded() {
        let sds = |name: &str, id| SdsRow {
            sds: Some(Sds { name: name.into(), ..Default::default() }),
            devices: vec![Device { id, ..Default::default() }],
            ..Default::default()
        };
        let poll = ClusterPoll { servers: vec![sds("s1", 1), sds("s2", 2)], ..ClusterPoll::default() };
        let row = |primary, in_sync: &[u32], replicas: &[u32], leaving| {
            let member = |device: &u32| Member { device_id: *device, ..Default::default() };
            let pg = Pg {
                id: Some(PgId { pool_id: 1, index: 17 }),
                primary_device_id: primary,
                in_sync: in_sync.iter().map(member).collect(),
                replica_device_ids: replicas.to_vec(),
                leaving_device_id: leaving,
                ..Default::default()
            };
            pg_row(&pg, &servers_of_devices(&poll), &poll).iter().map(Cell::text).collect::<Vec<_>>()
        };
        assert_eq!(row(1, &[1, 2], &[1, 2], 0), ["1.17", "ok", "#1", "s1/1", "s1/1, s2/2", "s1/1, s2/2"]);
        assert_eq!(row(1, &[1], &[1, 2], 0)[1], "degraded");
        assert_eq!(row(0, &[1], &[1, 2], 0)[1..4], ["unavailable", "#1", ""]);
        assert_eq!(row(1, &[1, 2], &[1, 2, 3], 2)[1], "ok");
    }
}
