//! Builds the command of nvme-cli with which a host connects.

use std::net::SocketAddr;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pflex_mdm_core::command::proto::HostKeys;
use pflex_proto::pb;

/// A host waits for a path as long as it takes, and returns soon after a gateway's restart.
const RECONNECT: &str = "--ctrl-loss-tmo=-1 --reconnect-delay=2";

/// Discovers through a gateway that works, if there is one. `None` without any gateway.
pub(super) fn build(nqn: &str, keys: Option<&HostKeys>, gateways: &[pb::NvmeGateway]) -> Option<pb::HostConnection> {
    let gateway = gateways.iter().min_by_key(|gateway| !gateway.problem.is_empty())?;
    let ip = gateway.address.parse::<SocketAddr>().ok()?.ip();
    let port = gateway.discovery_port;
    let mut command =
        format!("nvme connect-all --transport=tcp --traddr={ip} --trsvcid={port} --hostnqn={nqn} {RECONNECT}");
    let secrets = keys.map(|keys| [secret_text(&keys.host_key), secret_text(&keys.controller_key)]);
    // Only `nvme connect` takes the controller's secret.
    if let Some([host, _]) = &secrets {
        command += &format!(" --dhchap-secret={host}");
    }
    let [host_secret, controller_secret] = secrets.unwrap_or_default();
    Some(pb::HostConnection { command, nqn: nqn.to_owned(), host_secret, controller_secret })
}

/// The NVMe specification's text form of a key that is used without a transformation.
fn secret_text(key: &[u8]) -> String {
    let mut checksum = flate2::Crc::new();
    checksum.update(key);
    format!("DHHC-1:00:{}:", STANDARD.encode([key, &checksum.sum().to_le_bytes()].concat()))
}
