//! The `Admin` service for operators. Each change is one Raft command. Names are resolved when the command is applied,
//! so a lookup cannot race with another change.

mod change_pool;
mod listing;
pub(super) mod properties;
pub(super) mod revocation;
mod space;
mod volumes;

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    planner::pg_count::FIRST_PG_COUNT,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{self, admin_server::Admin},
    rpc::Reply,
};
use tonic::{Request, Response};

use super::{
    Call, Mdm,
    cluster::{component_registry::check_new_client, content_checks::ContentChecks},
    convert,
    device_conversion::Devices,
    error,
    snapshot::schedules::Schedules,
    volume::mappings::Mappings,
};

/// The number of replicas of a new pool, unless the request gives one.
const DEFAULT_COPIES: u32 = 2;

/// Serves `Admin`.
#[derive(Clone)]
pub(crate) struct AdminService {
    mdm: Mdm,
    content_checks: ContentChecks,
    devices: Devices,
    mappings: Mappings,
    schedules: Schedules,
}

impl AdminService {
    pub(in crate::api) fn new(
        mdm: &Mdm,
        content_checks: &ContentChecks,
        devices: &Devices,
        mappings: &Mappings,
        schedules: &Schedules,
    ) -> Self {
        Self {
            mdm: mdm.clone(),
            content_checks: content_checks.clone(),
            devices: devices.clone(),
            mappings: mappings.clone(),
            schedules: schedules.clone(),
        }
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn create_domain(&self, request: Request<pb::CreateDomainRequest>) -> Reply<pb::Domain> {
        let call = &Call::of(&request)?;
        let pb::CreateDomainRequest { request, name, if_not_exists } = request.into_inner();
        let body = Body::CreateDomain(proto::CreateDomain { name: name.clone(), if_not_exists });
        // The cast is lossless: domain ids are allocated as 32 bits.
        let id = call.create(request, body).await? as u32;
        // On a late retry of the request the protection domain may already be deleted; then only its id and name are
        // returned.
        let row = self.mdm.read_local(|state| state.domain(id.into()).map(convert::domain));
        Ok(Response::new(row.unwrap_or(pb::Domain { id, name })))
    }

    async fn list_domains(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListDomainsReply> {
        let call = &Call::of(&request)?;
        self.domain_rows(call, request.into_inner()).await.map(Response::new)
    }

    async fn delete_domain(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::Domain).await
    }

    async fn create_pool(&self, request: Request<pb::CreatePoolRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let name = request.name.clone();
        let or_default = |value: u32, default: u32| if value == 0 { default } else { value };
        if request.erasure.is_some() {
            self.devices.check_layouts_for_new_pool(call, &name, &request.domain).await?;
        }
        let body = Body::CreatePool(proto::CreatePool {
            name: request.name,
            domain: request.domain,
            copies: if request.erasure.is_some() { request.copies } else { or_default(request.copies, DEFAULT_COPIES) },
            min_in_sync: request.min_in_sync,
            pg_count: or_default(request.pg_count, FIRST_PG_COUNT),
            automatic_pgs: request.pg_count == 0,
            write_policy: request.write_policy,
            if_not_exists: request.if_not_exists,
            erasure: request.erasure,
            compression: request.compression,
        });
        let id = call.create(request.request, body).await? as u32;
        let row = self.mdm.read_local(|state| state.pool(id.into()).map(convert::pool));
        Ok(Response::new(row.unwrap_or_else(|| pb::Pool { id, name, ..pb::Pool::default() })))
    }

    async fn list_pools(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListPoolsReply> {
        let call = &Call::of(&request)?;
        self.pool_rows(call, request.into_inner()).await.map(Response::new)
    }

    async fn delete_pool(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::Pool).await
    }

    async fn set_pg_count(&self, request: Request<pb::SetPgCountRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        let pb::SetPgCountRequest { request, pool: name, pg_count, automatic } = request.into_inner();
        if automatic && pg_count != 0 {
            let what = format!("pool {name}: its count of placement groups cannot be both automatic and {pg_count}");
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let body = Body::DoubleGroups(proto::DoubleGroups { pool: name.clone(), pg_count, automatic });
        let (_, answer) = call.propose_once(request, body).await?;
        let Answer::Done(proto::Done { id }) = answer else { return Err(error::unexpected_result()) };
        let id = id as u32;
        let row = self.mdm.read_local(|state| state.pool(id.into()).map(convert::pool));
        Ok(Response::new(row.unwrap_or_else(|| pb::Pool { id, name, pg_count, ..pb::Pool::default() })))
    }

    async fn set_copies(&self, request: Request<pb::SetCopiesRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        self.change_copies(call, request.into_inner()).await.map(Response::new)
    }

    async fn set_min_in_sync(&self, request: Request<pb::SetMinInSyncRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        self.change_min_in_sync(call, request.into_inner()).await.map(Response::new)
    }

    async fn set_compression(&self, request: Request<pb::SetCompressionRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        self.change_compression(call, request.into_inner()).await.map(Response::new)
    }

    async fn set_pool_thresholds(&self, request: Request<pb::SetPoolThresholdsRequest>) -> Reply<pb::Pool> {
        let call = &Call::of(&request)?;
        self.change_thresholds(call, request.into_inner()).await.map(Response::new)
    }

    async fn create_sds(&self, request: Request<pb::CreateSdsRequest>) -> Reply<pb::Sds> {
        let call = &Call::of(&request)?;
        let pb::CreateSdsRequest { request, name, domain, fault_set, if_not_exists } = request.into_inner();
        let body = Body::CreateSds(proto::CreateSds { name: name.clone(), domain, fault_set, if_not_exists });
        let id = call.create(request, body).await? as u32;
        let row = self.mdm.read_local(|state| state.sds(id.into()).map(convert::sds));
        Ok(Response::new(row.unwrap_or_else(|| pb::Sds { id, name, ..pb::Sds::default() })))
    }

    async fn list_sds(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListSdsReply> {
        let call = &Call::of(&request)?;
        self.sds_rows(call, request.into_inner()).await.map(Response::new)
    }

    async fn delete_sds(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::Sds).await
    }

    async fn create_sdc(&self, request: Request<pb::CreateSdcRequest>) -> Reply<pb::Sdc> {
        let call = &Call::of(&request)?;
        let pb::CreateSdcRequest { request, name, if_not_exists } = request.into_inner();
        self.mdm.read_local(|state| check_new_client(state, &name))?;
        let body = Body::CreateSdc(proto::CreateSdc { name: name.clone(), if_not_exists });
        let id = call.create(request, body).await? as u32;
        let row = self.mdm.read_local(|state| state.sdc(id.into()).map(convert::sdc));
        Ok(Response::new(row.unwrap_or_else(|| pb::Sdc { id, name, ..pb::Sdc::default() })))
    }

    async fn list_sdcs(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListSdcsReply> {
        let call = &Call::of(&request)?;
        self.sdc_rows(call, request.into_inner()).await.map(Response::new)
    }

    async fn delete_sdc(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::Sdc).await
    }

    async fn approve_sdc(&self, request: Request<pb::ApproveSdcRequest>) -> Reply<pb::MappingReply> {
        let call = &Call::of(&request)?;
        let pb::ApproveSdcRequest { request, name, approved } = request.into_inner();
        let body = Body::ApproveSdc(proto::ApproveSdc { name, approved });
        let reply = self.mappings.change_mapping(call, request, String::new(), body).await?;
        Ok(Response::new(pb::MappingReply { volume: None, ..reply }))
    }

    async fn create_volume(&self, request: Request<pb::CreateVolumeRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        self.new_volume(call, request.into_inner()).await.map(Response::new)
    }

    async fn list_volumes(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListVolumesReply> {
        let call = &Call::of(&request)?;
        self.volume_rows(call, request.into_inner()).await.map(Response::new)
    }

    async fn rename_volume(&self, request: Request<pb::RenameRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::RenameRequest { request, name, new_name } = request.into_inner();
        // Renaming a snapshot takes it out of its schedule.
        let _held = self.schedules.hold_back().await;
        let kind = proto::Object::Volume.into();
        let body = Body::Rename(proto::Rename { kind, name, new_name });
        call.change_volume(request, body).await.map(Response::new)
    }

    async fn resize_volume(&self, request: Request<pb::ResizeVolumeRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::ResizeVolumeRequest { request, name, size_bytes } = request.into_inner();
        let body = Body::ResizeVolume(proto::ResizeVolume { name, size_bytes });
        call.change_volume(request, body).await.map(Response::new)
    }

    async fn map_volume(&self, request: Request<pb::MapVolumeRequest>) -> Reply<pb::MappingReply> {
        let call = &Call::of(&request)?;
        let pb::MapVolumeRequest { request, volume, sdc, access, iops_limit, bandwidth_limit } = request.into_inner();
        let name = volume.clone();
        let body = Body::MapVolume(proto::MapVolume {
            volume,
            sdc,
            access,
            iops_limit,
            bandwidth_limit,
            records_identity: false,
        });
        self.mappings.change_mapping(call, request, name, body).await.map(Response::new)
    }

    async fn limit_mapping(&self, request: Request<pb::LimitMappingRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::LimitMappingRequest { request, volume, sdc, iops_limit, bandwidth_limit } = request.into_inner();
        let body = Body::LimitMapping(proto::LimitMapping { volume, sdc, iops_limit, bandwidth_limit });
        call.change_volume(request, body).await.map(Response::new)
    }

    async fn unmap_volume(&self, request: Request<pb::UnmapVolumeRequest>) -> Reply<pb::MappingReply> {
        let call = &Call::of(&request)?;
        let pb::UnmapVolumeRequest { request, volume, sdc } = request.into_inner();
        let name = volume.clone();
        self.mappings
            .change_mapping(call, request, name, Body::UnmapVolume(proto::UnmapVolume { volume, sdc }))
            .await
            .map(Response::new)
    }

    async fn delete_volume(&self, request: Request<pb::DeleteRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        call.delete(request.into_inner(), proto::Object::Volume).await
    }

    async fn list_pgs(&self, request: Request<pb::ListPgsRequest>) -> Reply<pb::ListPgsReply> {
        let call = &Call::of(&request)?;
        self.pg_rows(call, request.into_inner()).await.map(Response::new)
    }
}
