//! PowerFlex API requests that change domains, pools, fault sets, servers, devices and clients, or rename or remove an
//! object of any kind.

use std::net::IpAddr;

use pflex_common::registration::quoted;
use pflex_proto::pb::{self, RenameKind};
use serde_json::{Value, json};

use crate::powerflex_api::{
    Error, Result, base64_names,
    context::{RequestContext, label},
    object_id::{Id, Kind},
    params::{Params, missing},
};

const MEDIA_TYPES: &[&str] = &["HDD", "SSD", "Transitional"];

impl RequestContext {
    pub(super) async fn create_domain(&self, name: String) -> Result<Id> {
        let request = pb::CreateDomainRequest { name, ..Default::default() };
        Ok(Kind::ProtectionDomain.id(self.caller.create_domain(request).await?.id))
    }

    pub(super) async fn create_pool(&self, name: String, params: &Params) -> Result<Id> {
        let media = params.one_of("mediaType", MEDIA_TYPES)?;
        let spare_percent = params.get("sparePercentage")?;
        let paused = params.get::<bool>("rebuildEnabled")?.map(|enabled| !enabled);
        if let Some(asked) = params.get::<bool>("rebalanceEnabled")?
            && self.settings().await?.get("rebalance.auto") != Some(&asked.into())
        {
            return Err(Error::unsupported(
                "rebalanceEnabled for one pool; the setting rebalance.auto applies to all pools",
            ));
        }
        let request = pb::CreatePoolRequest { name, domain: domain(params)?, copies: 2, ..Default::default() };
        let id = Kind::StoragePool.id(self.caller.create_pool(request).await?.id);
        let rest = async {
            if spare_percent.is_some() || paused.is_some() {
                let request =
                    pb::SetRebuildPolicyRequest { pool: id.reference(), spare_percent, paused, ..Default::default() };
                self.caller.set_rebuild_policy(request).await?;
            }
            self.set_labels(id, &[(label::MEDIA_TYPE_LABEL, media)]).await
        };
        self.roll_back_on_error(id, rest.await).await
    }

    pub(super) async fn create_fault_set(&self, name: String, params: &Params) -> Result<Id> {
        let request = pb::CreateFaultSetRequest { name, domain: domain(params)?, ..Default::default() };
        Ok(Kind::FaultSet.id(self.caller.create_fault_set(request).await?.id))
    }

    /// Adds a storage server to the cluster. The addresses in the request are shown until its process registers its
    /// own.
    pub(super) async fn create_sds(&self, name: String, params: &Params) -> Result<Id> {
        for key in ["deviceInfoList", "accelerationDeviceInfoList", "sdsRfcacheDeviceInfoList"] {
            if params.get::<Vec<Params>>(key)?.is_some_and(|devices| !devices.is_empty()) {
                return Err(Error::unsupported(format_args!(
                    "{key}; list the devices in the server's configuration file instead"
                )));
            }
        }
        let ips = params.get::<Vec<Params>>("sdsIpList")?.map(sds_ips).transpose()?;
        let port = params.get::<u32>("sdsPort")?.map(|port| port.to_string());
        let mut request = pb::CreateSdsRequest { name, domain: domain(params)?, ..Default::default() };
        if let Some(set) = params.optional_id("faultSetId", Kind::FaultSet)? {
            self.object(set).await?;
            request.fault_set = set.reference();
        }
        let id = Kind::Sds.id(self.caller.create_server(request).await?.id);
        let labelled =
            self.set_labels(id, &[(label::IPS_LABEL, ips.as_deref()), (label::PORT_LABEL, port.as_deref())]).await;
        self.roll_back_on_error(id, labelled).await
    }

    /// Handles PowerFlex's request to add a device: assigns one that its server has already registered to a pool.
    pub(super) async fn add_device(&self, params: &Params) -> Result<Id> {
        let sds = params.id("sdsId", Kind::Sds)?;
        let pool = params.id("storagePoolId", Kind::StoragePool)?;
        let path = params.require::<String>("deviceCurrentPathname")?;
        let name = params.get::<String>("name")?;
        let media = params.one_of("mediaType", MEDIA_TYPES)?;
        let devices: Vec<pb::Device> = self.servers().await?.into_iter().flat_map(|row| row.devices).collect();
        let device =
            devices.iter().find(|device| sds.has_number(device.sds_id) && device.path == path).ok_or_else(|| {
                let path = quoted(&path);
                Error::refused(format!(
                    "Sds {sds} has not registered a device {path}; add it to that server's configuration"
                ))
            })?;
        let id = Kind::Device.id(device.id);
        if let Some(name) = &name {
            self.check_device_name(id, &json!(sds), name).await?;
        }
        let request = pb::AssignDeviceRequest {
            request: None,
            device_id: device.id,
            pool: pool.reference(),
            if_not_exists: true,
        };
        self.caller.assign_device(request).await?;
        self.set_labels(id, &[(label::NAME_LABEL, name.as_deref()), (label::MEDIA_TYPE_LABEL, media)]).await?;
        Ok(id)
    }

    pub(super) async fn rename_device(&self, id: Id, device: &Value, params: &Params) -> Result<()> {
        let name: String = params.require("newName")?;
        self.check_device_name(id, &device["sdsId"], &name).await?;
        self.set_labels(id, &[(label::NAME_LABEL, Some(&name))]).await
    }

