//! The CSI Node service: validates requests, and names the volume in errors.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use pflex_common::attach::MAX_ATTACHMENTS;
use pflex_proto::rpc::Reply;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::{
    Node,
    mounts::resolve,
    publish::PublishRequest,
    record::{Access, Target},
    stage::StageRequest,
};
use crate::capability::Capability;
use crate::handle::{Handle, required};
use crate::pb::{self, node_service_capability as capability, signed, volume_capability::access_mode::Mode};

pub(super) struct Service(pub(super) Arc<Node>);

#[tonic::async_trait]
impl pb::node_server::Node for Service {
    async fn node_stage_volume(
        &self,
        request: Request<pb::NodeStageVolumeRequest>,
    ) -> Reply<pb::NodeStageVolumeResponse> {
        let mut request = request.into_inner();
        let path = absolute("staging target path", &request.staging_target_path)?;
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        let handle = handle(&request.volume_id)?;
        let access = Access {
            block: capability.mount.is_none(),
            read_only: is_read_only(&capability, &request.publish_context),
            shared: capability.is_multi_node(),
            mount_options: capability.mount.as_ref().map(|mount| mount.options.clone()).unwrap_or_default(),
        };
        let file_system = capability.mount.and_then(|mount| mount.file_system);
        let stage = StageRequest {
            handle,
            path,
            access,
            file_system,
            key: request.secrets.remove(pb::KEY_ENTRY).map(Zeroizing::new),
        };
        let staged = self.0.change(handle.volume, move |volume| volume.stage(stage)).await;
        reply("stage", handle, staged.map(|()| pb::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<pb::NodeUnstageVolumeRequest>,
    ) -> Reply<pb::NodeUnstageVolumeResponse> {
        let path = absolute("staging target path", &request.get_ref().staging_target_path)?;
        let handle = handle(&request.get_ref().volume_id)?;
        let unstaged = self.0.change(handle.volume, move |volume| volume.unstage(handle, path)).await;
        reply("unstage", handle, unstaged.map(|()| pb::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<pb::NodePublishVolumeRequest>,
    ) -> Reply<pb::NodePublishVolumeResponse> {
        let request = request.into_inner();
        let path = absolute("target path", &request.target_path)?;
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        let handle = handle(&request.volume_id)?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("the request has no staging target path; stage the volume first"));
        }
        let publish = PublishRequest {
            handle,
            staging_path: absolute("staging target path", &request.staging_target_path)?,
            path,
            block: capability.mount.is_none(),
            file_system: capability.mount.as_ref().and_then(|mount| mount.file_system),
            target: Target {
                read_only: request.readonly || is_read_only(&capability, &request.publish_context),
                exclusive: !capability.is_multi_node() && capability.mode != Mode::SingleNodeMultiWriter,
            },
        };
        let published = self.0.change(handle.volume, move |volume| volume.publish(publish)).await;
        reply("publish", handle, published.map(|()| pb::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<pb::NodeUnpublishVolumeRequest>,
    ) -> Reply<pb::NodeUnpublishVolumeResponse> {
        let path = absolute("target path", &request.get_ref().target_path)?;
        let handle = handle(&request.get_ref().volume_id)?;
        let unpublished = self.0.change(handle.volume, move |volume| volume.unpublish(handle, path)).await;
        reply("unpublish", handle, unpublished.map(|()| pb::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<pb::NodeGetVolumeStatsRequest>,
    ) -> Reply<pb::NodeGetVolumeStatsResponse> {
        let path = resolve(required("volume path", &request.get_ref().volume_path)?);
        let handle = handle(&request.get_ref().volume_id)?;
        reply("get the statistics of", handle, self.0.stats(handle, &path).await)
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandVolumeRequest>,
    ) -> Reply<pb::NodeExpandVolumeResponse> {
        let request = request.into_inner();
        // The path is not used: for a block volume the kubelet may pass that of a pod which is gone.
        required("volume path", &request.volume_path)?;
        if request.volume_capability.is_some() {
            Capability::parse(request.volume_capability.as_ref())?;
        }
        let handle = handle(&request.volume_id)?;
        let range = request.capacity_range.unwrap_or_default();
        let (Ok(size), Ok(limit)) = (u64::try_from(range.required_bytes), u64::try_from(range.limit_bytes)) else {
            return Err(Status::invalid_argument("the capacity range has a negative size"));
        };
        if limit > 0 && size > limit {
            return Err(Status::out_of_range("the required size is above the limit of the capacity range"));
        }
        let expanded = self.0.change(handle.volume, move |volume| volume.expand(handle, size, limit)).await;
        reply("expand", handle, expanded.map(|size| pb::NodeExpandVolumeResponse { capacity_bytes: signed(size) }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<pb::NodeGetCapabilitiesRequest>,
    ) -> Reply<pb::NodeGetCapabilitiesResponse> {
        use capability::rpc::Type;
        let supported = [
            Type::StageUnstageVolume,
            Type::GetVolumeStats,
            Type::ExpandVolume,
            Type::VolumeCondition,
            Type::SingleNodeMultiWriter,
        ];
        let describe = |rpc: Type| pb::NodeServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: rpc.into() })),
        };
        Ok(Response::new(pb::NodeGetCapabilitiesResponse { capabilities: supported.map(describe).into() }))
    }

    async fn node_get_info(&self, _: Request<pb::NodeGetInfoRequest>) -> Reply<pb::NodeGetInfoResponse> {
        let node_id = self.0.id.clone();
        let max_volumes_per_node = signed(MAX_ATTACHMENTS as u64);
        Ok(Response::new(pb::NodeGetInfoResponse { node_id, max_volumes_per_node }))
    }
}

fn handle(volume_id: &str) -> Result<Handle, Status> {
    let unknown = || Status::not_found(format!("there is no volume {volume_id:?}; expected CLUSTER-ID:VOLUME-ID"));
    Handle::parse("volume id", volume_id)?.ok_or_else(unknown)
}

fn absolute(field: &str, text: &str) -> Result<String, Status> {
    let path = Path::new(required(field, text)?);
    if !path.is_absolute() || path.file_name().is_none() || text.contains('\0') {
        return Err(Status::invalid_argument(format!("the {field} must be an absolute path below /, got {text:?}")));
    }
    Ok(resolve(text))
}

fn is_read_only(capability: &Capability, publish_context: &BTreeMap<String, String>) -> bool {
    capability.is_read_only() || publish_context.get(pb::READ_ONLY_ENTRY).is_some_and(|value| value == "true")
}

fn reply<T>(action: &str, handle: Handle, outcome: Result<T, Status>) -> Reply<T> {
    let explain = |status: Status| format!("cannot {action} volume {}: {}", handle.reference(), status.message());
    outcome.map(Response::new).map_err(|status| Status::new(status.code(), explain(status)))
}
