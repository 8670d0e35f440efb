//! Dispatches the PowerFlex gateway's mutating requests. Each validates all its parameters before its first change.

mod capacity_thresholds;
mod fixed_settings;
mod mappings;
mod migration;
mod snapshot_policies;
mod snapshots;
mod topology;
mod volumes;

use axum::http::StatusCode;
use pflex_proto::pb::{CreateHostByPolicyRequest, CreateHostRequest, UserRole};
use serde_json::{Value, json};

use super::{
    Error, Result, base64_names,
    context::RequestContext,
    object_id::{Id, Kind},
    params::{Params, missing},
    route::Change,
};

impl RequestContext {
    pub(super) async fn change(&self, change: Change, params: &Params) -> Result<Value> {
        // The MDM checks the user's role too, but a request that changes nothing never reaches the MDM.
        if self.role < UserRole::Operator {
            return Err(Error::new(StatusCode::FORBIDDEN, "Changes require the role operator or admin"));
        }
        match change {
            Change::Create(kind) => Ok(json!({ "id": Box::pin(self.create(kind, params)).await? })),
            Change::CreateHost => Ok(json!({ "id": Box::pin(self.create_host(params)).await? })),
            Change::Action(id, action) => {
                let id = id.unwrap_or(self.system_id().await?);
                Box::pin(self.run_action(id, &action, params)).await
            }
        }
    }

    async fn create(&self, kind: Kind, params: &Params) -> Result<Id> {
        fixed_settings::check_new(kind, params)?;
        if kind == Kind::Device {
            return self.add_device(params).await;
        }
        let given = params.name("name")?;
        let name = given.clone().unwrap_or_else(base64_names::provisional);
        let created = match kind {
            // A server needs an explicit name, because its process registers with the MDM by that name.
            Kind::Sds if given.is_none() => Err(missing("name")),
            Kind::Sds => self.create_sds(name, params).await,
            Kind::ProtectionDomain => self.create_domain(name).await,
            Kind::StoragePool => self.create_pool(name, params).await,
            Kind::FaultSet => self.create_fault_set(name, params).await,
            Kind::Volume => self.create_volume(name, params).await,
            Kind::SnapshotPolicy => self.create_policy(name, params).await,
            Kind::System | Kind::Sdc | Kind::Sdt | Kind::Device | Kind::VTree | Kind::SnapshotGroup | Kind::Mdm => {
                Err(Error::unsupported(format_args!("creating a {kind}")))
            }
        };
        let id = created.map_err(|error| error.map_name_conflict(kind))?;
        if given.is_none() && kind != Kind::SnapshotPolicy {
            self.name_after_id(id).await?;
        }
        Ok(id)
    }

    async fn create_host(&self, params: &Params) -> Result<Id> {
        if params.get::<u32>("maxNumPaths")?.or(params.get("maxNumSysPorts")?).is_some() {
            return Err(Error::unsupported("limits on the paths of a host"));
        }
        let given = params.name("name")?;
        let nqn = params.require("nqn")?;
        let name = given.clone().unwrap_or_else(base64_names::provisional);
        let host = if self.has_host_policy().await? {
            self.caller.create_host_by_policy(CreateHostByPolicyRequest { request: None, name, nqn }).await?
        } else if self.role < UserRole::Admin {
            let why = "Creating a host requires the role admin while `pflex host policy` is off";
            return Err(Error::new(StatusCode::FORBIDDEN, why));
        } else {
            let request = CreateHostRequest { request: None, name, nqn, without_authentication: false };
            self.caller.create_host(request).await?
        };
        let id = Kind::Sdc.id(host.id);
        match given {
            None => self.name_after_id(id).await?,
            Some(name) if name != host.name => {
                drop(self.warning.set(Some(format!("the name {name} is in use, so the host is called {}", host.name))));
            }
            Some(_) => {}
        }
        Ok(id)
    }

