//! Tells what a disk holds, for `pflex setup`. It only reads and claims nothing, so the disk may be in service.

use std::{fs::File, os::unix::fs::FileExt as _, path::Path};

use rustix::fs::{Advice, fadvise};

use crate::{
    device::{ALIGNMENT, FileConfig},
    store::{OpenError, Superblock},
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
        let (front, mut block) = (files.journal_path.as_deref().unwrap_or(path), vec![0; ALIGNMENT]);
        let read = File::open(front).and_then(|file| {
            // Its server writes past the page cache.
            let _ = fadvise(&file, 0, std::num::NonZeroU64::new(ALIGNMENT as u64), Advice::DontNeed);
            file.read_exact_at(&mut block, 0)
        });
        read.map_err(|source| OpenError::File { action: "read", path: front.to_owned(), source })?;
        match Superblock::from_first_block(&block) {
            Ok(superblock) => Ok(Self::Device(superblock)),
            Err(OpenError::NotFormatted) if files.journal_path.is_none() && super::is_blank(path)? => Ok(Self::Blank),
            Err(OpenError::NotFormatted) => Ok(Self::Other),
            // `wipefs` breaks the checksum of the first copy, and the server then uses the second.
            Err(OpenError::Damaged { .. }) => crate::store::inspect(&files).map(Self::Device),
            Err(error) => Err(error),
        }
    }
}
