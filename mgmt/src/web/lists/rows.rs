//! The columns and rows of the lists that have no file of their own, and the cells that lists share.

use std::collections::HashMap;

use pflex_admin::pg::{self, PgState};
use pflex_proto::{
    auth::roles::Role,
    pb::{
        Access, BadTokensRow, ClusterMember, Device, Event, KeyRow, Limit, Link, LinkState, Mapping, Pg, RebuildRow,
        SdsRow, TokenRow, UserRole, UserRow, Volume,
    },
};

use super::{
    List,
    columns::rows,
    table::{Integer, Text, Tone},
};
use crate::{alert::Alert, cluster::ClusterPoll, formatting};

pub(super) fn state(word: &str) -> Text {
    Text::State(word.to_owned(), Tone::from_state(word))
}

pub(super) fn yes_or_no(truth: bool) -> Text {
    Text::Plain(if truth { "yes" } else { "no" }.to_owned())
}

/// Returns a table cell that links to a named object's console page.
pub(crate) fn link(list: List, name: &str) -> Text {
    Text::Link(name.to_owned(), format!("{}/{}", list.path(), crate::web::percent_encode(name)))
}

fn why(object: &str) -> Text {
    crate::web::page::why::explanation_url(object)
        .map_or_else(|| Text::Plain(object.to_owned()), |address| Text::Link(object.to_owned(), address))
}

pub(crate) fn client_name(id: u32, poll: &ClusterPoll) -> String {
    let clients = poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    clients.filter(|sdc| sdc.id == id).map(|sdc| sdc.name.clone()).next().unwrap_or_else(|| format!("#{id}"))
}