    async fn run_action(&self, id: Id, action: &str, params: &Params) -> Result<Value> {
        use Kind::{Device, FaultSet, ProtectionDomain, Sdc, Sds, SnapshotPolicy, StoragePool, System, Volume};
        let object = self.object(id).await?;
        let new_name = |key| params.name(key)?.ok_or_else(|| missing(key));
        match (id.kind, action) {
            (System, "snapshotVolumes") => return self.snapshot_volumes(params).await,
            (System, "removeConsistencyGroupSnapshots") => return self.remove_snapshot_group(params).await,
            (System, "approveSdc") => return self.approve_sdc(params).await,
            (System, "changeMdmOwnership") => self.transfer_leader(params).await,
            (ProtectionDomain, "setProtectionDomainName")
            | (StoragePool, "setStoragePoolName")
            | (Sds, "setSdsName") => self.rename(id, new_name("name")?).await,
            (FaultSet, "setFaultSetName") | (Volume, "setVolumeName") => self.rename(id, new_name("newName")?).await,
            (Sdc, "setSdcName") => self.rename(id, new_name("sdcName")?).await,
            (Device, "setDeviceName") => self.rename_device(id, &object, params).await,
            (StoragePool | Device, "setMediaType") => self.set_media_type(id, params).await,
            (StoragePool, "setRebuildEnabled" | "setSparePercentage" | "setRebuildRebalanceParallelism") => {
                self.set_rebuild_policy(id, action, params).await
            }
            (System, "setCapacityAlertThresholds") => self.set_cluster_thresholds(params).await,
            (StoragePool, "setCapacityAlertThresholds") => self.set_pool_thresholds(id, params).await,
            (Volume, "migrateVTree") => self.migrate(id, params).await,
            (Volume, "setVolumeSize") => self.resize(id, params).await,
            (Volume, "setVolumeAccessModeLimit") => self.set_access_limit(id, params).await,
            (Volume, "removeVolume") => self.remove_volumes(id, params).await,
            (Volume, "addMappedSdc" | "addMappedHost") => self.map(id, &object, params).await,
            (Volume, "setVolumeMappingAccessMode") => self.set_access_mode(id, &object, params).await,
            (Volume, "setMappedSdcLimits") => self.set_limits(id, params).await,
            (Volume, "removeMappedSdc" | "removeMappedHost") => self.unmap(id, params).await,
            (Volume, "overwriteVolumeContent") => self.overwrite(id, params).await,
            (Volume, "setSnapshotSecurity") => self.protect(id, params).await,
            (SnapshotPolicy, "modifySnapshotPolicy") => self.modify_policy(id, params).await,
            (SnapshotPolicy, "renameSnapshotPolicy") => self.rename_policy(id, new_name("newName")?).await,
            (SnapshotPolicy, "pauseSnapshotPolicy") => self.set_policy_paused(id, true).await,
            (SnapshotPolicy, "resumeSnapshotPolicy") => self.set_policy_paused(id, false).await,
            (SnapshotPolicy, "addSourceVolumeToSnapshotPolicy") => self.add_source(id, params).await,
            (SnapshotPolicy, "removeSourceVolumeFromSnapshotPolicy") => self.remove_source(id, params).await,
            (kind, _) if action == format!("remove{kind}") => self.remove(id).await,
            (kind, _) => fixed_settings::check(kind, action, &object, params),
        }?;
        Ok(json!({}))
    }

    /// Names an object after its id: PowerFlex allows unnamed objects, but pflex does not.
    async fn name_after_id(&self, id: Id) -> Result<()> {
        self.rename(id, format!("{}-{id}", id.kind.entity().label())).await
    }

    /// Removes a newly created object if applying its remaining settings failed, so that the client can repeat the
    /// call.
    async fn roll_back_on_error(&self, id: Id, completed: Result<()>) -> Result<Id> {
        if completed.is_err()
            && let Err(error) = self.remove(id).await
        {
            tracing::warn!("{} {id} was created with incomplete settings and could not be removed: {error:?}", id.kind);
        }
        completed.map(|()| id)
    }
}
