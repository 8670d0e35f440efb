//! The PowerFlex System object and its MDM cluster. In PowerFlex terms the Raft leader is the master, other voters are
//! slaves, and learners are standby MDMs.

use pflex_proto::{nvme, pb::ClusterMember};
use serde_json::{Value, json};

use super::topology::host_and_port;
use crate::powerflex_api::{Result, context::RequestContext, object_id::Kind};

impl RequestContext {
    pub(super) async fn system(&self) -> Result<Value> {
        let (id, cluster, settings) = tokio::try_join!(self.system_id(), self.mdm_cluster(), self.settings())?;
        let release = self.release().await?;
        let nqn = nvme::system_nqn(self.cluster_id().await?);
        let restricted = settings.get("sdc.approval") == Some(&1);
        Ok(json!({
            "id": id,
            "name": "pflex",
            "installId": id,
            "systemVersionName": format!("pflex {} Version: {release}", env!("CARGO_PKG_VERSION")),
            "systemNqn": nqn,
            "mdmCluster": cluster,
            "perfProfile": "HighPerformance",
            "restrictedSdcModeEnabled": restricted,
            "restrictedSdcMode": if restricted { "Guid" } else { "None" },
            "maxCapacityInGb": "Unlimited",
            "capacityTimeLeftInDays": "Unlimited",
            "swid": "",
            "daysInstalled": 0,
            "capacityAlertHighThresholdPercent": settings.get("pool.filling_percent"),
            "capacityAlertCriticalThresholdPercent": settings.get("pool.nearly_full_percent"),
        }))
    }

    pub(super) async fn mdm_cluster(&self) -> Result<Value> {
        let id = self.system_id().await?;
        let status = self.status().await?;
        let release = self.release().await?;
        let (learners, voters): (Vec<_>, Vec<_>) = status.members.iter().partition(|member| member.role == "learner");
        let good = voters.iter().filter(|member| member.state == "up").count();
        let mode = match voters.len() {
            0..=2 => "OneNode",
            3..=4 => "ThreeNodes",
            _ => "FiveNodes",
        };
        let object = |member: &&ClusterMember| mdm(member, &release);
        Ok(json!({
            "id": id,
            "name": "pflex",
            "clusterState": if good == voters.len() { "ClusteredNormal" } else { "ClusteredDegraded" },
            "clusterMode": mode,
            "goodNodesNum": good,
            "goodReplicasNum": good,
            "master": voters.iter().find(|member| member.id == status.leader).map(object),
            "slaves": voters.iter().filter(|member| member.id != status.leader).map(object).collect::<Value>(),
            "standbyMDMs": learners.iter().map(object).collect::<Value>(),
            "tieBreakers": [],
        }))
    }

    pub(super) async fn configuration(&self) -> Result<Value> {
        let addresses = self.status().await?.members.into_iter().filter_map(|member| member.addresses);
        let hosts: Vec<String> = addresses.filter_map(|addresses| host_and_port(&addresses.api).0).collect();
        Ok(json!({ "mdmAddresses": hosts, "systemId": self.system_id().await? }))
    }
}

fn mdm(member: &ClusterMember, release: &str) -> Value {
    let (host, port) = host_and_port(member.addresses.as_ref().map_or("", |addresses| &addresses.api));
    json!({
        "id": Kind::Mdm.id(member.id),
        "name": format!("mdm{}", member.id),
        "ips": host.as_slice(),
        "managementIPs": host.as_slice(),
        "port": port,
        "role": "Manager",
        "status": if member.state == "up" { "Normal" } else { "Disconnected" },
        "versionInfo": release,
        "virtualInterfaces": [],
    })
}

pub(super) fn limits() -> Value {
    let size = json!({ "type": "volumeSizeGb", "description": "Maximum volume size in GiB", "maxVal": "1048576" });
    json!({ "systemLimitEntryList": [size] })
}
