//! The calls that delete, expand, modify or check an existing volume.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self},
};
use tonic::{Code, Status};

use super::{
    connection::Cluster,
    error::{if_found, to_status},
    lookup::Kind,
    parameters::{Class, Limits},
    pool::Pools,
    size::{self, SizeRange},
};
use crate::{capability::Capability, pb as csi};

/// One call waits 5 s for a move, and the provisioner then repeats it.
const MOVE_POLLS: u32 = 25;
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn delete(
    cluster: Cluster,
    request: csi::DeleteVolumeRequest,
) -> Result<csi::DeleteVolumeResponse, Status> {
    if let Some(volume) = cluster.find_to_delete(Kind::Volume, &request.volume_id).await? {
        remove(&cluster, volume.id).await?;
    }
    Ok(csi::DeleteVolumeResponse {})
}

pub(super) async fn expand(
    cluster: Cluster,
    request: csi::ControllerExpandVolumeRequest,
) -> Result<csi::ControllerExpandVolumeResponse, Status> {
    if request.capacity_range.unwrap_or_default() == csi::CapacityRange::default() {
        return Err(Status::invalid_argument("the request has no capacity range"));
    }
    let range = SizeRange::parse(request.capacity_range)?;
    let capability = request.volume_capability.as_ref().map(|one| Capability::parse(Some(one))).transpose()?;
    let volume = cluster.get(Kind::Volume, &request.volume_id).await?;
    let bytes = range.choose(volume.size_bytes, (volume.size_bytes, "the volume, which cannot shrink,"))?;
    if bytes > volume.size_bytes {
        Pools::read(&cluster).await?.of(&volume)?.check_not_full().map_err(as_infeasible)?;
    }
    Ok(csi::ControllerExpandVolumeResponse {
        capacity_bytes: csi::signed(grow(&cluster, volume, bytes).await.map_err(as_infeasible)?.size_bytes),
        // Also for a raw block volume, so that the claim shows the new size only when the device has it. A read-only
        // file system cannot grow.
        node_expansion_required: !capability.is_some_and(|one| one.is_read_only() && one.mount.is_some()),
    })
}

/// After RESOURCE_EXHAUSTED the resizer keeps asking for the same size, even if the user lowers the request.
fn as_infeasible(status: Status) -> Status {
    if status.code() == Code::ResourceExhausted { Status::out_of_range(status.message()) } else { status }
}

/// Changes the limits of the volume's future and present mappings.
pub(super) async fn modify(
    cluster: Cluster,
    request: csi::ControllerModifyVolumeRequest,
) -> Result<csi::ControllerModifyVolumeResponse, Status> {
    let limits = Limits::parse(&request.mutable_parameters)?;
    let volume = cluster.get(Kind::Volume, &request.volume_id).await?;
    cluster.set_attributes(volume.id, limits.to_attributes()).await?;
    for mapping in volume.mappings.iter().filter(|_| limits.iops.or(limits.bandwidth).is_some()) {
        let request = pb::LimitMappingRequest {
            request: None,
            volume: by_id(volume.id),
            sdc: by_id(mapping.sdc_id),
            iops_limit: limits.iops,
            bandwidth_limit: limits.bandwidth,
        };
        if_found(cluster.mdm.limit_mapping(request).await)?;
    }
    Ok(csi::ControllerModifyVolumeResponse {})
}

