//! Domains, pools, fault sets, servers, devices and clients as PowerFlex objects.
//!
//! A feature that pflex lacks is shown as switched off. A field is null rather than missing where a client reads it
//! unchecked.

use std::collections::HashMap;

use pflex_common::net::Endpoint;
use pflex_proto::pb::{self, RebuildMode};
use serde_json::{Value, json};

use crate::powerflex_api::{
    Result,
    base64_names::to_api_name,
    context::{Properties, RequestContext, label},
    object_id::{Id, Kind},
};

impl RequestContext {
    pub(super) async fn domain_objects(&self) -> Result<Vec<Value>> {
        let system = self.system_id().await?;
        Ok(self.domains().await?.iter().map(|row| domain(row, system)).collect())
    }

    pub(super) async fn pool_objects(&self) -> Result<Vec<Value>> {
        let (rows, labels, settings) =
            tokio::try_join!(self.pools(), self.properties(Kind::StoragePool, None), self.settings())?;
        Ok(rows.iter().filter_map(|row| Some(pool(row, row.pool.as_ref()?, &labels, &settings))).collect())
    }

    pub(super) async fn fault_set_objects(&self) -> Result<Vec<Value>> {
        Ok(self.fault_sets().await?.iter().map(fault_set).collect())
    }

    pub(super) async fn sds_objects(&self) -> Result<Vec<Value>> {
        let (rows, labels, release) =
            tokio::try_join!(self.servers(), self.properties(Kind::Sds, None), self.release())?;
        Ok(rows.iter().filter_map(|row| sds(row, &labels, &release)).collect())
    }

    pub(super) async fn device_objects(&self) -> Result<Vec<Value>> {
        let (rows, labels) = tokio::try_join!(self.servers(), self.properties(Kind::Device, None))?;
        Ok(rows.iter().flat_map(|row| &row.devices).map(|row| device(row, &labels)).collect())
    }

    pub(super) async fn sdc_objects(&self) -> Result<Vec<Value>> {
        let system = self.system_id().await?;
        let rows = self.clients().await?;
        let has_hosts = rows.iter().filter_map(|row| row.sdc.as_ref()?.nvme).any(|role| role.is_host);
        let hosts = if has_hosts { self.nvme_hosts().await? } else { Vec::new() };
        let object = |row: &pb::SdcRow| {
            let id = row.sdc.as_ref()?.id;
            let object = sdc(row, system)?;
            Some(match hosts.iter().find(|host| host.id == id) {
                Some(host) => super::nvme::as_host(object, host),
                None => object,
            })
        };
        Ok(rows.iter().filter_map(object).collect())
    }
}

fn domain(domain: &pb::Domain, system: Id) -> Value {
    json!({
        "id": Kind::ProtectionDomain.id(domain.id),
        "name": to_api_name(&domain.name),
        "systemId": system,
        "protectionDomainState": "Active",
        "genType": "Mirroring",
        // This domain setting only permits a read cache, which every pool has disabled. It is reported as true because
        // Terraform would otherwise try to enable it.
        "rfcacheEnabled": true,
        "rfcachePageSizeKb": null,
        "rfcacheMaxIoSizeKb": null,
        "rfcacheOpertionalMode": null,
        "fglMetadataCacheEnabled": false,
        "fglDefaultMetadataCacheSize": 0,
        "rebuildNetworkThrottlingInKbps": null,
        "rebalanceNetworkThrottlingInKbps": null,
        "vtreeMigrationNetworkThrottlingInKbps": null,
        "overallIoNetworkThrottlingInKbps": null,
    })
}

fn pool(row: &pb::PoolRow, pool: &pb::Pool, labels: &Properties, settings: &HashMap<String, u64>) -> Value {
    let rebuild = pool.rebuild.unwrap_or_default();
    let mut object = json!({
        "id": Kind::StoragePool.id(pool.id),
        "name": to_api_name(&pool.name),
        "protectionDomainId": Kind::ProtectionDomain.id(pool.domain_id),
        "mediaType": labels.label(pool.id, label::MEDIA_TYPE_LABEL),
        "dataLayout": "MediumGranularity",
        "compressionMethod": "Invalid",
        "externalAccelerationType": "None",
        "zeroPaddingEnabled": true,
        "rmcacheWriteHandlingMode": "Cached",
        "useRmcache": false,
        "useRfcache": false,
        "fragmentationEnabled": false,
        "checksumEnabled": false,
        "persistentChecksumEnabled": false,
        "persistentChecksumValidateOnRead": null,
        "persistentChecksumBuilderLimitKb": null,
        "replicationCapacityMaxRatio": null,
        "rebuildEnabled": !rebuild.paused,
        "rebalanceEnabled": settings.get("rebalance.auto") == Some(&1),
        "sparePercentage": rebuild.spare_percent,
        "numOfParallelRebuildRebalanceJobsPerDevice": rebuild.concurrency,
        "capacityAlertHighThreshold": row.filling_percent,
        "capacityAlertCriticalThreshold": row.nearly_full_percent,
    });
    let policy = match rebuild.mode() {
        RebuildMode::Unlimited => "unlimited",
        RebuildMode::Limit => "limitNumOfConcurrentIos",
        RebuildMode::FavorAppIo | RebuildMode::Unspecified => "favorAppIos",
    };
    // PowerFlex has an IO priority policy for each kind of background data movement; a pflex pool has one, which is
    // reported for all.
    for work in ["rebuild", "rebalance", "vtreeMigration", "protectedMaintenanceMode"] {
        object[format!("{work}IoPriorityPolicy")] = json!(policy);
        object[format!("{work}IoPriorityNumOfConcurrentIosPerDevice")] = json!(rebuild.concurrency);
        object[format!("{work}IoPriorityBwLimitPerDeviceInKbps")] = json!(rebuild.bytes_per_second.div_ceil(1_024));
    }
    object
}

