//! The rows of `pflex limits` that come from the clients' health reports, which only the leader receives.

use std::collections::BTreeMap;

use pflex_common::attach::MAX_ATTACHMENTS;
use pflex_mdm_core::state::{
    State,
    model::{Component, Kind},
};
use pflex_proto::pb::Limit;

use crate::liveness::Reports;

/// The connection limit of clients that do not report theirs: it was fixed in their release.
const FORMER_MAX_CONNECTIONS: u64 = 256;

/// What one client last reported.
struct ClientUse<'a> {
    name: &'a str,
    host: &'a str,
    connections: u64,
    max_connections: u64,
    attachments: u64,
}

/// Returns the limits of clients and their hosts; none until a client has reported.
pub(super) fn rows(state: &State, reports: &Reports) -> Vec<Limit> {
    let clients = state.all_sdcs().filter_map(|sdc| {
        let host = sdc.registration.as_ref()?.host_name.as_str();
        let metrics = reports.metrics_of(Component { kind: Kind::Sdc, id: sdc.id.0 });
        let metric = |name: &str| metrics.get(name).map(|value| *value as u64);
        (!metrics.is_empty()).then(|| ClientUse {
            name: &sdc.name,
            host,
            connections: metric("pflex.sdc.nbd_connections").unwrap_or(0),
            max_connections: metric("pflex.sdc.nbd_max_connections").unwrap_or(FORMER_MAX_CONNECTIONS).max(1),
            attachments: metric("pflex.sdc.attachments").unwrap_or(0),
        })
    });
    fullest(&clients.collect::<Vec<_>>())
}

fn fullest(clients: &[ClientUse<'_>]) -> Vec<Limit> {
    // Each client has its own connection limit, so the fullest is the one with the highest share.
    let share = |client: &ClientUse<'_>| client.connections as f64 / client.max_connections as f64;
    let connections = clients.iter().max_by(|a, b| share(a).total_cmp(&share(b))).map(|client| Limit {
        name: "NBD connections per client".to_owned(),
        used: client.connections,
        limit: client.max_connections,
        object: format!("sdc {}", client.name),
    });
    let mut hosts = BTreeMap::<&str, u64>::new();
    for client in clients {
        let sum = hosts.entry(client.host).or_default();
        *sum = sum.saturating_add(client.attachments);
    }
    let attachments = hosts.into_iter().max_by_key(|(_, used)| *used).map(|(host, used)| Limit {
        name: "attachments per host".to_owned(),
        used,
        limit: MAX_ATTACHMENTS as u64,
        object: format!("host {host}"),
    });
    connections.into_iter().chain(attachments).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_compared_by_share_and_attachments_are_summed_by_host() {
        let client = |name, host, connections, max_connections, attachments| ClientUse {
            name,
            host,
            connections,
            max_connections,
            attachments,
        };
        let rows =
            fullest(&[client("a", "h1", 200, 256, 2), client("b", "h1", 900, 4096, 2), client("c", "h2", 0, 9, 3)]);
        let rows: Vec<_> = rows.iter().map(|row| (row.object.as_str(), row.used, row.limit)).collect();
        assert_eq!(rows, [("sdc a", 200, 256), ("host h1", 4, MAX_ATTACHMENTS as u64)]);
        assert!(fullest(&[]).is_empty());
    }
}