pub(super) fn pool_name(id: u32, poll: &ClusterPoll) -> Text {
    let pools = poll.pools.iter().filter_map(|row| row.pool.as_ref());
    let name = pools.filter(|pool| pool.id == id).map(|pool| pool.name.as_str()).next();
    name.map_or_else(
        || Text::Plain(if id == 0 { String::new() } else { format!("#{id}") }),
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

pub(crate) fn link_tone(link: &Link) -> Tone {
    match link.state() {
        LinkState::Ok if link.avoided => Tone::Busy,
        LinkState::Ok => Tone::Good,
        LinkState::Lossy | LinkState::DropsLarge => Tone::Warning,
        LinkState::Down => Tone::Bad,
    }
}

/// Returns a user role's name as users write it.
pub(crate) const fn role_name(role: UserRole) -> &'static str {
    match Role::from_message(role) {
        Some(role) => role.label(),
        None => "none",
    }
}

/// Maps device ids to the devices and their servers' names. Built once per table rather than searched per row, because
/// there are many placement groups.
pub(super) fn devices_by_id(poll: &ClusterPoll) -> HashMap<u32, (&str, &Device)> {
    let servers = poll.servers.iter().filter_map(|row| Some((row.sds.as_ref()?.name.as_str(), &row.devices)));
    servers.flat_map(|(name, devices)| devices.iter().map(move |device| (device.id, (name, device)))).collect()
}

rows! {
    pub(super) MAPPING_COLUMNS, fn mapping_row(volume: &Volume, mapping: &Mapping, clients: &HashMap<u32, &str>) {
        "volume", "Volume": TEXT = link(List::Volumes, &volume.name),
        "client", "Client": TEXT = link(List::Clients, &client_of(mapping, clients)),
        "access", "Access": TEXT = if mapping.access() == Access::ReadOnly { "read-only" } else { "read-write" },
        "iops_limit", "Requests per second": INTEGER =
            Integer::Limit(mapping.iops_limit, mapping.iops_limit.to_string()),
        "bandwidth_limit", "Bytes per second": INTEGER =
            Integer::Limit(mapping.bandwidth_limit, formatting::size(mapping.bandwidth_limit)),
    }

    pub(super) JOB_COLUMNS, fn job_row(job: &RebuildRow) {
        let waits = job.waits_for.join(", ");
        "pool", "Pool": TEXT = link(List::Pools, &job.pool),
        "kind", "Kind": TEXT = &job.kind,
        "state", "State": TEXT = state(&job.state),
        "groups_done", "PGs done": INTEGER = job.groups_done,
        "groups_left", "PGs left": INTEGER = job.groups_left,
        "bytes_per_second", "Bytes per second": IF_KNOWN = job.bytes_per_second.map(Integer::Bytes),
        "eta", "Time left": DURATION = job.eta_ms,
        "started_at", "Started": TIME = job.opened_at_ms,
        "remark", "Details": TEXT = if waits.is_empty() { job.why.clone() } else { format!("waiting: {waits}") },
    }

    pub(super) ALERT_COLUMNS, fn alert_row(alert: &Alert) {
        "id", "Alert": INTEGER = alert.id,
        "state", "State": TEXT = state(alert.state()),
        "severity", "Severity": TEXT = state(alert.finding.severity.as_str()),
        "object", "Object": TEXT = why(&alert.finding.object),
        "text", "Message": TEXT = &alert.finding.text,
        "rule", "Rule": TEXT = alert.finding.rule.word(),
        "raised_at", "Raised": TIME = alert.raised_at_ms,
        "resolved_at", "Resolved": TIME = alert.resolved_at_ms.unwrap_or(0),
        "acknowledged_by", "Acknowledged by": TEXT =
            alert.acknowledged.as_ref().map(|(who, _)| who.clone()).unwrap_or_default(),
    }

    pub(super) EVENT_COLUMNS, fn event_row(event: &Event) {
        "at", "When": TIME = event.at_ms,
        "severity", "Severity": TEXT = state(&event.severity),
        "object", "Object": TEXT = why(&event.object),
        "what", "What": TEXT = &event.what,
        "who", "Who": TEXT = &event.who,
        "revision", "Revision": INTEGER = event.revision,
    }

    pub(super) MEMBER_COLUMNS, fn member_row(member: &ClusterMember) {
        let address = member.addresses.as_ref().map(|addresses| addresses.api.clone()).unwrap_or_default();
        "mdm", "MDM": INTEGER = member.id,
        "role", "Role": TEXT = member.role_label(),
        "state", "State": TEXT = state(&member.state),
        "lag", "Lag": INTEGER = member.lag,
        "address", "Address": TEXT = address,
        "node", "Node": TEXT = if member.node.is_empty() { Text::from("") } else { link(List::NODES, &member.node) },
    }

    pub(super) USER_COLUMNS, fn user_row(user: &UserRow) {
        let (word, tone) = if user.disabled { ("disabled", Tone::Quiet) } else { ("active", Tone::Good) };
        "name", "Name": TEXT = &user.name,
        "state", "State": TEXT = Text::State(word.to_owned(), tone),
        "role", "Role": TEXT = role_name(user.role()),
        "last_login_at", "Last login": TIME = user.last_login_at_ms,
        "sessions", "Sessions": INTEGER = user.sessions,
        "keys", "Keys": INTEGER = user.keys,
        "created_at", "Created": TIME = user.created_at_ms,
        "project", "Project": TEXT = &user.project,
    }

    pub(super) KEY_COLUMNS, fn key_row(key: &KeyRow) {
        "name", "Name": TEXT = &key.name,
        "role", "Role": TEXT = role_name(key.role()),
        "user", "Created by": TEXT = &key.user,
        "valid_for", "Valid for": DURATION = key.valid_ms,
        "created_at", "Created": TIME = key.created_at_ms,
        "project", "Project": TEXT = &key.project,
    }

    pub(super) PG_COLUMNS, fn pg_row(pg: &Pg, known: &HashMap<u32, (&str, &Device)>, poll: &ClusterPoll) {
        let id = pg.id.unwrap_or_default();
        let device = |device: u32| format!("{}/{device}", known.get(&device).map_or("", |(server, _)| server));
        let devices = |ids: &mut dyn Iterator<Item = u32>| ids.map(device).collect::<Vec<_>>().join(", ");
        let word = match pg::state(pg, |device| known.get(&device).is_some_and(|(_, device)| device.alive)) {
            PgState::Active => "ok",
            PgState::Degraded => "degraded",
            PgState::Unavailable => "unavailable",
        };
        let name = format!("{}.{}", id.pool_id, id.index);
        let explained = crate::web::page::why::explanation_url(&format!("pg {name}")).unwrap_or_default();
        "id", "PG": TEXT = Text::Link(name, explained),
        "state", "State": TEXT = state(word),
        "pool", "Pool": TEXT = pool_name(id.pool_id, poll),
        "primary_device", "Primary": TEXT = devices(&mut Some(pg.primary_device_id).filter(|id| *id != 0).into_iter()),
        "in_sync", "In sync": TEXT = devices(&mut pg.in_sync.iter().map(|member| member.device_id)),
        "copies", "Replicas": TEXT = devices(&mut pg::replicas(pg)),
        "holders", "Shard holders": TEXT = devices(&mut pg::holders(pg)),
        "complete", "Complete": TEXT = devices(&mut pg::complete_holders(pg)),
    }

    pub(super) LIMIT_COLUMNS, fn limit_row(limit: &Limit) {
        let amount = if limit.name.starts_with("bytes") { Integer::Bytes } else { Integer::Number };
        let used = amount(limit.used);
        let max = amount(limit.limit);
        "name", "Resource": TEXT = &limit.name,
        "used", "Used": INTEGER = used,
        "limit", "Limit": INTEGER = max,
        "object", "Closest to the limit": TEXT = &limit.object,
    }

    pub(super) LINK_COLUMNS, fn link_row(link: &Link) {
        "from", "From": TEXT = &link.from,
        "to", "To": TEXT = &link.to,
        "address", "Address": TEXT = &link.address,
        "state", "State": TEXT = Text::State(link.state_label().to_owned(), link_tone(link)),
        "loss_percent", "Loss": INTEGER = Integer::Percent(link.loss_percent()),
        "rtt_us", "Round trip": IF_KNOWN = link.rtt_us.map(|us| Integer::Micros(us.into())),
        "probes", "Probes in 10 s": INTEGER = u64::from(link.probes),
    }

    /// Builds an IO token's table row. Its expiry is in Raft log time, not wall-clock time, so the remaining lifetime
    /// is shown.
    pub(super) TOKEN_COLUMNS, fn token_row(token: &TokenRow, now_log_ms: u64, poll: &ClusterPoll) {
        let used = token.r#use.unwrap_or_default();
        "id", "Token": INTEGER = token.token_id,
        "state", "State": TEXT = &token.state,
        "client", "Client": TEXT = client_name(token.sdc_id, poll),
        "volume_id", "Volume id": INTEGER = token.volume_id,
        "remaining_ms", "Expires in": INTEGER = Integer::Millis(token.expires_log_ms.saturating_sub(now_log_ms)),
        "reads", "Reads": INTEGER = used.reads,
        "writes", "Writes": INTEGER = used.writes,
        "read_bytes", "Read": INTEGER = Integer::Bytes(used.read_bytes),
        "written_bytes", "Written": INTEGER = Integer::Bytes(used.written_bytes),
    }

    pub(super) REFUSED_TOKEN_COLUMNS, fn refused_token_row(row: &BadTokensRow, now_log_ms: u64, poll: &ClusterPoll) {
        let refused = row.refused.clone().unwrap_or_default();
        // The row that sums the rejected IO tokens of unknown senders has neither client nor address.
        let client = if refused.address.is_empty() { String::new() } else { client_name(refused.sdc_id, poll) };
        "client", "Claimed client": TEXT = client,
        "address", "Address": TEXT = refused.address,
        "forged", "Forged": INTEGER = refused.forged,
        "replayed", "Replayed": INTEGER = refused.replayed,
        "foreign", "Wrong cluster": INTEGER = refused.foreign,
        "expired", "Expired": INTEGER = refused.expired,
        "revoked", "Revoked": INTEGER = refused.revoked,
        "since_last_ms", "Time since last": INTEGER = Integer::Millis(now_log_ms.saturating_sub(row.last_log_ms)),
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ErasureScheme, Member, PgId, Sds};

    use super::*;
    use crate::web::lists::table::Cell;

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
            pg_row(&pg, &devices_by_id(&poll), &poll).iter().map(Cell::text).collect::<Vec<_>>()
        };
        assert_eq!(row(1, &[1, 2], &[1, 2], 0), ["1.17", "ok", "#1", "s1/1", "s1/1, s2/2", "s1/1, s2/2", "", ""]);
        assert_eq!(row(1, &[1], &[1, 2], 0)[1], "degraded");
        assert_eq!(row(0, &[1], &[1, 2], 0)[1..4], ["unavailable", "#1", ""]);
        assert_eq!(row(1, &[1, 2], &[1, 2, 3], 2)[1], "ok");
    }

    #[test]
    fn a_coded_pg_lists_its_holders_apart_and_is_degraded_without_one() {
        let row = |complete: &[u32], down| {
            let devices = (1..=3).map(|id| Device { id, alive: id != down, ..Default::default() }).collect();
            let sds = Some(Sds { name: "s".into(), ..Default::default() });
            let poll =
                ClusterPoll { servers: vec![SdsRow { sds, devices, ..Default::default() }], ..Default::default() };
            let pg = Pg {
                primary_device_id: 1,
                in_sync: [1, 2].map(|device_id| Member { device_id, ..Default::default() }).into(),
                replica_device_ids: vec![1, 2, 3],
                erasure: Some(ErasureScheme { data_shards: 2, parity_shards: 1 }),
                complete_device_ids: complete.to_vec(),
                ..Default::default()
            };
            pg_row(&pg, &devices_by_id(&poll), &poll).iter().map(Cell::text).collect::<Vec<_>>()
        };
        assert_eq!(row(&[1, 3], 0)[5..], ["s/1, s/2", "s/1, s/2, s/3", "s/1, s/3"]);
        let states = [row(&[1, 2, 3], 0), row(&[1, 3], 0), row(&[1, 2, 3], 3)].map(|row| row[1].clone());
        assert_eq!(states, ["ok", "degraded", "degraded"]);
    }
}
