//! Tells what a disk holds, for `pflex setup`. It only reads and claims nothing, so the disk may be in service.

use std::{fs::File, io, num::NonZeroU64, os::unix::fs::FileExt as _, path::Path};

use pflex_proto::ids::DeviceUuid;
use rustix::fs::{Advice, fadvise};

use crate::{
    device::{ALIGNMENT, FileConfig},
    store::{OpenError, Superblock, header_owner},
};

/// What a raw disk or an existing file holds.
#[derive(Clone, Copy, Debug)]
pub enum DiskContent {
    /// A raw disk that a server may format.
    Blank,
    /// A device of some cluster.
    Device(Superblock),
    /// Anything else.
    Other,
}

impl DiskContent {
    /// Reads the start and the end of a disk.
    ///
    /// # Errors
    /// If it cannot be read, or is a device that is damaged or of a newer format.
    pub fn read(path: &Path) -> Result<Self, OpenError> {
        let files = FileConfig::default_layout(path);
        let front = files.journal_path.as_deref().unwrap_or(path);
        let failed = |source| OpenError::File { action: "read", path: front.to_owned(), source };
        let file = File::open(front).map_err(failed)?;
        // Without the first copy the server uses the second, and rewrites the first.
        let from_second = || crate::store::inspect(&files).map(Self::Device);
        let block = match read_block(&file, 0) {
            Ok(block) => block,
            Err(error) => return from_second().map_err(|_| failed(error)),
        };
        let has_journal = || read_block(&file, Superblock::JOURNAL_OFFSET).is_ok_and(|it| header_owner(&it).is_some());
        match Superblock::from_first_block(&block) {
            Ok(superblock) => Ok(Self::Device(superblock)),
            Err(OpenError::NotFormatted) if files.journal_path.is_none() && super::is_blank(path)? => Ok(Self::Blank),
            Err(OpenError::NotFormatted) if has_journal() => Ok(from_second().unwrap_or(Self::Other)),
            Err(OpenError::NotFormatted) => Ok(Self::Other),
            // `wipefs` breaks its checksum.
            Err(OpenError::Damaged { .. }) => from_second(),
            Err(error) => Err(error),
        }
    }
}

/// Returns the device that the superblock or the journal at `path` names. The device may be open.
pub(super) fn uuid_on(path: &Path) -> Option<DeviceUuid> {
    let files = FileConfig::default_layout(path);
    let front = File::open(files.journal_path.as_deref().unwrap_or(path)).ok().filter(|_| path.exists())?;
    let by_superblock = read_block(&front, 0).ok().and_then(|block| Superblock::from_first_block(&block).ok());
    let by_journal = || header_owner(&read_block(&front, Superblock::JOURNAL_OFFSET).ok()?);
    by_superblock.map(|superblock| superblock.uuid).or_else(by_journal)
}

/// Reads a block from the disk itself, because its server writes past the page cache.
pub(super) fn read_block(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut block = vec![0; ALIGNMENT];
    let _ = fadvise(file, offset, NonZeroU64::new(ALIGNMENT as u64), Advice::DontNeed);
    file.read_exact_at(&mut block, offset).map(|()| block)
}
