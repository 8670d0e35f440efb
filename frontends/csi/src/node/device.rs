//! An attachment's block device, held open.
//!
//! The kernel gives the number of a failed device to the next volume as soon as nothing has it open. Holding it open
//! ensures that a program which is given its path cannot reach another volume.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pflex_proto::pb::Attachment;
use tonic::Status;

use super::{Node, blocking, cannot};

pub(super) struct Device {
    file: File,
    /// Like `/dev/nbd0p1`.
    pub(super) path: String,
    pub(super) number: u64,
    /// Differs between any two attachments of a volume during one boot.
    pub(super) attachment_id: String,
}

impl Device {
    pub(super) async fn open(node: &Node, attachment: &Attachment) -> Result<Self, Status> {
        let link = node.attachments.link(attachment);
        let path = attachment.device.clone();
        let failed = |link: PathBuf, error| Status::unavailable(format!("cannot open {}: {error}", link.display()));
        blocking(move || Self::open_link(&link, path).map_err(|error| failed(link, error))).await
    }

    pub(super) fn size(&self) -> Result<u64, Status> {
        (&self.file).seek(SeekFrom::End(0)).map_err(cannot("get the size of", &self.path))
    }

    /// The attach service creates the link for each attachment, and removes it before the device's number is freed.
    fn open_link(link: &Path, path: String) -> io::Result<Self> {
        let identify = || {
            let link = link.symlink_metadata()?;
            io::Result::Ok(format!("{path} {} {}.{:09}", link.ino(), link.mtime(), link.mtime_nsec()))
        };
        let attachment_id = identify()?;
        let file = File::open(link)?;
        let number = file.metadata()?.rdev();
        if identify()? != attachment_id || std::fs::metadata(&path)?.rdev() != number {
            return Err(io::Error::other("the device has just been replaced"));
        }
        Ok(Self { file, path, number, attachment_id })
    }
}
