//! Free space on the file system of a member's store, and the reserve that keeps the member alive when that fills up.
//!
//! A failed write stops an MDM. So the member holds some space in the file `RESERVE` and releases it when little else
//! is left. That keeps the log going while the operator frees space, and lets a stopped member open its store again.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use pflex_common::{display::size::format_size, durable_file::FileSystemSpace};

use super::durable_fs;

const RESERVE_FILE: &str = "RESERVE";
/// Maximum size of the reserve file, which the MDM deletes when its disk is full: about a day of an idle cluster's Raft
/// log. On a small file system the reserve is a sixteenth of the size.
const MAX_RESERVE_BYTES: u64 = 32 << 20;
/// Caps the low-space threshold of a tenth of the file system, because a large shared disk that is 91 % full is no
/// problem.
const MAX_LOW_BYTES: u64 = 1 << 30;
/// What a Raft snapshot needs besides the flushed tables: manifests, options and the rows not yet written.
const SNAPSHOT_MARGIN_BYTES: u64 = 8 << 20;

/// How urgently the file system of an MDM's data directory needs free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SpaceLevel {
    /// The MDM's file system has enough free space.
    #[default]
    Enough,
    /// Free space on the MDM's file system is low, so the operator is warned.
    Low,
    /// The file system is full, so the MDM releases its reserve file to keep running.
    Full,
}

/// A measurement of the MDM store's disk usage and of its file system's free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskSpace {
    /// Free bytes on the file system, not counting what the MDM's reserve file holds.
    pub free_bytes: u64,
    /// The size of the file system that holds the MDM's store; 0 if it reports none.
    pub total_bytes: u64,
    /// The size of the reserve file, which the MDM releases to keep running when its disk is full.
    reserved_bytes: u64,
    /// Bytes of the metadata database's RocksDB table files, which a Raft snapshot links and a compaction rewrites.
    table_bytes: u64,
    /// Bytes of the metadata database's other files, which a Raft snapshot flushes or copies.
    unflushed_bytes: u64,
}

