//! A controller plugin for a test cluster, and shorthands for its requests.

use std::{collections::BTreeMap, fmt::Debug, path::PathBuf};

use pflex_csi::{
    cluster::ClusterOptions,
    controller,
    pb::{
        controller_client::ControllerClient,
        group_controller_client::GroupControllerClient,
        volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode},
        volume_content_source::{SnapshotSource, Type, VolumeSource},
        *,
    },
};
use serde_json::Value;
use tonic::{Code, Status, transport::Channel};

use crate::{csi::plugin::Plugin, kit::Cluster};

pub(crate) const MIB: i64 = 1 << 20;
pub(crate) const GIB: i64 = 1 << 30;

/// Makes a call whose other fields are empty: `call!(driver.delete_volume(DeleteVolumeRequest { volume_id }))`. The
/// calls of the GroupController service begin with `driver.groups`.
macro_rules! call {
    ($driver:ident.$method:ident($($request:tt)*)) => {
        call!($driver.controller.$method($($request)*))
    };
    ($driver:ident.$service:ident.$method:ident($request:ident { $($field:ident $(: $value:expr)?),* $(,)? })) => {{
        #[allow(clippy::needless_update, reason = "some calls set all fields")]
        let request = $request { $($field $(: $value)?,)* ..Default::default() };
        $driver.$service.clone().$method(request).await.map(tonic::Response::into_inner)
    }};
}
pub(crate) use call;

/// Dropping it kills the plugin.
pub(crate) struct Driver {
    pub(crate) controller: ControllerClient<Channel>,
    pub(crate) groups: GroupControllerClient<Channel>,
    _plugin: Plugin,
    _dir: tempfile::TempDir,
}

impl Driver {
    /// Starts a plugin with the rights of the cluster's owner.
    pub(crate) fn start(cluster: &Cluster, mdms: u16) -> Self {
        Self::start_with(cluster, mdms, None, None)
    }

    pub(crate) fn start_with(cluster: &Cluster, mdms: u16, key_file: Option<PathBuf>, tls: Option<PathBuf>) -> Self {
        let mdm = (0..mdms).map(|n| cluster.at(8001 + 10 * n).to_string().parse().unwrap()).collect();
        let cluster = ClusterOptions { mdm, tls, key_file };
        let dir = tempfile::tempdir().unwrap();
        let plugin = Plugin::start(dir.path().join("csi.sock"), |server, shutdown| {
            controller::run(controller::Options { server, cluster }, shutdown)
        });
        let channel = plugin.channel();
        let controller = ControllerClient::new(channel.clone());
        let groups = GroupControllerClient::new(channel);
        Self { controller, groups, _plugin: plugin, _dir: dir }
    }

    pub(crate) async fn create(&self, request: CreateVolumeRequest) -> Result<Volume, Status> {
        Ok(self.controller.clone().create_volume(request).await?.into_inner().volume.unwrap())
    }

    /// Creates a small raw block volume, and returns its id.
    pub(crate) async fn volume(&self, name: &str) -> String {
        self.create(request(name, 8 * MIB)).await.unwrap().volume_id
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<(), Status> {
        call!(self.delete_volume(DeleteVolumeRequest { volume_id: id.into() })).map(drop)
    }

    pub(crate) async fn status(&self, id: &str) -> Result<controller_get_volume_response::VolumeStatus, Status> {
        Ok(call!(self.controller_get_volume(ControllerGetVolumeRequest { volume_id: id.into() }))?.status.unwrap())
    }

    /// Returns the publish context's `readOnly`.
    pub(crate) async fn publish(&self, id: &str, node: &str, mode: Mode) -> Result<String, Status> {
        let reply = call!(self.controller_publish_volume(ControllerPublishVolumeRequest {
            volume_id: id.into(),
            node_id: node.into(),
            volume_capability: Some(block(mode)),
        }));
        Ok(reply?.publish_context["readOnly"].clone())
    }

    pub(crate) async fn unpublish(&self, id: &str, node: &str) -> Result<(), Status> {
        let volume_id = id.into();
        let node_id = node.into();
        call!(self.controller_unpublish_volume(ControllerUnpublishVolumeRequest { volume_id, node_id })).map(drop)
    }

    pub(crate) async fn snapshot(&self, name: &str, source: &str) -> Result<Snapshot, Status> {
        let name = name.into();
        let source_volume_id = source.into();
        Ok(call!(self.create_snapshot(CreateSnapshotRequest { name, source_volume_id }))?.snapshot.unwrap())
    }

    pub(crate) async fn delete_snapshot(&self, id: &str) -> Result<(), Status> {
        call!(self.delete_snapshot(DeleteSnapshotRequest { snapshot_id: id.into() })).map(drop)
    }
}

/// Returns a request for a raw block volume.
pub(crate) fn request(name: &str, required_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        volume_capabilities: vec![block(Mode::SingleNodeWriter)],
        ..Default::default()
    }
}

pub(crate) fn restore(name: &str, bytes: i64, snapshot: &str) -> CreateVolumeRequest {
    let source = Some(Type::Snapshot(SnapshotSource { snapshot_id: snapshot.into() }));
    CreateVolumeRequest { volume_content_source: Some(VolumeContentSource { r#type: source }), ..request(name, bytes) }
}

pub(crate) fn clone(name: &str, bytes: i64, volume: &str) -> CreateVolumeRequest {
    let source = Some(Type::Volume(VolumeSource { volume_id: volume.into() }));
    CreateVolumeRequest { volume_content_source: Some(VolumeContentSource { r#type: source }), ..request(name, bytes) }
}

pub(crate) fn with(parameters: &[(&str, &str)], request: CreateVolumeRequest) -> CreateVolumeRequest {
    CreateVolumeRequest { parameters: map(parameters), ..request }
}

pub(crate) fn limited(limit_bytes: i64, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.capacity_range.get_or_insert_default().limit_bytes = limit_bytes;
    request
}

pub(crate) fn block(mode: Mode) -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: mode.into() });
    VolumeCapability { access_type: Some(AccessType::Block(BlockVolume {})), access_mode }
}

pub(crate) fn mount(file_system: &str, mode: Mode) -> VolumeCapability {
    let mount = MountVolume { fs_type: file_system.into(), ..Default::default() };
    VolumeCapability { access_type: Some(AccessType::Mount(mount)), ..block(mode) }
}

pub(crate) fn map(entries: &[(&str, &str)]) -> BTreeMap<String, String> {
    entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns the same id in another cluster.
pub(crate) fn foreign(id: &str) -> String {
    format!("{}:{}", uuid::Uuid::from_u128(1), id.split_once(':').unwrap().1)
}

#[track_caller]
pub(crate) fn refused<T: Debug>(result: Result<T, Status>, code: Code, words: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == code && status.message().contains(words), "expected {code:?} with {words:?}: {status:?}");
}

pub(crate) fn show(cluster: &Cluster, volume: &str) -> Value {
    cluster.json(&format!("volume show {volume} -o json"))
}

pub(crate) fn exists(cluster: &Cluster, volume: &str) -> bool {
    let status = cluster.run("volume show", &[volume]).status.code();
    assert!(matches!(status, Some(0 | 3)), "{status:?}");
    status == Some(0)
}

pub(crate) fn label(cluster: &Cluster, volume: &str, key: &str) -> Option<String> {
    let rows = cluster.json(&format!("label list volume {volume} -o json"));
    let row = rows.as_array().unwrap().iter().find(|row| row["key"] == key)?;
    row["value"].as_str().map(ToOwned::to_owned)
}
