//! NodeStageVolume: gives the client the volume's key, attaches the volume, and mounts its file system.

use std::time::Duration;

use pflex_proto::pb::{Attachment, AttachmentState, MappedVolumeInfo};
use tonic::{Code, Status};
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::{
    Deadline, LockedVolume,
    attachments::has_failed,
    device::Device,
    file_system::is_writable,
    format::Content,
    key_file::Secret,
    mounts::{MountTable, create_mount_point, require_shared_parent},
    record::{Access, Record},
};
use crate::{capability::FileSystem, handle::Handle};

/// How long a call waits for a paused attachment to become active, or to turn out to be stale.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A lookup makes the client reload its key file, but a periodic reload of the old file can race with it.
const KEY_ATTEMPTS: usize = 3;

/// A validated NodeStageVolume request.
pub(super) struct StageRequest {
    pub(super) handle: Handle,
    pub(super) path: String,
    pub(super) access: Access,
    pub(super) file_system: Option<FileSystem>,
    /// The entry `key` of the Secret.
    pub(super) key: Option<Zeroizing<String>>,
}

impl LockedVolume {
    pub(super) async fn stage(self, request: StageRequest) -> Result<(), Status> {
        let Err(status) = self.try_stage(&request).await else { return Ok(()) };
        // After UNAVAILABLE the kubelet repeats the call or unstages. After most errors it does no cleanup.
        let undone = match self.node.records.load(self.id)? {
            None => self.node.key_file.remove(self.id),
            Some(record) if record.is_staged || record.handle() != request.handle => Ok(()),
            Some(_) if status.code() == Code::Unavailable => Ok(()),
            Some(record) => self.remove(&record).await,
        };
        if let Err(error) = undone {
            warn!(volume = %request.handle, error = error.message(), "cannot clean up after a failed stage");
        }
        Err(status)
    }

    async fn try_stage(&self, request: &StageRequest) -> Result<(), Status> {
        require_shared_parent(&request.path)?;
        let volume = self.unlock(request).await?;
        let (mut record, attachment) = match self.find_current(request).await? {
            Some(current) => current,
            None => self.attach(request).await?,
        };
        let before = record.clone();
        if !request.access.block {
            let device = Device::open(&self.node, &attachment).await?;
            self.stage_file_system(&mut record, (&device, &volume), request.file_system).await?;
        }
        record.is_staged = true;
        if record != before {
            self.node.records.save(&record).await?;
            info!(volume = volume.name, device = attachment.device, path = request.path, "volume staged");
        }
        Ok(())
    }

    /// Waits for the mapping, and gives the client the keys of an encrypted volume. The request's own Secret must open
    /// the volume, even if the client already has the key for another claim.
    async fn unlock(&self, request: &StageRequest) -> Result<MappedVolumeInfo, Status> {
        let sdc = &self.node.sdc;
        let key_file = &self.node.key_file;
        let wrong_key = || {
            Status::invalid_argument(
                "the key in the node-stage Secret does not open it; use the key with which it was created or rotated",
            )
        };
        if let Some(volume) = sdc.wait_for_mapping(request.handle).await? {
            if !volume.wrapped_key.is_empty() {
                let secret = Some(Secret::parse(request.key.as_ref())?).filter(|it| it.opens(&volume.wrapped_key));
                key_file.add(self.id, &secret.ok_or_else(wrong_key)?)?;
            }
            return Ok(volume);
        }
        // The client shows the wrapped key only once it can open the volume.
        let secret = Secret::parse(request.key.as_ref())?;
        key_file.add(self.id, &secret)?;
        for _ in 0..KEY_ATTEMPTS {
            let volume = sdc.wait_for_mapping(request.handle).await?;
            if let Some(volume) = volume.filter(|volume| secret.opens(&volume.wrapped_key)) {
                return Ok(volume);
            }
        }
        key_file.remove(self.id)?;
        Err(wrong_key())
    }

    /// Returns the record and the active attachment of an earlier call with the same arguments. Removes stale ones.
    async fn find_current(&self, request: &StageRequest) -> Result<Option<(Record, Attachment)>, Status> {
        let attachment = self.settled_attachment().await?.filter(|attachment| !has_failed(attachment));
        let record = self.node.records.load(self.id)?;
        let (record, attachment) = match (record, attachment) {
            (None, None) => return Ok(None),
            (Some(record), None) => return self.tear_down(&record).await.map(|()| None),
            (Some(record), Some(attachment)) if record.handle() == request.handle && record.owns(&attachment) => {
                (record, attachment)
            }
            (_, Some(Attachment { path, .. })) => {
                let message = format!("it was attached as {path} without the driver; run `pflex volume detach`");
                return Err(Status::failed_precondition(message));
            }
        };
        let path = &record.staging_path;
        let is_same = record.access == request.access;
        if !record.is_staged && (*path != request.path || !is_same) {
            self.tear_down(&record).await.map(|()| None)
        } else if *path != request.path {
            Err(Status::failed_precondition(format!("it is already staged at {path}")))
        } else if record.is_staged && !(is_same && record.matches(request.file_system)) {
            let what = "volume mode, access mode, file system or mount options";
            Err(Status::already_exists(format!("it is already staged at {path} with another {what}")))
        } else {
            Ok(Some((record, attachment)))
        }
    }

    /// Returns the volume's attachment once it is active or has failed.
    async fn settled_attachment(&self) -> Result<Option<Attachment>, Status> {
        let deadline = Deadline::after(PAUSE_TIMEOUT);
        loop {
            match self.node.attachments.find(self.id).await? {
                Some(paused) if paused.state() == AttachmentState::Paused => {
                    if !deadline.wait().await {
                        return Err(Status::unavailable(format!("its IO is paused: {}", paused.reason)));
                    }
                }
                settled => return Ok(settled),
            }
        }
    }

    async fn attach(&self, request: &StageRequest) -> Result<(Record, Attachment), Status> {
        if MountTable::read()?.at(&request.path).is_some() {
            return Err(Status::already_exists(format!("something else is mounted at {}", request.path)));
        }
        let record = Record::new(request.handle, request.path.clone(), request.access.clone());
        self.node.records.save(&record).await?;
        let attachment = self.node.attachments.attach(&record).await?;
        Ok((record, attachment))
    }

    async fn stage_file_system(
        &self,
        record: &mut Record,
        (device, volume): (&Device, &MappedVolumeInfo),
        requested: Option<FileSystem>,
    ) -> Result<(), Status> {
        let mounts = MountTable::read()?;
        let mounted = mounts.at(&record.staging_path).map(|mount| mount.device);
        if mounted.is_some_and(|mounted| mounted != device.number) {
            return Err(Status::already_exists(format!("something else is mounted at {}", record.staging_path)));
        } else if mounted.is_some() && record.is_staged {
            return Ok(());
        }
        let content = self.find_or_format(record, (device, volume), requested).await?;
        let (Content::Existing(file_system) | Content::Created(file_system)) = content;
        record.file_system = Some(file_system.as_str().to_owned());
        let may_grow = matches!(content, Content::Existing(_)) && is_writable(record);
        if may_grow && file_system == FileSystem::Ext4 && !mounts.has_device(device.number) {
            self.check_ext4(device).await?;
        }
        if mounted.is_none() {
            create_mount_point(&record.staging_path, false)?;
            self.mount_staging_path(record, file_system, device).await?;
        }
        if may_grow {
            self.grow_at_stage(record, device).await?;
        }
        Ok(())
    }
}