    async fn check_device_name(&self, id: Id, sds: &Value, name: &str) -> Result<()> {
        base64_names::to_cluster_name(name)?;
        let devices = self.objects(Kind::Device).await?;
        if devices.iter().any(|other| other["sdsId"] == *sds && other["name"] == name && other["id"] != json!(id)) {
            return Err(Error::refused("Device name already in use on this Sds. Please use a different name."));
        }
        Ok(())
    }

    pub(super) async fn set_media_type(&self, id: Id, params: &Params) -> Result<()> {
        let media = params.one_of("mediaType", MEDIA_TYPES)?.ok_or_else(|| missing("mediaType"))?;
        self.set_labels(id, &[(label::MEDIA_TYPE_LABEL, Some(media))]).await
    }

    pub(super) async fn set_rebuild_policy(&self, pool: Id, action: &str, params: &Params) -> Result<()> {
        let mut request = pb::SetRebuildPolicyRequest { pool: pool.reference(), ..Default::default() };
        match action {
            "setRebuildEnabled" => request.paused = Some(!params.require::<bool>("rebuildEnabled")?),
            "setSparePercentage" => request.spare_percent = Some(params.require("sparePercentage")?),
            _parallelism => request.concurrency = Some(params.require("limit")?),
        }
        self.caller.set_rebuild_policy(request).await?;
        Ok(())
    }

    pub(super) async fn approve_sdc(&self, params: &Params) -> Result<Value> {
        let first_ip = params.get::<Vec<String>>("sdcIps")?.and_then(|ips| ips.into_iter().next());
        let id = match (params.get::<String>("sdcGuid")?, params.get("sdcIp")?.or(first_ip)) {
            (Some(guid), _) => self.sdc_by("sdcGuid", &guid).await?,
            (None, Some(ip)) => self.sdc_by("sdcIp", &ip).await?,
            (None, None) => return Err(missing("sdcGuid")),
        };
        if let Some(name) = params.name("name")? {
            self.rename(id, name).await?;
        }
        let request = pb::ApproveSdcRequest { request: None, name: id.reference(), approved: true };
        self.caller.approve_client(request).await?;
        Ok(json!({ "id": id }))
    }

    pub(super) async fn transfer_leader(&self, params: &Params) -> Result<()> {
        self.caller.transfer_leader(params.id("id", Kind::Mdm)?.number).await?;
        Ok(())
    }

    pub(super) async fn rename(&self, id: Id, new_name: String) -> Result<()> {
        let name = id.reference();
        let taken = |error| Error::from(error).map_name_conflict(id.kind);
        let kind = match id.kind {
            Kind::ProtectionDomain => RenameKind::Domain,
            Kind::StoragePool => RenameKind::Pool,
            Kind::FaultSet => RenameKind::FaultSet,
            Kind::Sds => RenameKind::Sds,
            Kind::Sdc => RenameKind::Sdc,
            Kind::Volume => {
                let request = pb::RenameRequest { request: None, name, new_name };
                return self.caller.rename_volume(request).await.map(drop).map_err(taken);
            }
            Kind::System
            | Kind::Device
            | Kind::VTree
            | Kind::SnapshotPolicy
            | Kind::SnapshotGroup
            | Kind::Mdm
            | Kind::Sdt => {
                return Err(Error::unsupported(format_args!("renaming a {}", id.kind)));
            }
        };
        let request = pb::RenameObjectRequest { request: None, kind: kind.into(), name, new_name };
        self.caller.rename(request).await.map(drop).map_err(taken)
    }

    pub(super) async fn remove(&self, id: Id) -> Result<()> {
        let request = pb::DeleteRequest { request: None, name: id.reference() };
        Ok(match id.kind {
            Kind::ProtectionDomain => self.caller.delete_domain(request).await.map(drop),
            Kind::StoragePool => self.caller.delete_pool(request).await.map(drop),
            Kind::FaultSet => self.caller.delete_fault_set(request).await.map(drop),
            Kind::Sds => self.caller.delete_server(request).await.map(drop),
            Kind::Sdc => self.caller.delete_client(request).await.map(drop),
            Kind::Volume => self.caller.delete_volume(request).await.map(drop),
            Kind::Device => {
                let device_id = id.number.try_into().map_err(|_| Error::not_found(id.kind))?;
                let request = pb::RemoveDeviceRequest { request: None, device_id };
                self.caller.remove_device(request).await.map(drop)
            }
            Kind::SnapshotPolicy => {
                let request = pb::DeleteScheduleRequest { request: None, schedule: id.reference() };
                self.caller.delete_schedule(request).await.map(drop)
            }
            Kind::System | Kind::VTree | Kind::SnapshotGroup | Kind::Mdm | Kind::Sdt => {
                return Err(Error::unsupported(format_args!("removing a {}", id.kind)));
            }
        }?)
    }
}

fn domain(params: &Params) -> Result<String> {
    params.id("protectionDomainId", Kind::ProtectionDomain).map(Id::reference)
}

/// Returns the server addresses in a PowerFlex request's `sdsIpList`, comma-separated.
fn sds_ips(entries: Vec<Params>) -> Result<String> {
    let ip = |entry: Params| {
        let entry: Params = entry.get("SdsIp")?.unwrap_or(entry);
        entry.one_of("role", &["all"])?;
        let ip = entry.require::<String>("ip")?.parse::<IpAddr>();
        ip.map(|ip| ip.to_string()).map_err(|_| Error::malformed("ip must be an IP address"))
    };
    Ok(entries.into_iter().map(ip).collect::<Result<Vec<_>>>()?.join(","))
}
