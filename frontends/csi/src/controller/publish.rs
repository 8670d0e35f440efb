//! Publishing maps a volume to a node's client; unpublishing unmaps it and fences the node.

use pflex_common::attach::MAX_ATTACHMENTS;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self, Access},
};
use tonic::Status;

use super::{connection::Cluster, error::to_status, lookup::Kind};
use crate::{capability::Capability, handle::required, pb as csi, pb::volume_capability::access_mode::Mode};

pub(super) async fn publish(
    cluster: Cluster,
    request: csi::ControllerPublishVolumeRequest,
) -> Result<csi::ControllerPublishVolumeResponse, Status> {
    let node = required("node id", &request.node_id)?;
    let capability = Capability::parse(request.volume_capability.as_ref())?;
    let read_only = request.readonly || capability.is_read_only();
    let access = if read_only { Access::ReadOnly } else { Access::ReadWrite };
    let volume = cluster.get(Kind::Volume, &request.volume_id).await?;
    let row = cluster.client_row(node.to_owned()).await?;
    let (client, mapped) = row.and_then(|row| Some((row.sdc?, row.volumes))).ok_or_else(|| {
        Status::not_found(format!("the pflex cluster has no client {node}; check the client's pod on that node"))
    })?;
    let existing = volume.mappings.iter().find(|mapping| mapping.sdc_id == client.id);
    if existing.is_some_and(|mapping| mapping.access() != access) {
        let actual = if read_only { "read-write" } else { "read-only" };
        return Err(Status::already_exists(format!(
            "volume {} is already published {actual} to node {node}; unpublish it first",
            volume.name
        )));
    }
    let mut others = volume.mappings.iter().filter(|mapping| mapping.sdc_id != client.id);
    if let Some(other) = others.find(|other| excludes(&capability, access, other.access())) {
        return Err(Status::failed_precondition(format!(
            "volume {} is published to node {}, and its access mode does not allow node {node} as well; stop the pod \
             on the first node, or taint that node as out of service if it is lost",
            volume.name,
            cluster.node_id(other.sdc_id).await?
        )));
    }
    if existing.is_none() {
        check_attachment_limit(node, mapped)?;
    }
    cluster.mdm.fence(volume.id).await.map_err(to_status)?;
    if existing.is_none() {
        let attributes = cluster.attributes(volume.id).await?;
        let request = pb::MapVolumeIfRequest {
            request: None,
            volume: by_id(volume.id),
            sdc: by_id(client.id),
            access: access.into(),
            iops_limit: attributes.csi_iops_limit,
            bandwidth_limit: attributes.csi_bandwidth_limit,
            exclusive: !capability.is_multi_node(),
            exists: Some(false),
        };
        cluster.mdm.map_volume_if(request).await.map_err(to_status)?;
    }
    let publish_context = [(csi::READ_ONLY_ENTRY.to_owned(), read_only.to_string())].into();
    Ok(csi::ControllerPublishVolumeResponse { publish_context })
}

/// Returns when the node can no longer change the volume. Without a node id, that holds for all nodes.
pub(super) async fn unpublish(
    cluster: Cluster,
    request: csi::ControllerUnpublishVolumeRequest,
) -> Result<csi::ControllerUnpublishVolumeResponse, Status> {
    let done = csi::ControllerUnpublishVolumeResponse {};
    let Some(handle) = Kind::Volume.handle(&request.volume_id)? else { return Ok(done) };
    if handle.cluster != cluster.id {
        // Success would claim that the node is fenced, but it may still be writing to the volume.
        return Err(Status::not_found(cluster.describe_foreign(Kind::Volume, &request.volume_id)));
    }
    let Some(volume) = cluster.find_by_name(handle.reference()).await? else { return Ok(done) };
    let mut clients: Vec<u32> = volume.mappings.iter().map(|mapping| mapping.sdc_id).collect();
    if !request.node_id.is_empty() {
        let client = cluster.client(request.node_id).await?.map(|client| client.id);
        if client.is_none() {
            // The node's client may be hidden from the driver's project, not deleted.
            for &other in &clients {
                cluster.mdm.refuse_outside_client(volume.id, other).await.map_err(to_status)?;
            }
        }
        clients.retain(|id| Some(*id) == client);
    }
    cluster.mdm.unmap_and_fence(volume.id, &clients).await.map_err(to_status)?;
    Ok(done)
}

/// Concurrent calls can exceed the limit together. The node's attach service then refuses the excess volumes.
fn check_attachment_limit(node: &str, mapped: u32) -> Result<(), Status> {
    if (mapped as usize) < MAX_ATTACHMENTS {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "node {node} has {mapped} volumes, and can attach at most {MAX_ATTACHMENTS}; run the pod on another node"
    )))
}

/// Whether a mapping to another node forbids a new one with this capability and access.
fn excludes(capability: &Capability, access: Access, other: Access) -> bool {
    let are_both_writers = access == Access::ReadWrite && other == Access::ReadWrite;
    !capability.is_multi_node() || (capability.mode == Mode::MultiNodeSingleWriter && are_both_writers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_as_many_volumes_as_it_can_attach() {
        let check = |mapped| check_attachment_limit("node", mapped).map_err(|status| status.code());
        let limit = u32::try_from(MAX_ATTACHMENTS).unwrap();
        assert_eq!(check(limit - 1), Ok(()));
        assert_eq!(check(limit), Err(tonic::Code::ResourceExhausted));
    }
}
