//! The lists of NVMe hosts and gateways. Both are clients, whose pages have their mappings and events.

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ListRequest, NvmeGateway, NvmeHost, hosts_client::HostsClient};
use tonic::Code;

use super::{
    List,
    rows::link,
    table::{Cell, Column, Table},
};
use crate::{cluster::mdm_read, login::Viewer};

pub(super) const HOST_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("nqn", "NQN"),
    ("authentication", "Authentication"),
    ("volumes", "Volumes"),
    ("paths", "Connected gateways"),
    ("active_gateway", "Active gateway"),
    ("problem", "Problem"),
];
pub(super) const GATEWAY_COLUMNS: &[Column] = &[
    ("name", "Client"),
    ("address", "Address"),
    ("discovery_port", "Discovery port"),
    ("hosts", "Connected hosts"),
    ("problem", "Problem"),
];

pub(super) async fn table(list: List, viewer: &Viewer) -> Result<Table, MdmError> {
    let (caller, all) = (&viewer.caller, ListRequest::default());
    let rows = match list {
        List::Hosts => {
            mdm_read!(caller, HostsClient.list(all)).map(|reply| reply.hosts.into_iter().map(host).collect())
        }
        _ => mdm_read!(caller, HostsClient.list_gateways(all))
            .map(|reply| reply.gateways.into_iter().map(gateway).collect()),
    };
    let (rows, warning) = match rows {
        Err(error) if error.code() == Some(Code::Unimplemented) => {
            (Vec::new(), Some("the MDM leader runs a release without NVMe/TCP; upgrade all MDMs to use it".to_owned()))
        }
        rows => (rows?, None),
    };
    Ok(Table { columns: list.columns(), rows, warning })
}

fn host(host: NvmeHost) -> Vec<Cell> {
    vec![
        link(List::Clients, &host.name),
        Cell::Text(host.nqn),
        Cell::Text(if host.requires_authentication { "DH-HMAC-CHAP" } else { "none" }.to_owned()),
        Cell::Names(host.namespaces.into_iter().map(|namespace| namespace.volume).collect()),
        Cell::Names(host.connected_gateways),
        Cell::Text(host.active_gateway),
        Cell::Text(host.problem),
    ]
}

fn gateway(gateway: NvmeGateway) -> Vec<Cell> {
    vec![
        link(List::Clients, &gateway.client),
        Cell::Text(gateway.address),
        Cell::Number(gateway.discovery_port.into()),
        Cell::Number(gateway.connected_hosts.into()),
        Cell::Text(gateway.problem),
    ]
}
