//! The Controller and GroupController services: their capabilities, and how calls are run.

use std::time::Duration;

use pflex_proto::rpc::Reply;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::connection::{Cluster, Connector};
use super::{create, group_snapshot, listing, pool, publish, snapshot, volume};
use crate::pb::{self as csi, controller_server::Controller, group_controller_server::GroupController};
use crate::{cluster::ClusterOptions, operations::Operations};

/// How long a change is retried while it conflicts with another. A volume allows one snapshot or clone at a time, which
/// takes a fraction of a second, whereas the sidecars' exponential backoff grows much longer.
const RETRY_ABORTED_FOR: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Service {
    connector: Connector,
    operations: Operations,
}

impl Service {
    pub(super) fn new(options: ClusterOptions) -> Self {
        Self { connector: Connector::new(options), operations: Operations::default() }
    }

    async fn read<Q, A, F>(&self, request: Request<Q>, call: fn(Cluster, Q) -> F) -> Reply<A>
    where
        F: Future<Output = Result<A, Status>>,
    {
        call(self.connector.connect().await?, request.into_inner()).await.map(Response::new)
    }

    /// Runs a call to completion, serialized with the other calls that have this key.
    async fn change<Q, A, F>(&self, key: String, request: Request<Q>, call: fn(Cluster, Q) -> F) -> Reply<A>
    where
        Q: Clone + Send + 'static,
        A: Send + 'static,
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let cluster = self.connector.connect().await?;
        let request = request.into_inner();
        let work = async move {
            let started = Instant::now();
            loop {
                match call(cluster.clone(), request.clone()).await {
                    Err(status) if status.code() == Code::Aborted && started.elapsed() < RETRY_ABORTED_FOR => {}
                    result => return result,
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        self.operations.run(&key, work).await.map(Response::new)
    }
}

/// Returns the key of an object that has no id yet.
fn name_key(name: &str) -> String {
    format!("name {name}")
}

#[tonic::async_trait]
impl Controller for Service {
    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        use csi::controller_service_capability::{Rpc, Type, rpc::Type as Supported};
        let supported = [
            Supported::CreateDeleteVolume,
            Supported::PublishUnpublishVolume,
            Supported::ListVolumes,
            Supported::GetCapacity,
            Supported::CreateDeleteSnapshot,
            Supported::ListSnapshots,
            Supported::CloneVolume,
            Supported::PublishReadonly,
            Supported::ExpandVolume,
            Supported::ListVolumesPublishedNodes,
            Supported::VolumeCondition,
            Supported::GetVolume,
            Supported::SingleNodeMultiWriter,
            Supported::ModifyVolume,
            Supported::GetSnapshot,
        ];
        let capability =
            |rpc: Supported| csi::ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: rpc.into() })) };
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse { capabilities: supported.map(capability).into() }))
    }

    async fn create_volume(&self, request: Request<csi::CreateVolumeRequest>) -> Reply<csi::CreateVolumeResponse> {
        self.change(name_key(&request.get_ref().name), request, create::create).await
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> Reply<csi::DeleteVolumeResponse> {
        self.change(request.get_ref().volume_id.clone(), request, volume::delete).await
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Reply<csi::ControllerPublishVolumeResponse> {
        self.change(request.get_ref().volume_id.clone(), request, publish::publish).await
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Reply<csi::ControllerUnpublishVolumeResponse> {
        self.change(request.get_ref().volume_id.clone(), request, publish::unpublish).await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        self.change(request.get_ref().volume_id.clone(), request, volume::expand).await
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Reply<csi::ControllerModifyVolumeResponse> {
        self.change(request.get_ref().volume_id.clone(), request, volume::modify).await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        self.read(request, volume::validate).await
    }

    async fn list_volumes(&self, request: Request<csi::ListVolumesRequest>) -> Reply<csi::ListVolumesResponse> {
        self.read(request, listing::list).await
    }

    async fn controller_get_volume(
        &self,
        request: Request<csi::ControllerGetVolumeRequest>,
    ) -> Reply<csi::ControllerGetVolumeResponse> {
        self.read(request, listing::get).await
    }

    async fn get_capacity(&self, request: Request<csi::GetCapacityRequest>) -> Reply<csi::GetCapacityResponse> {
        self.read(request, pool::capacity).await
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        self.change(name_key(&request.get_ref().name), request, snapshot::create).await
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::DeleteSnapshotResponse> {
        self.change(request.get_ref().snapshot_id.clone(), request, snapshot::delete).await
    }

    async fn list_snapshots(&self, request: Request<csi::ListSnapshotsRequest>) -> Reply<csi::ListSnapshotsResponse> {
        self.read(request, snapshot::list).await
    }

    async fn get_snapshot(&self, request: Request<csi::GetSnapshotRequest>) -> Reply<csi::GetSnapshotResponse> {
        self.read(request, snapshot::get).await
    }
}

#[tonic::async_trait]
impl GroupController for Service {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<csi::GroupControllerGetCapabilitiesRequest>,
    ) -> Reply<csi::GroupControllerGetCapabilitiesResponse> {
        use csi::group_controller_service_capability::{Rpc, Type, rpc::Type as Supported};
        let rpc = Rpc { r#type: Supported::CreateDeleteGetVolumeGroupSnapshot.into() };
        let capabilities = vec![csi::GroupControllerServiceCapability { r#type: Some(Type::Rpc(rpc)) }];
        Ok(Response::new(csi::GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<csi::CreateVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::CreateVolumeGroupSnapshotResponse> {
        self.change(name_key(&request.get_ref().name), request, group_snapshot::create).await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<csi::DeleteVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::DeleteVolumeGroupSnapshotResponse> {
        self.change(request.get_ref().group_snapshot_id.clone(), request, group_snapshot::delete).await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<csi::GetVolumeGroupSnapshotRequest>,
    ) -> Reply<csi::GetVolumeGroupSnapshotResponse> {
        self.read(request, group_snapshot::get).await
    }
}
