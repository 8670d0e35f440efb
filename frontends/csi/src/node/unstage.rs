//! NodeUnstageVolume, and the removal of stale mounts and devices.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use pflex_proto::pb::Attachment;
use tonic::{Code, Status};
use tracing::info;

use super::{
    Deadline, LockedVolume,
    attachments::has_failed,
    device::Device,
    mounts::{MountTable, drop_leaked_mounts, remove_mount_point},
    record::{Access, Record},
};
use crate::handle::Handle;

/// How long a device may stay busy after its unmount. A container that is starting briefly has a copy of all mounts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);

impl LockedVolume {
    pub(super) async fn unstage(self, handle: Handle, path: String) -> Result<(), Status> {
        let record = match self.node.records.load(self.id)? {
            None => self.recover_record(handle, &path).await?,
            Some(record) => Some(record).filter(|record| record.handle() == handle && record.staging_path == path),
        };
        if let Some(record) = record {
            self.remove(&record).await?;
            info!(volume = %handle, path, "volume unstaged");
        }
        Ok(())
    }

    /// Removes the volume's mounts, device, record and keys from this node.
    pub(super) async fn remove(&self, record: &Record) -> Result<(), Status> {
        self.tear_down(record).await?;
        self.node.key_file.remove(self.id)
    }

    /// Removes the volume's mounts, device and record. Unless the device is stale, it refuses while they are in use.
    pub(super) async fn tear_down(&self, record: &Record) -> Result<(), Status> {
        if record.is_of_this_boot() {
            let attachment = self.node.attachments.of(record).await?;
            let usable = attachment.as_ref().filter(|attachment| !has_failed(attachment));
            self.unmount_all(record, usable.is_none()).await?;
            if let Some(usable) = usable.filter(|_| record.formatting.is_some()) {
                self.undo_incomplete_format(record, &Device::open(&self.node, usable).await?).await?;
            }
            if let Some(attachment) = &attachment {
                self.detach(record, attachment).await?;
            }
        }
        self.node.records.remove(self.id)
    }

    /// Replaces the lost record of a volume that is mounted at `path`. If the mount stayed, Kubernetes would unmap the
    /// volume with writes still in the page cache.
    async fn recover_record(&self, handle: Handle, path: &str) -> Result<Option<Record>, Status> {
        let Some(mounted) = MountTable::read()?.at(path).map(|mount| mount.device) else { return Ok(None) };
        if self.node.records.any_has_path(path)? {
            return Ok(None);
        }
        let is_mounted = |device: &str| std::fs::metadata(device).is_ok_and(|node| node.rdev() == mounted);
        if self.node.attachments.find(self.id).await?.is_some_and(|it| !has_failed(&it) && !is_mounted(&it.device)) {
            // The mount is of an earlier device, so the current attachment is not the plugin's.
            return self.unmount(path, false).await.map(|()| None);
        }
        let access = Access { block: false, read_only: false, shared: false, mount_options: Vec::new() };
        let record = Record::new(handle, path.to_owned(), access);
        self.node.records.save(&record).await?;
        Ok(Some(record))
    }

    async fn unmount_all(&self, record: &Record, is_stale: bool) -> Result<(), Status> {
        let mounts = MountTable::read()?;
        // An earlier attempt may have ended between the unmount and the placeholder.
        let is_bare = |target: &str| is_stale && mounts.at(target).is_none() && Path::new(target).is_dir();
        for target in record.targets.keys().filter(|target| mounts.is_in_use(target) || is_bare(target)) {
            if !is_stale {
                return Err(Status::failed_precondition(format!("it is still published at {target}")));
            }
            // The target's pod may still exist.
            self.unmount(target, true).await?;
            if record.access.block { remove_mount_point(target)? } else { self.mount_placeholder(target).await? }
        }
        self.remove_temporary_mount().await?;
        self.remove_read_only_device(record).await?;
        if record.access.block { Ok(()) } else { self.unmount(&record.staging_path, is_stale).await }
    }

    async fn detach(&self, record: &Record, attachment: &Attachment) -> Result<(), Status> {
        let deadline = Deadline::after(BUSY_TIMEOUT);
        loop {
            match self.node.attachments.detach(attachment).await {
                Err(busy) if busy.code() == Code::FailedPrecondition && deadline.wait().await => {
                    drop_leaked_mounts(&record.staging_path);
                }
                outcome => return outcome,
            }
        }
    }
}