fn fault_set(set: &pb::FaultSetRow) -> Value {
    let domain = Kind::ProtectionDomain.id(set.domain_id);
    json!({ "id": Kind::FaultSet.id(set.id), "name": to_api_name(&set.name), "protectionDomainId": domain })
}

fn sds(row: &pb::SdsRow, labels: &Properties, release: &str) -> Option<Value> {
    let sds = row.sds.as_ref()?;
    let (host, port) = host_and_port(sds.addresses.as_ref().map_or("", |addresses| &addresses.data));
    let ips = host.as_deref().or(labels.label(sds.id, label::IPS_LABEL)).into_iter().flat_map(|ips| ips.split(','));
    let maintenance = match (sds.maintenance_since_ms, sds.protected_since_ms) {
        (Some(_), _) => "InMaintenance",
        (None, Some(_)) => "SetMaintenanceInProgress",
        (None, None) => "NoMaintenance",
    };
    Some(json!({
        "id": Kind::Sds.id(sds.id),
        "name": to_api_name(&sds.name),
        "protectionDomainId": Kind::ProtectionDomain.id(sds.domain_id),
        "faultSetId": Kind::FaultSet.id_unless_zero(sds.fault_set_id),
        "ipList": ips.map(|ip| json!({ "ip": ip, "role": "all" })).collect::<Value>(),
        "port": port.or_else(|| labels.label(sds.id, label::PORT_LABEL)?.parse().ok()),
        "sdsState": "Normal",
        "mdmConnectionState": connection(&row.status),
        "membershipState": if sds.alive { "Joined" } else { "Decoupled" },
        "maintenanceState": maintenance,
        "perfProfile": "HighPerformance",
        "drlMode": "Volatile",
        "rfcacheEnabled": false,
        "rmcacheEnabled": false,
        "rmcacheSizeInKb": 0,
        "softwareVersionInfo": release,
    }))
}

fn device(device: &pb::Device, labels: &Properties) -> Value {
    json!({
        "id": Kind::Device.id(device.id),
        "name": labels.label(device.id, label::NAME_LABEL).map_or_else(|| format!("device-{}", device.id), str::to_owned),
        "sdsId": Kind::Sds.id(device.sds_id),
        "storagePoolId": Kind::StoragePool.id_unless_zero(device.pool_id),
        "accelerationPoolId": null,
        "deviceCurrentPathName": device.path,
        "deviceOriginalPathName": device.path,
        "maxCapacityInKb": device.capacity_bytes / 1_024,
        "capacityLimitInKb": device.capacity_bytes / 1_024,
        "deviceState": if device.draining_since_ms.is_some() { "RemovePending" } else { "Normal" },
        "errorState": if device.alive { "None" } else { "Error" },
        "mediaType": labels.label(device.id, label::MEDIA_TYPE_LABEL),
        "externalAccelerationType": "None",
    })
}

fn sdc(row: &pb::SdcRow, system: Id) -> Option<Value> {
    let sdc = row.sdc.as_ref()?;
    let ip = sdc_ip(sdc);
    let host = row.component.as_ref().and_then(|component| component.host.as_ref());
    let digits = system.to_string().to_uppercase();
    Some(json!({
        "id": Kind::Sdc.id(sdc.id),
        "name": to_api_name(&sdc.name),
        "systemId": system,
        "sdcIp": ip,
        "sdcIps": ip.as_slice(),
        "sdcGuid": format!("{}-{}-{}-8000-{:012X}", &digits[..8], &digits[8..12], &digits[12..], sdc.id),
        "sdcApproved": sdc.approved,
        "mdmConnectionState": connection(&row.status),
        "perfProfile": "HighPerformance",
        "osType": "Linux",
        "kernelVersion": host.map(|host| &host.kernel),
        "hostType": "SdcHost",
    }))
}

/// Returns the IP of the client's control port, because its NBD port is often on loopback.
pub(super) fn sdc_ip(sdc: &pb::Sdc) -> Option<String> {
    host_and_port(&sdc.addresses.as_ref()?.control).0
}

pub(super) fn host_and_port(address: &str) -> (Option<String>, Option<u16>) {
    address.parse::<Endpoint>().ok().map(|it| (it.host().trim_matches(['[', ']']).to_owned(), it.port())).unzip()
}

fn connection(status: &str) -> &'static str {
    if status == "ACTIVE" { "Connected" } else { "Disconnected" }
}
