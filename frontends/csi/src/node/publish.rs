//! NodePublishVolume and NodeUnpublishVolume: the bind mounts through which pods reach a staged volume.

use tonic::Status;
use tracing::info;

use super::{
    LockedVolume,
    attachments::{RESTAGE, has_failed},
    device::Device,
    mounts::{MountTable, create_mount_point, remove_mount_point, require_shared_parent},
    record::{Record, Target},
};
use crate::{capability::FileSystem, handle::Handle};

/// The maximum number of targets of one volume, which bounds its record. A node runs 110 pods by default.
const MAX_TARGETS: usize = 4096;

/// A validated NodePublishVolume request.
pub(super) struct PublishRequest {
    pub(super) handle: Handle,
    pub(super) staging_path: String,
    pub(super) path: String,
    pub(super) block: bool,
    pub(super) file_system: Option<FileSystem>,
    pub(super) target: Target,
}

impl LockedVolume {
    pub(super) async fn publish(self, request: PublishRequest) -> Result<(), Status> {
        let PublishRequest { handle, staging_path, path, target, .. } = &request;
        let not_staged = || Status::failed_precondition(format!("it is not staged at {staging_path}; {RESTAGE}"));
        let record = self.node.records.find(*handle)?;
        let record = record.filter(|record| record.is_staged && record.staging_path == *staging_path);
        let mut record = record.ok_or_else(not_staged)?;
        let device = Device::open(&self.node, &self.node.attachments.usable(&record).await?).await?;
        let mounts = MountTable::read()?;
        record.targets.retain(|path, _| mounts.is_in_use(path));
        if is_published(&record, &request)? {
            return Ok(());
        } else if mounts.is_in_use(path) {
            return Err(Status::already_exists(format!("something else is mounted at {path}")));
        } else if !request.block && mounts.at(staging_path).is_none_or(|mount| mount.device != device.number) {
            // Binding the bare directory would let the pod write to the node's own disk.
            return Err(not_staged());
        }
        require_shared_parent(path)?;
        record.targets.insert(path.clone(), *target);
        self.node.records.save(&record).await?;
        // Remove the placeholder of a stale mount, if there is one.
        self.unmount(path, true).await?;
        create_mount_point(path, request.block)?;
        let bound = self.bind(&mut record, &device, &request).await;
        match bound {
            Ok(()) => info!(volume = %handle, path, read_only = target.read_only, "volume published"),
            Err(_) => self.unmount(path, true).await.and_then(|()| remove_mount_point(path))?,
        }
        bound
    }

    pub(super) async fn unpublish(self, handle: Handle, path: String) -> Result<(), Status> {
        let record = self.node.records.find(handle)?.filter(|record| record.targets.contains_key(&path));
        let Some(mut record) = record else {
            // Clean up after garbage collection, a reboot or a lost record, unless another volume uses the path.
            if !self.node.records.any_has_path(&path)? {
                self.unmount(&path, !MountTable::read()?.is_in_use(&path)).await?;
                remove_mount_point(&path)?;
            }
            return Ok(());
        };
        if let Err(busy) = self.unmount(&path, false).await {
            if !self.node.attachments.of(&record).await?.as_ref().is_none_or(has_failed) {
                return Err(busy);
            }
            self.unmount(&path, true).await?;
        }
        remove_mount_point(&path)?;
        record.targets.remove(&path);
        info!(volume = %handle, path, "volume unpublished");
        self.node.records.save(&record).await
    }

    async fn bind(&self, record: &mut Record, device: &Device, request: &PublishRequest) -> Result<(), Status> {
        let source = match (request.block, request.target.read_only && !record.access.read_only) {
            (true, true) => self.read_only_device(record, device).await?,
            (true, false) => device.path.clone(),
            (false, true) => return self.bind_read_only(&record.staging_path, &request.path).await,
            (false, false) => record.staging_path.clone(),
        };
        self.mount(&["--bind", &source, &request.path]).await
    }
}

/// Whether the request repeats an earlier one. Fails if it conflicts with how the volume is staged or published.
fn is_published(record: &Record, request: &PublishRequest) -> Result<bool, Status> {
    let is_compatible = record.access.block == request.block && record.matches(request.file_system);
    if let Some(existing) = record.targets.get(&request.path) {
        let conflict = || Status::already_exists(format!("it is published at {} with other options", request.path));
        return if is_compatible && *existing == request.target { Ok(true) } else { Err(conflict()) };
    }
    let rival = record.targets.iter().find(|(_, other)| other.exclusive || request.target.exclusive);
    if !is_compatible {
        let staged = record.file_system.as_deref().unwrap_or("a block device");
        Err(Status::failed_precondition(format!("it is staged as {staged}, which is not what the request asks for")))
    } else if record.access.read_only && !request.target.read_only {
        Err(Status::failed_precondition("it is staged read-only; set `readOnly` in the pod's volume"))
    } else if let Some((other, _)) = rival {
        Err(Status::failed_precondition(format!("its access mode allows one pod, and it is published at {other}")))
    } else if record.targets.len() >= MAX_TARGETS {
        Err(Status::resource_exhausted(format!("it is published at {MAX_TARGETS} paths, the limit")))
    } else {
        Ok(false)
    }
}
