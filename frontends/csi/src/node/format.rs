//! Decides whether a volume may be formatted, and formats it.
//!
//! `blkid` reports "no file system" also for a device that it cannot read, so its answer is never enough. A volume is
//! formatted only in two cases:
//!
//! - The storage servers confirm that it holds no data.
//! - The record has the marker `formatting` of the current attachment. The marker is saved after that confirmation and
//!   removed before the first mount, so the volume holds only the writes of an interrupted `mkfs`. Using the volume on
//!   another node needs an unmap, which ends the attachment and thereby voids the marker.

use pflex_common::display::size::format_size;
use pflex_proto::pb::MappedVolumeInfo;
use tonic::Status;
use tracing::info;

use super::{LockedVolume, device::Device, record::Record};
use crate::capability::FileSystem;

/// The exit status with which `blkid` says that it has recognised nothing.
const NOTHING_FOUND: i32 = 2;

/// What is on a volume.
pub(super) enum Content {
    Existing(FileSystem),
    Created(FileSystem),
}

impl LockedVolume {
    /// Finds the volume's file system, or creates it.
    pub(super) async fn find_or_format(
        &self,
        record: &mut Record,
        (device, volume): (&Device, &MappedVolumeInfo),
        requested: Option<FileSystem>,
    ) -> Result<Content, Status> {
        let is_retry = is_half_formatted(record, device);
        if !is_retry && let Some(found) = self.probe(device).await? {
            return accept(&found, requested).map(Content::Existing);
        }
        let refuse = |cause: &str| Err(Status::failed_precondition(format!("it has no file system, and {cause}")));
        let file_system = requested.unwrap_or(self.node.default_file_system);
        if !is_retry && !self.node.sdc.is_blank(volume).await? {
            return Err(Status::failed_precondition(
                "no file system is recognised on it, but it holds data or a server did not answer, so it is not \
                 formatted; see `pflex status`, inspect it with `volumeMode: Block`, or replace the claim if it is new",
            ));
        } else if record.access.read_only {
            return refuse("a read-only volume is not formatted; use it read-write first");
        } else if volume.other_writers > 0 {
            return refuse("another client may be writing to it; unmap it there");
        } else if volume.size_bytes < file_system.minimum_bytes() {
            let minimum = format_size(file_system.minimum_bytes());
            return refuse(&format!("{} needs at least {minimum}; expand the claim", file_system.as_str()));
        }
        record.formatting = Some(device.attachment_id.clone());
        self.node.records.save(record).await?;
        self.mkfs(file_system, device, !is_retry).await?;
        record.formatting = None;
        self.node.records.save(record).await?;
        info!(volume = volume.name, file_system = file_system.as_str(), "volume formatted");
        Ok(Content::Created(file_system))
    }

    /// Makes a volume blank again if `mkfs` did not finish. A detach voids the marker, so no node could format it.
    pub(super) async fn undo_incomplete_format(&self, record: &Record, device: &Device) -> Result<(), Status> {
        if is_half_formatted(record, device) {
            self.commands.run("blkdiscard", &["--force", &device.path]).await?;
        }
        Ok(())
    }

    /// Returns the type of the file system, partition table or other signature on the device.
    async fn probe(&self, device: &Device) -> Result<Option<String>, Status> {
        let output = self.commands.output("blkid", &["--probe", "--output", "export", &device.path]).await?;
        let table = output.field("PTTYPE", '=').map(|table| format!("a {table} partition table"));
        match output.status.code() {
            Some(0 | NOTHING_FOUND) => Ok(output.field("TYPE", '=').map(str::to_owned).or(table)),
            _ => Err(Status::internal(output.failure())),
        }
    }

    /// Creates the file system with as few writes as possible, which is fast and keeps the volume thin.
    async fn mkfs(&self, file_system: FileSystem, device: &Device, is_blank: bool) -> Result<(), Status> {
        let path = device.path.as_str();
        let made = match file_system {
            FileSystem::Ext4 => {
                let zeros = if is_blank { "assume_storage_prezeroed=1" } else { "lazy_itable_init=1" };
                let extended = format!("nodiscard,{zeros}");
                self.commands.run("mkfs.ext4", &["-q", "-F", "-b", "4096", "-m", "0", "-E", &extended, path]).await
            }
            FileSystem::Xfs => self.commands.run("mkfs.xfs", &["-q", "-f", "-K", "-s", "size=4096", path]).await,
        };
        made.map(drop)
    }
}

fn is_half_formatted(record: &Record, device: &Device) -> bool {
    record.is_of_this_boot() && record.formatting.as_ref() == Some(&device.attachment_id)
}

fn accept(found: &str, requested: Option<FileSystem>) -> Result<FileSystem, Status> {
    let message = match (FileSystem::from_word(found), requested) {
        (Some(known), Some(requested)) if known != requested => {
            format!(
                "it holds {found}, not {}; use a StorageClass or PersistentVolume with that fsType",
                requested.as_str()
            )
        }
        (Some(known), _) => return Ok(known),
        (None, _) => format!("it holds {found}, which the driver does not mount; use `volumeMode: Block`"),
    };
    Err(Status::failed_precondition(message))
}
