//! Checks, mounts and grows ext4 and XFS.

use tonic::{Code, Status};
use tracing::{info, warn};

use super::{
    LockedVolume,
    commands::Output,
    device::Device,
    mounts::{MountTable, drop_leaked_mounts},
    record::Record,
};
use crate::capability::FileSystem;

impl LockedVolume {
    /// Replays the journal of an unmounted ext4, and repairs what is safe to repair.
    pub(super) async fn check_ext4(&self, device: &Device) -> Result<(), Status> {
        self.e2fsck("-p", device).await
    }

    /// Grows a writable file system that was just mounted. Offline growth needs no CAP_SYS_RESOURCE, but is the last
    /// resort: it has no journal, so an interruption can damage the file system.
    pub(super) async fn grow_at_stage(&self, record: &Record, device: &Device) -> Result<(), Status> {
        match self.grow_online(record, device).await {
            Err(refused) if refused.code() == Code::FailedPrecondition => {}
            outcome => return outcome,
        }
        self.unmount(&record.staging_path, false).await?;
        drop_leaked_mounts(&record.staging_path);
        if !MountTable::read()?.has_device(device.number) {
            // `resize2fs` insists on a full check.
            self.e2fsck("-fp", device).await?;
            self.commands.run("resize2fs", &[&device.path]).await?;
            info!(device = device.path, "ext4 was grown offline to the size of the volume");
        }
        self.mount_staging_path(record, FileSystem::Ext4, device).await
    }

    pub(super) async fn mount_staging_path(
        &self,
        record: &Record,
        file_system: FileSystem,
        device: &Device,
    ) -> Result<(), Status> {
        // A clone has the UUID of its source.
        let required = [(file_system == FileSystem::Xfs).then_some("nouuid"), record.access.read_only.then_some("ro")];
        let requested = record.access.mount_options.iter().map(String::as_str);
        let options: Vec<_> = ["defaults"].into_iter().chain(requested).chain(required.into_iter().flatten()).collect();
        let arguments = ["-t", file_system.as_str(), "-o", &options.join(","), &device.path, &record.staging_path];
        let Err(status) = self.mount(&arguments).await else { return Ok(()) };
        if record.access.read_only && status.message().to_lowercase().contains("read-only") {
            // Skipping the replay by default would silently hide data that applications have synced.
            return Err(Status::failed_precondition(
                "its journal needs a replay, as in any copy of a mounted volume, and the volume is read-only; mount it \
                 read-write once, or copy the source while it is unmounted, or add `norecovery` to the mountOptions \
                 and accept that recent writes are missing",
            ));
        }
        Err(Status::internal(format!("{}; check the mountOptions and the node's kernel log", status.message())))
    }

    /// Grows a mounted file system to the device's size, unless it has that size. FAILED_PRECONDITION means that it
    /// is read-only, or an ext4 that can only grow offline.
    pub(super) async fn grow_online(&self, record: &Record, device: &Device) -> Result<(), Status> {
        let (program, can_grow, arguments) = match record.file_system() {
            Some(FileSystem::Ext4) => ("resize2fs", self.ext4_can_grow(device).await?, vec![device.path.as_str()]),
            Some(FileSystem::Xfs) => {
                ("xfs_growfs", self.xfs_can_grow(record, device).await?, vec!["-d", &record.staging_path])
            }
            None => return Ok(()),
        };
        if !can_grow {
            return Ok(());
        } else if !is_writable(record) {
            return Err(Status::failed_precondition("it is mounted read-only; it grows at its next read-write mount"));
        }
        let output = self.commands.output(program, &arguments).await?;
        if output.status.success() {
            info!(device = device.path, "the file system was grown to the size of the volume");
            Ok(())
        } else if program == "resize2fs" && output.text.contains("Permission denied to resize") {
            Err(Status::failed_precondition(
                "the kernel refuses to grow the mounted ext4, which needs CAP_SYS_RESOURCE and a file system without \
                 errors; it grows when all its pods on this node are stopped and started again",
            ))
        } else {
            Err(Status::internal(output.failure()))
        }
    }

    async fn xfs_can_grow(&self, record: &Record, device: &Device) -> Result<bool, Status> {
        let geometry = self.commands.output("xfs_growfs", &["-n", &record.staging_path]).await?;
        // The line reads `data = bsize=4096 blocks=81920, imaxpct=25`.
        let line = geometry.text.lines().find(|line| line.starts_with("data ")).unwrap_or_default();
        let number = |key| line.split([' ', ',']).find_map(|word| word.strip_prefix(key)?.parse::<u64>().ok());
        let (block_bytes, blocks) =
            number("bsize=").zip(number("blocks=")).ok_or_else(|| Status::internal(geometry.failure()))?;
        Ok(device.size()?.checked_div(block_bytes) > Some(blocks))
    }

    async fn e2fsck(&self, flags: &str, device: &Device) -> Result<(), Status> {
        let output = self.commands.output("e2fsck", &[flags, &device.path]).await?;
        match output.status.code() {
            Some(0) => {}
            Some(1..=3) => warn!(device = device.path, output = output.text, "e2fsck has repaired the file system"),
            _ => {
                let remedy = "if the file system is damaged, take a snapshot and run e2fsck on the volume by hand";
                return Err(Status::failed_precondition(format!("{}; {remedy}", output.failure())));
            }
        }
        Ok(())
    }

    async fn ext4_can_grow(&self, device: &Device) -> Result<bool, Status> {
        let superblock = self.commands.output("dumpe2fs", &["-h", &device.path]).await?;
        has_room(&superblock, device.size()?).ok_or_else(|| Status::internal(superblock.failure()))
    }
}

/// Whether the volume is mounted so that its file system can be changed.
pub(super) fn is_writable(record: &Record) -> bool {
    let mut options = record.access.mount_options.iter().flat_map(|options| options.split(','));
    !record.access.read_only && options.rfind(|option| matches!(*option, "ro" | "rw")) != Some("ro")
}

/// Whether ext4 can use more of the device. ext4 omits a last block group that is too small for its own metadata.
fn has_room(superblock: &Output, device_bytes: u64) -> Option<bool> {
    /// Two bitmaps, a superblock, and the 50 data blocks that e2fsprogs demands.
    const FIXED_BLOCKS: u64 = 53;
    const DESCRIPTOR_BYTES: u64 = 64;
    let number = |key| superblock.field(key, ':')?.parse::<u64>().ok();
    let blocks = number("Block count")?;
    let block_bytes = number("Block size").filter(|size| *size > 0)?;
    let group_blocks = number("Blocks per group").filter(|blocks| *blocks > 0)?;
    let unused = (device_bytes / block_bytes).saturating_sub(blocks);
    if !blocks.saturating_sub(number("First block")?).is_multiple_of(group_blocks) {
        return Some(unused > 0);
    }
    let descriptors = ((blocks / group_blocks + 1) * DESCRIPTOR_BYTES).div_ceil(block_bytes);
    let tables = number("Inode blocks per group")? + number("Reserved GDT blocks").unwrap_or(0);
    Some(unused >= FIXED_BLOCKS + descriptors + tables)
}
