//! Raw block devices: the exclusive claim, discards, and which paths can only mean a disk.
//!
//! `O_EXCL` keeps out a second server, `mount`, `mkfs`, LVM and md, on the disk and on its partitions. Release 0.3
//! knows only an exclusive `flock`, so the claim also takes a `flock`. That one is shared, because udev holds a shared
//! one whenever it probes the disk, and ignores the events of a disk that is locked exclusively.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _},
    path::Path,
    time::Duration,
};

use rustix::{
    fs::{FlockOperation, flock, ioctl_blksszget, major, minor},
    io::Errno,
    ioctl::{Opcode, Setter, ioctl, opcode},
};

/// Retries of the exclusive open: udev rereading a partition table, and scans by md or multipath, hold a disk
/// exclusively for a moment. So does the last journal write of a killed server.
const CLAIM_RETRIES: u32 = 60;
const CLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The ioctl that discards a range of a block device, from `linux/fs.h`.
const BLKDISCARD: Opcode = opcode::none(0x12, 119);

/// The properties of a raw disk that its [label](super::Label) depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskLayout {
    /// The raw disk's logical sector size.
    pub sector_bytes: u64,
    /// Whether the raw disk is a device-mapper volume, such as a multipath disk.
    pub is_mapped: bool,
}

/// A block device that this process holds exclusively (`O_EXCL`) until the value is dropped.
#[derive(Debug)]
pub(super) struct ClaimedDisk {
    /// The descriptor that holds the disk exclusively. Its writes are direct and durable.
    file: File,
    pub(super) layout: DiskLayout,
}

impl ClaimedDisk {
    /// Opens a raw disk exclusively. Fails with `WouldBlock` if the disk is still in use after three seconds.
    pub(super) fn claim(path: &Path) -> io::Result<Self> {
        wait_for_release(|| Self::try_claim(path))
    }

    /// Returns the descriptor that holds the claim. IO in flight on it keeps the claim after the process is killed.
    pub(super) const fn descriptor(&self) -> &File {
        &self.file
    }

    fn try_claim(path: &Path) -> io::Result<Self> {
        let flags = libc::O_EXCL | libc::O_DSYNC | libc::O_DIRECT;
        let file = match OpenOptions::new().write(true).custom_flags(flags).open(path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(io::ErrorKind::WouldBlock.into()),
            result => result?,
        };
        flock(&file, FlockOperation::NonBlockingLockShared)?;
        let number = file.metadata()?.rdev();
        let is_mapped = Path::new(&format!("/sys/dev/block/{}:{}/dm", major(number), minor(number))).exists();
        let layout = DiskLayout { sector_bytes: ioctl_blksszget(&file)?.into(), is_mapped };
        Ok(Self { file, layout })
    }

    /// Sends TRIM or UNMAP. Punching a hole in a block device would write zeros instead, or fail on a disk that cannot
    /// do that cheaply. Only the claiming descriptor may discard: older kernels refuse any other with `EBUSY`.
    #[expect(unsafe_code, reason = "rustix has no BLKDISCARD")]
    pub(super) fn discard(&self, offset: u64, length: u64) -> Result<(), Errno> {
        // SAFETY: BLKDISCARD reads two `u64`, offset and length in bytes, through its pointer, and writes no memory.
        unsafe { ioctl(&self.file, Setter::<BLKDISCARD, [u64; 2]>::new([offset, length])) }
    }
}

/// Repeats `acquire` for three seconds while it fails with `WouldBlock`.
pub(super) fn wait_for_release<T>(acquire: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..CLAIM_RETRIES {
        match acquire() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(CLAIM_RETRY_INTERVAL),
            result => return result,
        }
    }
    acquire()
}

/// Returns whether the path, or the target of a symbolic link there, is a block device.
pub fn is_block_device(path: &Path) -> bool {
    disk_number(path).is_some()
}

/// Returns the kernel's number of the block device at this path, which is the same for all its names.
pub fn disk_number(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().filter(|metadata| metadata.file_type().is_block_device()).map(|it| it.rdev())
}

/// Returns whether another block device is built on this one, as a multipath disk is on its paths.
pub fn has_holders(number: u64) -> bool {
    let holders = std::fs::read_dir(format!("/sys/dev/block/{}:{}/holders", major(number), minor(number)));
    holders.is_ok_and(|mut holders| holders.next().is_some())
}

/// Returns whether the path is a block device that could be opened exclusively at this moment.
pub fn is_unclaimed(path: &Path) -> bool {
    is_block_device(path) && ClaimedDisk::try_claim(path).is_ok()
}

/// Returns whether the path lies among device nodes, where a file would be kept in RAM: under `/dev` (except
/// `/dev/shm`, which is meant for files), or on a devtmpfs mounted elsewhere, as in a container. The path need not
/// exist.
pub fn is_among_device_nodes(path: &Path) -> bool {
    let Ok(path) = std::path::absolute(path) else { return false };
    let Some(directory) = path.ancestors().skip(1).find_map(|ancestor| ancestor.canonicalize().ok()) else {
        return false;
    };
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    (directory.starts_with("/dev") && !directory.starts_with("/dev/shm"))
        || directory.metadata().is_ok_and(|found| is_devtmpfs(&String::from_utf8_lossy(&mounts), found.dev()))
}

/// `statfs` reports devtmpfs as tmpfs, so only the mount table tells them apart.
fn is_devtmpfs(mountinfo: &str, file_system: u64) -> bool {
    let number = format!("{}:{}", major(file_system), minor(file_system));
    mountinfo.lines().any(|mount| mount.split(' ').nth(2) == Some(&number) && mount.contains(" - devtmpfs "))
}

#[cfg(test)]
mod tests {
    use rustix::fs::makedev;

    use super::*;

    #[test]
    fn paths_among_device_nodes_are_recognised_through_links_and_missing_directories() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev", dir.path().join("nodes")).unwrap();
        for path in ["/dev/sdzz", "/dev/disk/by-id/none", "/usr/../dev/vg/lv"] {
            assert!(is_among_device_nodes(Path::new(path)), "{path}");
        }
        assert!(is_among_device_nodes(&dir.path().join("nodes/sdzz")));
        for path in ["/dev/shm/device0", "/devices/device0", "device0"] {
            assert!(!is_among_device_nodes(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn a_devtmpfs_is_recognised_wherever_it_is_mounted() {
        let mounts =
            "25 1 0:5 / /host/dev rw shared:2 - devtmpfs udev rw\n26 25 0:25 / /host/dev/shm rw - tmpfs tmpfs rw\n";
        assert_eq!([5, 25, 6].map(|minor| is_devtmpfs(mounts, makedev(0, minor))), [true, false, false]);
    }
}