impl DiskSpace {
    /// Measures the store in `dir`. Blocks.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn measure(dir: &Path) -> io::Result<Self> {
        let FileSystemSpace { free_bytes, total_bytes } = FileSystemSpace::measure(dir)?;
        let reserved_bytes = fs::metadata(dir.join(RESERVE_FILE)).map_or(0, |file| file.blocks() * 512);
        let mut space = Self { free_bytes, total_bytes, reserved_bytes, ..Self::default() };
        for state in durable_fs::names(dir, "state-")? {
            // Ignore errors: RocksDB may delete files, and a Raft snapshot installation whole directories, during the
            // listing.
            for file in fs::read_dir(dir.join(state)).into_iter().flatten().flatten() {
                let bytes = file.metadata().map_or(0, |metadata| metadata.len());
                match file.file_name().to_str() {
                    Some(name) if name.ends_with(".sst") => space.table_bytes += bytes,
                    Some(name) if name.starts_with("LOG") => {}
                    Some(_) | None => space.unflushed_bytes += bytes,
                }
            }
        }
        Ok(space)
    }

    /// Releases the MDM's reserve file if the file system is full, or allocates it if there is enough space. Returns
    /// the resulting measurement. Blocks.
    ///
    /// # Errors
    /// When the directory cannot be read, or the reserve cannot be released.
    pub fn adjust_reserve(dir: &Path) -> io::Result<Self> {
        let space = Self::measure(dir)?;
        let path = dir.join(RESERVE_FILE);
        if space.level() == SpaceLevel::Full && space.reserved_bytes > 0 {
            fs::remove_file(&path)?;
            tracing::error!(
                dir = %dir.display(),
                "the file system is full, so the MDM released its reserved disk space to keep running; free some space"
            );
        } else if space.wants_reserve() {
            // Some file systems cannot preallocate. The low-space warnings work without a reserve file.
            if let Err(error) = pflex_common::durable_file::preallocate(&path, space.reserve_size()) {
                tracing::debug!(%error, "cannot allocate the MDM's disk space reserve");
            }
        } else {
            return Ok(space);
        }
        Self::measure(dir)
    }

    /// Classifies the free space. The MDM's reserve file counts as available, so allocating or releasing it does not
    /// change the level.
    pub fn level(&self) -> SpaceLevel {
        let tenth = (self.total_bytes / 10).min(MAX_LOW_BYTES);
        let low = tenth.max(4 * self.reserve_size()).max(2 * (self.table_bytes + self.snapshot_bytes()));
        match self.available() {
            _ if self.total_bytes == 0 => SpaceLevel::Enough,
            available if available < 2 * self.reserve_size() => SpaceLevel::Full,
            available if available < low => SpaceLevel::Low,
            _ => SpaceLevel::Enough,
        }
    }

    /// Whether a Raft snapshot of the state can be written without running out of space.
    pub fn fits_snapshot(&self) -> bool {
        self.total_bytes == 0 || self.free_bytes >= self.snapshot_bytes()
    }

    /// Returns the reason to refuse a Raft snapshot that an operator requests, if any. Unlike an automatic snapshot it
    /// must not use up the reserve.
    pub fn snapshot_refusal(&self) -> Option<String> {
        (self.level() == SpaceLevel::Full || !self.fits_snapshot()).then(|| {
            let needed = format_size(self.snapshot_bytes().max(2 * self.reserve_size()));
            let free = format_size(self.free_bytes);
            format!("its file system has {free} free, and a Raft snapshot needs {needed}; free some space there first")
        })
    }

    fn wants_reserve(&self) -> bool {
        self.reserved_bytes < self.reserve_size() / 2 && self.available() >= 4 * self.reserve_size()
    }

    fn available(&self) -> u64 {
        self.free_bytes.saturating_add(self.reserved_bytes)
    }

    fn reserve_size(&self) -> u64 {
        (self.total_bytes / 16).min(MAX_RESERVE_BYTES)
    }

    fn snapshot_bytes(&self) -> u64 {
        2 * self.unflushed_bytes + SNAPSHOT_MARGIN_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(total_mib: u64, free_mib: u64, reserved_mib: u64) -> DiskSpace {
        let total_bytes = total_mib * MIB;
        let free_bytes = free_mib * MIB;
        let reserved_bytes = reserved_mib * MIB;
        DiskSpace { total_bytes, free_bytes, reserved_bytes, ..DiskSpace::default() }
    }

    #[test]
    fn the_warning_comes_early_and_releasing_the_reserve_does_not_end_it() {
        assert_eq!(space(1 << 20, 20_000, 32).level(), SpaceLevel::Enough, "2 % of a TiB is plenty");
        assert_eq!(space(1 << 20, 900, 32).level(), SpaceLevel::Low);
        assert_eq!(space(4_000, 500, 32).level(), SpaceLevel::Enough);
        assert_eq!(space(4_000, 300, 32).level(), SpaceLevel::Low);
        assert_eq!(DiskSpace { table_bytes: 400 * MIB, ..space(4_000, 500, 32) }.level(), SpaceLevel::Low);
        assert_eq!([space(4_000, 0, 32).level(), space(4_000, 32, 0).level()], [SpaceLevel::Full; 2]);
        assert!(!space(4_000, 100, 0).wants_reserve() && space(4_000, 128, 0).wants_reserve());
        assert_eq!(space(0, 0, 0).level(), SpaceLevel::Enough, "a file system that reports no size");
    }

    #[test]
    fn only_an_automatic_snapshot_may_use_the_reserve_and_none_starts_without_space() {
        assert_eq!(space(4_000, 300, 32).snapshot_refusal(), None);
        let released = space(4_000, 32, 0);
        assert!(released.fits_snapshot());
        assert!(released.snapshot_refusal().unwrap().contains("32 MiB free, and a Raft snapshot needs 64 MiB"));
        let large = DiskSpace { unflushed_bytes: 200 * MIB, ..space(4_000, 300, 32) };
        assert!(!large.fits_snapshot() && large.snapshot_refusal().is_some());
    }
}
