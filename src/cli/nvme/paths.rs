//! Which NVMe hosts a command would disturb. An MDM of release 0.3.0 has no hosts, and cannot list them.

use pflex_proto::{
    id_in_place_of_name::id_of,
    pb::{NvmeHost, hosts_client::HostsClient},
};

use crate::{
    cli::shared::id_to_name_lookup::list_all,
    mdm_client::{Freshness, Session, mdm_read},
};

const FRESH: Freshness = Freshness::Linearizable;

/// Returns the hosts that have a path; none if the MDMs cannot tell.
pub(in crate::cli) async fn connected_hosts(session: &Session) -> Vec<NvmeHost> {
    let reply = mdm_read!(session, "list hosts", FRESH, HostsClient.list(list_all(FRESH)));
    let mut hosts = reply.map(|reply| reply.hosts).unwrap_or_default();
    hosts.retain(|host| !host.connected_gateways.is_empty());
    hosts
}

/// Whether the host `client` is connected and has `volume`. Both are names or `id:N`.
pub(in crate::cli) async fn is_using(session: &Session, client: &str, volume: &str) -> bool {
    let hosts = connected_hosts(session).await;
    let host = hosts.iter().find(|host| host.name == client || id_of(client) == Some(host.id.into()));
    host.is_some_and(|host| host.namespaces.iter().any(|it| it.volume == volume || id_of(volume) == Some(it.volume_id)))
}
