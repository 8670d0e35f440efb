//! The `Topology` service: fault sets, renaming, devices, maintenance, drains and rebalancing.

use std::collections::BTreeSet;

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    placement::{self, Candidate, Plan, ReplicaSet},
    state::{
        DeviceReports, Operation, State,
        model::{FaultSet, JobKind, Pool},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{DeviceId, FaultSetId, LogTime, PgId},
    pb::{self, topology_server::Topology},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{
    Call, Mdm, cluster::content_checks::ContentChecks, convert, device_conversion::Devices, error, volume::differences,
};

/// Serves `Topology`.
#[derive(Clone)]
pub(crate) struct TopologyService {
    mdm: Mdm,
    devices: Devices,
    content_checks: ContentChecks,
}

impl TopologyService {
    pub(in crate::api) fn new(mdm: &Mdm, devices: &Devices, content_checks: &ContentChecks) -> Self {
        Self { mdm: mdm.clone(), devices: devices.clone(), content_checks: content_checks.clone() }
    }
}

#[tonic::async_trait]
impl Topology for TopologyService {
    async fn create_fault_set(&self, request: Request<pb::CreateFaultSetRequest>) -> Reply<pb::FaultSetRow> {
        let call = &Call::of(&request)?;
        let pb::CreateFaultSetRequest { request, name, domain, if_not_exists } = request.into_inner();
        let body = Body::CreateFaultSet(proto::CreateFaultSet { name: name.clone(), domain, if_not_exists });
        let id = call.create(request, body).await? as u32;
        let row = self.mdm.read_local(|state| state.fault_set(FaultSetId(id)).map(|set| fault_set_row(state, set)));
        Ok(Response::new(row.unwrap_or_else(|| pb::FaultSetRow { id, name, ..pb::FaultSetRow::default() })))
    }

    async fn list_fault_sets(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListFaultSetsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let (_, rows) = call
            .read(stale, |state| {
                match (name.as_str(), state.fault_set_by_name(&state.resolve(pb::EntityKind::FaultSet, &name))) {
                    ("", _) => Ok(state.all_fault_sets().map(|set| fault_set_row(state, set)).collect()),
                    (_, Some(set)) => Ok(vec![fault_set_row(state, set)]),
                    (name, None) => Err(error::not_found("fault-set", name)),
                }
            })
            .await?;
        Ok(Response::new(pb::ListFaultSetsReply { fault_sets: rows? }))
    }

    async fn delete_fault_set(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::FaultSet).await
    }

    async fn rename(&self, request: Request<pb::RenameObjectRequest>) -> Reply<pb::RenameObjectReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let kind = match request.kind() {
            pb::RenameKind::Domain => proto::Object::Domain,
            pb::RenameKind::Pool => proto::Object::Pool,
            pb::RenameKind::Sds => proto::Object::Sds,
            pb::RenameKind::Sdc => proto::Object::Sdc,
            pb::RenameKind::FaultSet => proto::Object::FaultSet,
            pb::RenameKind::Unspecified => proto::Object::Unspecified,
        };
        let body = Body::Rename(proto::Rename { kind: kind.into(), name: request.name, new_name: request.new_name });
        call.propose_once(request.request, body).await?;
        Ok(Response::new(pb::RenameObjectReply {}))
    }

    async fn assign_device(&self, request: Request<pb::AssignDeviceRequest>) -> Reply<pb::Device> {
        let call = &Call::of(&request)?;
        let pb::AssignDeviceRequest { request, device_id, pool, if_not_exists } = request.into_inner();
        self.devices.check_layout_for_pool(call, DeviceId(device_id), &pool).await?;
        let body = Body::AssignDevice(proto::AssignDevice { device_id, pool, if_not_exists });
        call.propose_once(request, body).await?;
        let row =
            self.mdm.read_local(|state| state.device(DeviceId(device_id)).map(|it| convert::listed_device(state, it)));
        Ok(Response::new(row.unwrap_or(pb::Device { id: device_id, ..pb::Device::default() })))
    }

    async fn remove_device(&self, request: Request<pb::RemoveDeviceRequest>) -> Reply<pb::RemoveDeviceReply> {
        let call = &Call::of(&request)?;
        let pb::RemoveDeviceRequest { request, device_id } = request.into_inner();
        call.propose_once(request, Body::RemoveDevice(proto::RemoveDevice { device_id })).await?;
        Ok(Response::new(pb::RemoveDeviceReply {}))
    }

    async fn discard_device(&self, request: Request<pb::RemoveDeviceRequest>) -> Reply<pb::RemoveDeviceReply> {
        let call = &Call::of(&request)?;
        let pb::RemoveDeviceRequest { request, device_id } = request.into_inner();
        call.propose_once(request, Body::DiscardDevice(proto::DiscardDevice { device_id })).await?;
        Ok(Response::new(pb::RemoveDeviceReply {}))
    }

    async fn plan_rebalance(&self, request: Request<pb::PlanRebalanceRequest>) -> Reply<pb::PlanRebalanceReply> {
        let call = &Call::of(&request)?;
        let pb::PlanRebalanceRequest { stale, pool } = request.into_inner();
        let device_reports = self.mdm.device_reports();
        let (revision, inputs) = call
            .read(stale, |state| {
                let row = state.pool_by_name(&pool).ok_or_else(|| error::not_found("pool", &pool))?;
                let space = state.capacity().pool_space(row, &device_reports);
                let bytes_per_replica =
                    space.is_measured.then(|| space.used.get() / u64::from(row.pg_count) / row.data_shards());
                Ok::<_, Status>(RebalanceInputs { bytes_per_replica, ..RebalanceInputs::read(state, row) })
            })
            .await?;
        let inputs = inputs?;
        let pgs = inputs.pgs.clone();
        let out_of_service = inputs.out_of_service.clone();
        let bytes_per_replica = inputs.bytes_per_replica;
        let copies = (inputs.replica_sets.len() * inputs.copies) as u32;
        // Planning thousands of PGs over hundreds of devices is slow, so keep it off the async workers.
        let plan = tokio::task::spawn_blocking(move || inputs.plan()).await;
        let plan =
            plan.map_err(|why| grpc_error_status::status(Reason::Internal, why.to_string()))?.ok_or_else(|| {
                let what = format!(
                    "cannot plan a rebalance of pool {pool}: it has fewer servers (or fault sets) with a device in \
                     service than copies or shards"
                );
                grpc_error_status::status(Reason::Precondition, what)
            })?;
        let step = |step: &placement::Move| pb::CopyMove {
            pg: Some(pgs[step.pg].into()),
            from_device_id: step.from.get(),
            to_device_id: step.to.get(),
        };
        Ok(Response::new(pb::PlanRebalanceReply {
            revision: revision.get(),
            moves: plan.moves.iter().map(step).collect(),
            least: plan.min_moves,
            copies,
            imbalance_before_permille: plan.imbalance_before,
            imbalance_after_permille: plan.imbalance_after,
            bytes_per_copy: bytes_per_replica,
            out_of_service_device_ids: out_of_service.iter().map(|device| device.get()).collect(),
        }))
    }

    async fn rebalance(&self, request: Request<pb::RebalanceRequest>) -> Reply<pb::RebalanceReply> {
        let call = &Call::of(&request)?;
        let pb::RebalanceRequest { request, pool, cancel } = request.into_inner();
        let planned = if cancel {
            0
        } else {
            let plan = self.plan_rebalance(call.request(pb::PlanRebalanceRequest { stale: false, pool: pool.clone() }));
            u32::try_from(plan.await?.into_inner().moves.len()).unwrap_or(u32::MAX)
        };
        let body = Body::Rebalance(proto::Rebalance { pool: pool.clone(), planned, cancel });
        call.propose_measured(request, body).await?;
        // A rebalance of a pool that was never used moves no data, so report zero moves.
        let used = self.mdm.read_local(|state| state.pool_by_name(&pool).is_some_and(|pool| pool.used));
        Ok(Response::new(pb::RebalanceReply { moves: if used { planned } else { 0 } }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> Reply<pb::DrainReply> {
        let call = &Call::of(&request)?;
        let pb::DrainRequest { request, sds, device_id, cancel } = request.into_inner();
        if !cancel {
            call.check_fit(Operation::Evacuate { sds: &sds, device: DeviceId(device_id) }).await?;
        }
        let device_reports = self.mdm.device_reports();
        let used = self.mdm.read_local(|state| pool_usage(state, &device_reports));
        let body = Body::Drain(proto::Drain { sds: sds.clone(), device_id, cancel, used, slow: false });
        call.propose_measured(request, body).await?;
        self.show_drain(call.request(pb::ShowDrainRequest { stale: false, sds, device_id })).await
    }

    async fn show_drain(&self, request: Request<pb::ShowDrainRequest>) -> Reply<pb::DrainReply> {
        let call = &Call::of(&request)?;
        let pb::ShowDrainRequest { stale, sds, device_id } = request.into_inner();
        let now = self.mdm.log_time();
        let (_, reply) = call
            .read(stale, |state| {
                let devices: Vec<DeviceId> = match (sds.as_str(), state.sds_by_name(&sds)) {
                    ("", _) => match state.device(DeviceId(device_id)) {
                        Some(device) => vec![device.id],
                        None => return Err(error::not_found("device", &device_id.to_string())),
                    },
                    (_, Some(sds)) => state.devices_of(sds.id).map(|device| device.id).collect(),
                    (name, None) => return Err(error::not_found("sds", name)),
                };
                Ok(drain_reply(state, &devices, now))
            })
            .await?;
        Ok(Response::new(reply?))
    }

    async fn enter_maintenance(&self, request: Request<pb::MaintenanceRequest>) -> Reply<pb::MaintenanceReply> {
        let call = &Call::of(&request)?;
        let pb::MaintenanceRequest { request, sds, protected } = request.into_inner();
        if protected {
            call.check_fit(Operation::Evacuate { sds: &sds, device: DeviceId(0) }).await?;
        }
        let device_reports = self.mdm.device_reports();
        let used = if protected { self.mdm.read_local(|state| pool_usage(state, &device_reports)) } else { Vec::new() };
        let enter = proto::EnterMaintenance { name: sds.clone(), protected, used, prepared: false };
        call.propose_measured(request, Body::EnterMaintenance(enter)).await?;
        let host_warning = self.mdm.members().host_warning(&sds).await.unwrap_or_default();
        Ok(Response::new(pb::MaintenanceReply {
            host_warning,
            ..self.mdm.read_local(|state| maintenance_reply(state, &sds))
        }))
    }

    async fn exit_maintenance(&self, request: Request<pb::MaintenanceRequest>) -> Reply<pb::MaintenanceReply> {
        let call = &Call::of(&request)?;
        let pb::MaintenanceRequest { request, sds, protected: _ } = request.into_inner();
        call.propose_once(request, Body::ExitMaintenance(proto::ExitMaintenance { name: sds })).await?;
        Ok(Response::new(pb::MaintenanceReply::default()))
    }

    async fn convert_device(&self, request: Request<pb::ConvertDeviceRequest>) -> Reply<pb::ConvertDeviceReply> {
        let call = &Call::of(&request)?;
        let pb::ConvertDeviceRequest { request, device_id } = request.into_inner();
        self.devices.order_conversion(call, request, DeviceId(device_id)).await?;
        Ok(Response::new(pb::ConvertDeviceReply {}))
    }

    async fn start_scrub(&self, request: Request<pb::StartScrubRequest>) -> Reply<pb::StartScrubReply> {
        let call = &Call::of(&request)?;
        let pb::StartScrubRequest { request, pool } = request.into_inner();
        call.propose_once(request, Body::StartScrub(proto::StartScrub { pool })).await?;
        Ok(Response::new(pb::StartScrubReply {}))
    }

    async fn list_differences(&self, request: Request<pb::ListDifferencesRequest>) -> Reply<pb::ListDifferencesReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.read(false, |state| differences::page(state, &request)).await?.1.map(Response::new)
    }

    async fn keep_replicas(&self, request: Request<pb::KeepReplicasRequest>) -> Reply<pb::KeepReplicasReply> {
        let call = &Call::of(&request)?;
        let pb::KeepReplicasRequest { request, volume, sds, offset_bytes, length_bytes } = request.into_inner();
        // Even a rejected command of this version would rule out a downgrade.
        self.content_checks.require_enabled(&format!("volume {volume}"))?;
        let body = Body::KeepReplicas(proto::KeepReplicas { volume, sds, offset_bytes, length_bytes });
        let (_, Answer::Done(done)) = call.propose_once(request, body).await? else {
            return Err(error::unexpected_result());
        };
        Ok(Response::new(pb::KeepReplicasReply { chunks: done.id }))
    }
}

/// The inputs of a rebalance plan, read from one revision of the state.
#[derive(Default)]
struct RebalanceInputs {
    pgs: Vec<PgId>,
    replica_sets: Vec<ReplicaSet>,
    copies: usize,
    candidates: Vec<Candidate>,
    out_of_service: Vec<DeviceId>,
    bytes_per_replica: Option<u64>,
}

impl RebalanceInputs {
    fn read(state: &State, pool: &Pool) -> Self {
        let candidates = state.candidates_after_maintenance(pool.id);
        let eligible: BTreeSet<DeviceId> = candidates.iter().map(|candidate| candidate.device).collect();
        Self {
            pgs: state.pgs_of(pool.id).map(|pg| pg.id).collect(),
            replica_sets: state.pgs_of(pool.id).map(|pg| pg.final_replicas().collect()).collect(),
            copies: pool.width(),
            out_of_service: state
                .all_devices()
                .filter(|device| device.pool == Some(pool.id) && !eligible.contains(&device.id))
                .map(|device| device.id)
                .collect(),
            candidates,
            bytes_per_replica: None,
        }
    }

    fn plan(&self) -> Option<Plan> {
        let mut plan = placement::plan(&self.replica_sets, self.copies, &self.candidates)?;
        let after = placement::after_moves(&self.replica_sets, &plan.moves);
        plan.moves.extend(placement::swaps(&after, &self.candidates, |_| false).planned.concat());
        plan.moves.sort_by_key(|step| step.pg);
        Some(plan)
    }
}

/// Returns the bytes used by all replicas of each pool whose devices have reported. The command uses them to check
/// capacity again when it is applied.
pub(super) fn pool_usage(state: &State, device_reports: &DeviceReports) -> Vec<proto::PoolUse> {
    let row = |pool: &Pool| {
        let space = state.capacity().pool_space(pool, device_reports);
        let bytes = pool.raw_bytes(space.used.get());
        space.is_measured.then_some(proto::PoolUse { pool_id: pool.id.get(), bytes })
    };
    state.all_pools().filter_map(row).collect()
}

fn maintenance_reply(state: &State, name: &str) -> pb::MaintenanceReply {
    let sds = state.sds_by_name(name);
    pb::MaintenanceReply {
        entered: sds.is_some_and(|sds| sds.maintenance.is_some()),
        copies_left: sds.map_or(0, |sds| state.topology().replica_count_of_sds(sds.id) as u64),
        host_warning: String::new(),
    }
}

fn drain_reply(state: &State, devices: &[DeviceId], now: LogTime) -> pb::DrainReply {
    let draining = devices.iter().any(|device| state.rebuild().is_draining(*device));
    let pools: BTreeSet<_> = devices.iter().filter_map(|id| state.device(*id)?.pool).collect();
    let jobs = pools.into_iter().filter_map(|pool| state.rebuild().open_job(pool, JobKind::Drain));
    pb::DrainReply {
        draining,
        copies_left: devices.iter().map(|device| state.rebuild().replicas_on(*device) as u64).sum(),
        waits_for: jobs.filter(|_| draining).flat_map(|job| state.rebuild().job_waits_for(job, now)).collect(),
    }
}

fn fault_set_row(state: &State, set: &FaultSet) -> pb::FaultSetRow {
    pb::FaultSetRow {
        id: set.id.get(),
        name: set.name.clone(),
        domain_id: set.domain.get(),
        sds: state.sds_in(set.id).map(|sds| sds.name.clone()).collect(),
    }
}