pub(super) async fn validate(
    cluster: Cluster,
    request: csi::ValidateVolumeCapabilitiesRequest,
) -> Result<csi::ValidateVolumeCapabilitiesResponse, Status> {
    let csi::ValidateVolumeCapabilitiesRequest {
        volume_id,
        volume_context,
        volume_capabilities,
        parameters,
        mutable_parameters,
    } = request;
    // A missing field is an RPC error. An unsupported capability gets a response without `confirmed`.
    let is_complete = |one: &csi::VolumeCapability| one.access_mode.is_some() && one.access_type.is_some();
    let capabilities = match Capability::parse_all(&volume_capabilities) {
        Err(status) if volume_capabilities.is_empty() || !volume_capabilities.iter().all(is_complete) => {
            return Err(status);
        }
        parsed => parsed,
    };
    let volume = cluster.get(Kind::Volume, &volume_id).await?;
    let objection = match (capabilities, Class::parse(&parameters, &mutable_parameters)) {
        (Err(status), _) | (_, Err(status)) => Some(status.message().to_owned()),
        (Ok(capabilities), Ok(class)) => {
            let (minimum, needed_by) = size::minimum(&capabilities);
            let encrypted = class.encrypted.unwrap_or(!volume.wrapped_key.is_empty());
            class_difference(&volume, &Pools::read(&cluster).await?, class.pool.as_deref(), encrypted)?
                .or_else(|| (volume.size_bytes < minimum).then(|| format!("it is too small for {needed_by}")))
        }
    };
    let confirmed = csi::validate_volume_capabilities_response::Confirmed {
        volume_context,
        volume_capabilities,
        parameters,
        mutable_parameters,
    };
    Ok(csi::ValidateVolumeCapabilitiesResponse {
        confirmed: objection.is_none().then_some(confirmed),
        message: objection.map(|why| format!("volume {}: {why}", volume.name)).unwrap_or_default(),
    })
}

/// Converts a volume for a response. It has no context, so that a static PersistentVolume needs only its handle.
pub(super) fn describe(cluster: &Cluster, volume: &pb::Volume) -> csi::Volume {
    let volume_id = cluster.handle(volume.id);
    let capacity_bytes = csi::signed(volume.size_bytes);
    csi::Volume { volume_id, capacity_bytes, ..csi::Volume::default() }
}

/// Describes how a volume's pool or encryption differs from a StorageClass's. Without `pool`, any pool will do.
pub(super) fn class_difference(
    volume: &pb::Volume,
    pools: &Pools,
    pool: Option<&str>,
    encrypted: bool,
) -> Result<Option<String>, Status> {
    let actual = &pools.of(volume)?.name;
    Ok(match (pool.filter(|pool| pool != actual), volume.wrapped_key.is_empty(), encrypted) {
        (Some(pool), ..) => Some(format!("it is in pool {actual}, and the StorageClass uses pool {pool}")),
        (None, true, true) => Some("it is not encrypted, and the StorageClass is".to_owned()),
        (None, false, false) => Some("it is encrypted, and the StorageClass is not".to_owned()),
        (None, ..) => None,
    })
}

/// Grows a volume to `size_bytes`, unless it is that large.
pub(super) async fn grow(cluster: &Cluster, volume: pb::Volume, size_bytes: u64) -> Result<pb::Volume, Status> {
    if volume.size_bytes >= size_bytes {
        return Ok(volume);
    }
    let request = pb::ResizeVolumeRequest { request: None, name: by_id(volume.id), size_bytes };
    cluster.mdm.grow_volume(request).await.map_err(to_status)
}

/// Moves a new clone to a pool. ABORTED while it is being copied, or waits for another move.
pub(super) async fn move_to(cluster: &Cluster, clone: &pb::Volume, pool: u32) -> Result<(), Status> {
    if clone.pool_id == pool {
        return Ok(());
    }
    let request = pb::MoveVolumeRequest { request: None, volume: by_id(clone.id), pool: by_id(pool) };
    cluster.mdm.move_volume(request).await.map_err(to_status).map_err(|status| {
        match status.code() {
            // The pool cannot take volumes.
            Code::FailedPrecondition => Status::resource_exhausted(status.message()),
            _ => status,
        }
    })?;
    for _ in 0..MOVE_POLLS {
        tokio::time::sleep(MOVE_POLL_INTERVAL).await;
        let shown = mdm_read!(cluster.mdm, Relocation.show_move(pb::ShowMoveRequest { volume: by_id(clone.id) }));
        if shown.map_err(to_status)?.volume.is_some_and(|volume| volume.pool_id == pool) {
            return Ok(());
        }
    }
    Err(Status::aborted(format!("volume {} is being copied to its pool; see `pflex volume moves`", clone.name)))
}

/// Deletes a volume or snapshot, if it still exists. The cluster refuses while it is mapped or protected.
pub(super) async fn remove(cluster: &Cluster, volume: u64) -> Result<(), Status> {
    let request = pb::DeleteRequest { request: None, name: by_id(volume) };
    if_found(cluster.mdm.delete_volume(request).await).map(drop)
}
