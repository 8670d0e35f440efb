//! The lists of NVMe hosts and gateways. Both are clients, whose pages have their mappings and events.

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ListRequest, NvmeGateway, NvmeHost};

use super::{
    List,
    columns::rows,
    rows::link,
    table::{Table, Text},
};
use crate::login::Viewer;

/// Stands for a host without networks, in its row and in the form that changes them.
pub(crate) const ANY_NETWORK: &str = "any";

pub(super) async fn table(list: List, viewer: &Viewer) -> Result<Table, MdmError> {
    let caller = &viewer.caller;
    let all = ListRequest::default();
    let rows = match list {
        List::Hosts => mdm_read!(caller, Hosts.list(all))?.hosts.into_iter().map(host).collect(),
        _ => mdm_read!(caller, Hosts.list_gateways(all))?.gateways.into_iter().map(gateway).collect(),
    };
    Ok(Table { columns: list.columns(), rows, warning: None })
}

rows! {
    pub(super) HOST_COLUMNS, fn host(host: NvmeHost) {
        let identifiers = host.identifiers();
        "name", "Name": TEXT = link(List::Clients, &host.name),
        "nqn", "NQN": TEXT = host.nqn,
        "authentication", "Authentication": TEXT = if host.requires_authentication { "DH-HMAC-CHAP" } else { "none" },
        "networks", "Networks": TEXT =
            if host.networks.is_empty() { ANY_NETWORK.to_owned() } else { host.networks.join(", ") },
        "identifiers", "Identifiers": TEXT = identifiers.label(),
        "volumes", "Volumes": TEXT =
            Text::Names(host.namespaces.into_iter().map(|namespace| namespace.volume).collect()),
        "paths", "Connected gateways": TEXT = Text::Names(host.connected_gateways),
        "active_gateway", "Active gateway": TEXT = host.active_gateway,
        "problem", "Problem": TEXT = host.problem,
    }

    pub(super) GATEWAY_COLUMNS, fn gateway(gateway: NvmeGateway) {
        "name", "Client": TEXT = link(List::Clients, &gateway.client),
        "address", "Address": TEXT = gateway.address,
        "discovery_port", "Discovery port": INTEGER = gateway.discovery_port,
        "hosts", "Connected hosts": INTEGER = gateway.connected_hosts,
        "problem", "Problem": TEXT = gateway.problem,
    }
}
