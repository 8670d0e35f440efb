//! A read-only view of a writable block volume.
//!
//! A read-only bind mount of a device node does not stop writes to the device, so read-only targets get a read-only
//! loop device on top of it. The loop device is recognised by its size limit: a random number, far above any volume's
//! size, that is recorded before the device is created. Unlike a device number, it is never reused.

use tonic::Status;

use super::{LockedVolume, device::Device, record::Record};

/// The lowest tag, in sectors: 1 EiB.
const MIN_TAG_SECTORS: u64 = 1 << 51;

impl LockedVolume {
    /// Returns the path of the volume's read-only loop device, which is created if necessary.
    pub(super) async fn read_only_device(&self, record: &mut Record, device: &Device) -> Result<String, Status> {
        if let Some(existing) = find(record) {
            return Ok(existing);
        }
        let tag = (MIN_TAG_SECTORS + rand::random::<u64>() % MIN_TAG_SECTORS) * 512;
        record.read_only_tag = Some(tag);
        self.node.records.save(record).await?;
        let limit = format!("--sizelimit={tag}");
        self.commands.run("losetup", &["--find", "--read-only", "--direct-io=on", &limit, &device.path]).await?;
        find(record).ok_or_else(|| Status::internal("the new loop device is not in /sys/block"))
    }

    pub(super) async fn grow_read_only_device(&self, record: &Record) -> Result<(), Status> {
        let Some(device) = find(record) else { return Ok(()) };
        self.commands.run("losetup", &["--set-capacity", &device]).await.map(drop)
    }

    pub(super) async fn remove_read_only_device(&self, record: &Record) -> Result<(), Status> {
        let Some(device) = find(record) else { return Ok(()) };
        self.commands.run("losetup", &["--detach", &device]).await.map(drop)
    }
}

/// Returns the path of the volume's read-only loop device, if it has one.
pub(super) fn find(record: &Record) -> Option<String> {
    let tag = record.read_only_tag?.to_string();
    let has_tag = |disk: &std::fs::DirEntry| {
        std::fs::read_to_string(disk.path().join("loop/sizelimit")).is_ok_and(|limit| limit.trim() == tag)
    };
    let disk = std::fs::read_dir("/sys/block").ok()?.flatten().find(has_tag)?;
    Some(format!("/dev/{}", disk.file_name().display()))
}
