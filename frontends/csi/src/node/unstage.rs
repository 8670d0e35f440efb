//! NodeUnstageVolume, and the removal of stale mounts and devices.

use std::time::Duration;

use pflex_proto::pb::Attachment;
use tonic::{Code, Status};
use tracing::info;

use super::{
    Deadline, Volume,
    attachments::has_failed,
    device::Device,
    mounts::{MountTable, remove_mount_point},
    record::Record,
};
use crate::handle::Handle;

/// How long a device may stay busy after its unmount. A container that is starting briefly has a copy of all mounts.
const BUSY_TIMEOUT: Duration = Duration::from_secs(3);

impl Volume {
    pub(super) async fn unstage(self, handle: Handle, path: String) -> Result<(), Status> {
        if let Some(record) = self.node.records.find(handle)?.filter(|record| record.staging_path == path) {
            self.remove(&record).await?;
            info!(volume = %handle, path, "volume unstaged");
        }
        Ok(())
    }

    /// Removes everything that this node has of the volume.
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

    async fn unmount_all(&self, record: &Record, is_stale: bool) -> Result<(), Status> {
        let mounts = MountTable::read()?;
        for target in record.targets.keys().filter(|target| mounts.is_in_use(target)) {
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

/// A container that binds the host's root without propagation, as monitoring agents do, keeps a copy of each mount that
/// existed at its start. The kernel unmounts such copies when their mount point is removed.
fn drop_leaked_mounts(path: &str) {
    if let Ok(dir) = std::fs::metadata(path)
        && std::fs::remove_dir(path).is_ok()
    {
        // The directory belongs to the kubelet, which is about to remove it and accepts that it is missing.
        let _ = std::fs::create_dir(path).and_then(|()| std::fs::set_permissions(path, dir.permissions()));
    }
}
