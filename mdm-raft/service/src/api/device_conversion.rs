//! Converts devices to self-contained ones.
//!
//! Heartbeats say where each device's metadata is. The operator's order is an attribute of the device, and is repeated
//! in the heartbeat replies while that metadata is in the data directory. So a conversion outlasts restarts of the
//! server and changes of the leader.
//!
//! Only a self-contained device stores shards, so the leader keeps the others out of coded pools where it can.

use pflex_mdm_core::{
    command::{Body, proto},
    health::{Code, Finding, Noun, Object},
    state::{
        State,
        limits::MAX_DEVICES_PER_SDS,
        listed,
        model::{Device, Pool},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{DeviceId, SdsId},
    pb::{self, Attributes, DeviceMetadata, EntityKind, MetadataLocation, RequestId},
};
use tonic::Status;

use super::{Call, Mdm, error};
use crate::liveness::MetadataReports;

/// A server's reason against a conversion is truncated to this many characters.
const MAX_OBSTACLE_CHARS: usize = 256;

/// What servers report about their devices' metadata and disks, and what follows from it.
#[derive(Clone)]
pub(crate) struct Devices {
    pub(super) mdm: Mdm,
}

impl Devices {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    pub(super) async fn order_conversion(
        &self,
        call: &Call,
        request: Option<RequestId>,
        id: DeviceId,
    ) -> Result<(), Status> {
        self.mdm.await_leader().await?;
        let (_, needs_order) = call.read(false, |state| self.check_conversion(state, id)).await?;
        if !needs_order? {
            return Ok(());
        }
        // This is refused while an MDM is too old for attributes. The order itself would then be dropped silently.
        call.propose(None, Body::AdoptFormat(proto::AdoptFormat {})).await?;
        let attributes = Some(Attributes { convert: Some(true), ..Attributes::default() });
        let order = proto::SetAttributes { kind: EntityKind::Device.into(), name: id.to_string(), attributes };
        call.propose_once(request, Body::SetAttributes(order)).await.map(drop)
    }

    /// Keeps the reports of a heartbeat, and returns the devices that the server must convert.
    pub(super) fn record_metadata(&self, sds: SdsId, reported: MetadataReports) -> Vec<u32> {
        self.mdm.read_local(|state| {
            let mut reports = self.mdm.liveness().metadata();
            let mut orders = Vec::new();
            for (id, metadata) in reported {
                if state.device(id).is_some_and(|device| device.sds == sds) {
                    orders.extend((is_in_data_dir(metadata.as_ref()) && is_ordered(state, id)).then_some(id.get()));
                    reports.insert(id, metadata);
                }
            }
            if reports.len() > state.all_devices().len() {
                reports.retain(|id, _| state.device(*id).is_some());
            }
            orders
        })
    }

    /// Returns where a device's metadata is, or `None` if its server has not reported to this MDM.
    pub(super) fn metadata_of(&self, id: DeviceId) -> Option<DeviceMetadata> {
        let too_old = || DeviceMetadata {
            obstacle: "its server runs an older release; upgrade it first".to_owned(),
            ..DeviceMetadata::default()
        };
        self.mdm.liveness().metadata().get(&id).map(|reported| reported.clone().unwrap_or_else(too_old))
    }

    /// Only a notice, because the operator may keep the old layout for a downgrade.
    pub(super) fn conversion_finding(&self, state: &State) -> Option<Finding> {
        let reports = self.mdm.liveness().metadata();
        let depends = |device: &&Device| is_in_data_dir(reports.get(&device.id).and_then(Option::as_ref));
        let cause = match state.all_devices().filter(depends).count() {
            0 => return None,
            1 => "1 device cannot be read without its server's data directory".to_owned(),
            count => format!("{count} devices cannot be read without their servers' data directories"),
        };
        Some(Finding::notice(Code::NotSelfContained, Object::CLUSTER, cause))
    }

    /// Finds the devices that joined a coded pool before their layout was known. They refuse its shards.
    pub(super) fn coded_layout_findings(&self, state: &State) -> Vec<Finding> {
        let finding = |pool: &Pool| {
            let (cause, remedy) = self.old_layouts(state, |device| device.pool == Some(pool.id))?;
            let finding = Finding::warning(Code::NotSelfContained, Noun::Pool.named(&pool.name), cause);
            Some(Finding { remedy: Some(remedy), ..finding })
        };
        state.erasure().coded_pools().filter_map(finding).collect()
    }

    /// Refuses a coded pool that would take an unassigned device with the old layout. A retry passes.
    pub(super) async fn check_layouts_for_new_pool(&self, call: &Call, name: &str, domain: &str) -> Result<(), Status> {
        let check = |state: &State| {
            let domain = match domain {
                "" => state.all_domains().next().filter(|_| state.all_domains().len() == 1)?,
                name => state.domain_by_name(&state.resolve(EntityKind::Domain, name))?,
            };
            let joins = |it: &Device| it.pool.is_none() && state.sds(it.sds).is_some_and(|sds| sds.domain == domain.id);
            self.old_layouts(state, joins).filter(|_| state.pool_by_name(name).is_none())
        };
        call.read(false, check).await?.1.map_or(Ok(()), |found| Err(layout_refusal(name, found)))
    }

    /// Refuses to assign a device with the old layout to a coded pool. A retry passes.
    pub(super) async fn check_layout_for_pool(&self, call: &Call, id: DeviceId, name: &str) -> Result<(), Status> {
        let check = |state: &State| {
            let pool = state.pool_by_name(&state.resolve(EntityKind::Pool, name)).filter(|it| it.erasure.is_some())?;
            self.old_layouts(state, |device| device.id == id && device.pool != Some(pool.id))
        };
        call.read(false, check).await?.1.map_or(Ok(()), |found| Err(layout_refusal(name, found)))
    }

    /// Returns the cause and the remedy if devices that match `which` are known to have the old layout.
    fn old_layouts(&self, state: &State, which: impl Fn(&Device) -> bool) -> Option<(String, String)> {
        let reports = self.mdm.liveness().metadata();
        let is_old = |it: &&Device| which(it) && is_in_data_dir(reports.get(&it.id).and_then(Option::as_ref));
        let ids: Vec<String> = state.all_devices().filter(is_old).map(|device| device.id.to_string()).collect();
        let first = ids.first()?;
        let (which, each) = match ids.len() {
            1 => (format!("device {first} is"), ""),
            _ => (format!("devices {} are", listed(&ids)), ", and likewise for the others"),
        };
        Some((
            format!("{which} not self-contained, which erasure coding needs to store shards"),
            format!("run `pflex device convert {first}`{each}"),
        ))
    }

    /// Fails if the device cannot be converted now. Returns whether the order is still needed.
    fn check_conversion(&self, state: &State, id: DeviceId) -> Result<bool, Status> {
        let device = state.device(id).ok_or_else(|| error::not_found("device", &id.to_string()))?;
        let refuse = |why: &str| Err(grpc_error_status::status(Reason::Precondition, format!("device {id}: {why}")));
        match self.metadata_of(id) {
            Some(metadata) if metadata.location() == MetadataLocation::Device => Ok(false),
            _ if !device.alive => refuse("it is down; convert it when it is in service"),
            None => refuse("its server has not reported to the MDM leader yet; try again"),
            Some(metadata) if !metadata.obstacle.is_empty() => refuse(&metadata.obstacle),
            Some(_) => Ok(!is_ordered(state, id)),
        }
    }
}

/// Returns what a heartbeat says about metadata, within bounds.
pub(super) fn reports_of(heartbeat: &pb::Beat) -> MetadataReports {
    let bounded = |metadata: &DeviceMetadata| DeviceMetadata {
        obstacle: metadata.obstacle.chars().filter(|c| !c.is_control()).take(MAX_OBSTACLE_CHARS).collect(),
        ..*metadata
    };
    let devices = heartbeat.devices.iter().take(MAX_DEVICES_PER_SDS);
    devices.map(|device| (DeviceId(device.device_id), device.metadata.as_ref().map(bounded))).collect()
}

fn layout_refusal(pool: &str, (cause, remedy): (String, String)) -> Status {
    grpc_error_status::status(Reason::Precondition, format!("pool {pool}: {cause}; {remedy}"))
}

fn is_in_data_dir(metadata: Option<&DeviceMetadata>) -> bool {
    metadata.is_some_and(|metadata| metadata.location() == MetadataLocation::DataDir)
}

fn is_ordered(state: &State, id: DeviceId) -> bool {
    state.attributes_of(EntityKind::Device, id.get().into()).convert()
}
