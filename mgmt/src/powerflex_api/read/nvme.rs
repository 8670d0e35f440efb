//! NVMe hosts and gateways as PowerFlex objects: a host is an Sdc, and a gateway is an Sdt.

use pflex_admin::mdm_read;
use pflex_proto::pb::{self};
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::topology::host_and_port;
use crate::powerflex_api::{Result, base64_names::to_api_name, context::RequestContext, object_id::Kind};

impl RequestContext {
    pub(super) async fn nvme_hosts(&self) -> Result<Vec<pb::NvmeHost>> {
        Ok(mdm_read!(self.caller, Hosts.list(pb::ListRequest::default()))?.hosts)
    }

    pub(super) async fn sdt_objects(&self) -> Result<Vec<Value>> {
        let mut gateways = mdm_read!(self.caller, Hosts.list_gateways(pb::ListRequest::default()))?.gateways;
        // OpenStack connects in this order, and a machine's first path does all its IO.
        if gateways.len() > 1 && self.has_host_policy().await? {
            gateways.shuffle(&mut rand::rng());
            gateways.sort_by_key(|gateway| gateway.is_outdated || !gateway.problem.is_empty());
        }
        let system = self.system_id().await?;
        let sdt = |gateway: &pb::NvmeGateway| {
            let (ip, port) = host_and_port(&gateway.address);
            json!({
                "id": Kind::Sdt.id(gateway.sdc_id),
                "name": to_api_name(&gateway.client),
                "systemId": system,
                "protectionDomainId": null,
                "ipList": [{ "ip": ip, "role": "StorageAndHost" }],
                "nvmePort": port,
                "discoveryPort": gateway.discovery_port,
                "sdtState": "Normal",
                "maintenanceState": "NoMaintenance",
                "mdmConnectionState": if gateway.problem.is_empty() { "Connected" } else { "Disconnected" },
            })
        };
        Ok(gateways.iter().map(sdt).collect())
    }
}

pub(super) fn as_host(mut sdc: Value, host: &pb::NvmeHost) -> Value {
    sdc["hostType"] = json!("NVMeHost");
    sdc["nqn"] = json!(host.nqn);
    if !host.connected_gateways.is_empty() {
        sdc["mdmConnectionState"] = json!("Connected");
    }
    for absent in ["maxNumPaths", "maxNumSysPorts"] {
        sdc[absent] = Value::Null;
    }
    sdc
}
