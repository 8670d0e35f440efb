//! The gateway's read-only requests. Objects are built in [`system_and_mdms`], [`topology`], [`vtrees`] and
//! [`volumes_and_snapshot_policies`]; lookups and relationships work on their JSON, so they agree with the lists.
//! [`object_relationships`] defines the relationships, and [`statistics`] computes capacity and IO rates.

mod nvme;
mod object_relationships;
mod statistics;
mod system_and_mdms;
mod topology;
mod volumes_and_snapshot_policies;
mod vtrees;

use std::collections::HashSet;

use axum::http::StatusCode;
use pflex_common::registration::quoted;
use serde_json::{Value, json};

use super::{
    Error, Result, base64_names,
    context::RequestContext,
    object_id::{Id, Kind},
    params::Params,
    route::Query,
};

impl RequestContext {
    pub(super) async fn read(&self, query: Query, params: &Params) -> Result<Value> {
        Ok(match query {
            Query::List(kind) => self.objects(kind).await?.into(),
            Query::EmptyList => json!([]),
            Query::NvmeHosts => self.objects(Kind::Sdc).await?.into_iter().filter(|it| it["nqn"].is_string()).collect(),
            Query::One(id) => self.object(id).await?,
            Query::Related(id, name) if name == "Statistics" => self.statistics(id).await?,
            Query::Related(id, name) => self.related(id, &name).await?.into(),
            Query::IdByName(kind, name) => json!(self.id_by_name(kind, &name).await?),
            Query::SdcByIp(ip) => json!(self.sdc_by("sdcIp", &ip).await?),
            Query::IdByKey(kind) => match params.get::<String>("ip")?.filter(|_| kind == Kind::Sdc) {
                Some(ip) => json!(self.sdc_by("sdcIp", &ip).await?),
                None => json!(self.id_by_name(kind, &params.require::<String>("name")?).await?),
            },
            Query::Selected(kind) => self.selected(kind, params).await?.into(),
            Query::SelectedStatistics(kind) => self.selected_statistics(kind, params).await?,
            Query::SdcTraffic(id) => self.sdc_traffic(id).await?,
            Query::MdmCluster => self.mdm_cluster().await?,
            Query::Configuration => self.configuration().await?,
            Query::SystemLimits => system_and_mdms::limits(),
        })
    }

    pub(super) async fn objects(&self, kind: Kind) -> Result<Vec<Value>> {
        let objects = match kind {
            Kind::System => vec![self.system().await?],
            Kind::ProtectionDomain => self.domain_objects().await?,
            Kind::StoragePool => self.pool_objects().await?,
            Kind::FaultSet => self.fault_set_objects().await?,
            Kind::Sds => self.sds_objects().await?,
            Kind::Device => self.device_objects().await?,
            Kind::Sdc => self.sdc_objects().await?,
            Kind::Sdt => self.sdt_objects().await?,
            Kind::Volume => self.volume_objects(None).await?,
            Kind::VTree => self.tree_objects(None).await?,
            Kind::SnapshotPolicy => self.policy_objects().await?,
            Kind::SnapshotGroup | Kind::Mdm => Vec::new(),
        };
        Ok(objects.into_iter().map(|object| object_relationships::with_links(kind, object)).collect())
    }

    pub(super) async fn object(&self, id: Id) -> Result<Value> {
        // Volumes are fetched from the MDM by id; objects of other kinds are few enough to list and search.
        let found = if id.kind == Kind::Volume {
            self.volume_objects(Some(id)).await?.pop().map(|volume| object_relationships::with_links(id.kind, volume))
        } else if id.kind == Kind::VTree {
            self.tree_objects(Some(id)).await?.pop().map(|tree| object_relationships::with_links(id.kind, tree))
        } else {
            self.objects(id.kind).await?.into_iter().find(|object| object["id"] == json!(id))
        };
        found.ok_or_else(|| Error::not_found(id.kind))
    }

    /// Checks that an object exists and returns its id, which differs from `id` for a VTree that was migrated.
    async fn current_id(&self, id: Id) -> Result<Id> {
        id.kind.parse(text(&self.object(id).await?["id"]))
    }

    /// Returns the id of the only client (SDC) whose `sdcIp` or `sdcGuid` field has this value.
    pub(super) async fn sdc_by(&self, field: &str, value: &str) -> Result<Id> {
        self.find_unique(Kind::Sdc, &|sdc| text(&sdc[field]).eq_ignore_ascii_case(value)).await
    }

    async fn id_by_name(&self, kind: Kind, name: &str) -> Result<Id> {
        if kind == Kind::Volume {
            let stored = base64_names::to_cluster_name(name).map_err(|_| Error::not_found(kind))?;
            return Ok(kind.id(self.volume_named(stored).await?.id));
        }
        match name.split_once(',') {
            Some((domain, name)) => {
                self.find_unique(kind, &|it| it["name"] == name && it["protectionDomainId"] == domain).await
            }
            None => self.find_unique(kind, &|it| it["name"] == name).await,
        }
    }

    async fn find_unique(&self, kind: Kind, matches: &(dyn Fn(&Value) -> bool + Sync)) -> Result<Id> {
        let mut objects = self.objects(kind).await?;
        objects.retain(matches);
        match objects.as_slice() {
            [] => Err(Error::not_found(kind)),
            [only] => kind.parse(text(&only["id"])),
            _ => Err(Error::refused(format!("More than one {kind} matches; use its id"))),
        }
    }

    /// Returns the objects named in the PowerFlex API request's `ids` field, all of which must exist.
    async fn selected(&self, kind: Kind, params: &Params) -> Result<Vec<Value>> {
        let ids = params.require::<Vec<String>>("ids")?;
        let ids: HashSet<String> = ids.iter().map(|id| Ok(kind.parse(id)?.to_string())).collect::<Result<_>>()?;
        let mut objects = self.objects(kind).await?;
        objects.retain(|object| ids.contains(text(&object["id"])));
        if objects.len() == ids.len() { Ok(objects) } else { Err(Error::not_found(kind)) }
    }

    pub(super) async fn related(&self, id: Id, name: &str) -> Result<Vec<Value>> {
        let (kind, tie) = object_relationships::relationship(id.kind, name).ok_or_else(|| {
            Error::new(StatusCode::NOT_FOUND, format!("A {} has no relationship {}", id.kind, quoted(name)))
        })?;
        let id = self.current_id(id).await?;
        let mut objects = self.objects(kind).await?;
        let wanted = json!(id);
        match tie {
            object_relationships::Membership::All => {}
            object_relationships::Membership::Field(field) => objects.retain(|object| object[field] == wanted),
            object_relationships::Membership::Mapping => objects.retain(|volume| {
                volume["mappedSdcInfo"].as_array().is_some_and(|all| all.iter().any(|one| one["sdcId"] == wanted))
            }),
            object_relationships::Membership::Device => {
                let devices = self.servers().await?.into_iter().flat_map(|row| row.devices);
                let here = devices.filter(|device| id.has_number(device.pool_id));
                let servers: HashSet<String> = here.map(|device| Kind::Sds.id(device.sds_id).to_string()).collect();
                objects.retain(|sds| servers.contains(text(&sds["id"])));
                // Two PowerFlex client libraries read this list differently: PyPowerFlex needs `sdsId` in each entry,
                // and goscaleio a whole Sds object.
                objects.iter_mut().for_each(|sds| sds["sdsId"] = sds["id"].clone());
            }
        }
        Ok(objects)
    }
}

/// Returns a string field of a JSON object built for a PowerFlex API response; empty if it is not a string.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
