//! Finds out whether a block device can be removed without failing anyone's IO, and drops what its users have cached.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{Advice, AtFlags, Dev, FileType, StatxFlags, major, makedev, minor};

use crate::{
    device_node,
    drivers::{self, block_ioctls},
};

/// Returns why `device` is in use, as the predicate of a sentence, or `None` if it is idle. Blocks while it has dirty
/// pages and its IO is paused.
pub(crate) fn find(device: &str) -> io::Result<Option<String>> {
    let node = device_node::ensure("block", device)?;
    let number = device_node::number("block", device)?;
    // An exclusive open fails for a mount in any namespace, and for swap, LVM and the like.
    let file = match OpenOptions::new().read(true).custom_flags(libc::O_EXCL).open(node) {
        Ok(file) => file,
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
            let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
            let mounted = mount_point(&mounts, number).map(|at| format!("is mounted at {at}"));
            let held = || "is mounted in another namespace, or held by the kernel (swap, LVM, RAID)".to_owned();
            return Ok(Some(mounted.or_else(|| holder(device)).or_else(|| opener(number)).unwrap_or_else(held)));
        }
        Err(error) => return Err(error),
    };
    if let Some(opener) = opener(number) {
        return Ok(Some(opener));
    }
    if let Some(stacked) = stacked_loop_device(number)? {
        return Ok(Some(format!("backs the loop device /dev/{stacked}")));
    }
    // A process that is closing the device no longer has it open, but its writes may not be done.
    block_ioctls::write_back_dirty_pages(&file)?;
    Ok(None)
}

/// Drops the clean pages of `device`, which the kernel does only at the last close. Dirty pages are this host's own
/// writes: they are submitted, which blocks only while the device's queue is full.
pub(crate) fn drop_cache(device: &str) -> io::Result<()> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    // That would not help a file system, which has caches of its own.
    if mount_point(&mounts, device_node::number("block", device)?).is_some() {
        return Ok(());
    }
    Ok(rustix::fs::fadvise(File::open(device_node::ensure("block", device)?)?, 0, None, Advice::DontNeed)?)
}

/// Drops all pages of a device that has failed. Its dirty pages do not wait, because their writes fail.
pub(crate) fn purge_cache(device: &str) -> io::Result<()> {
    block_ioctls::write_back_dirty_pages(&File::open(device_node::ensure("block", device)?)?)
}

/// Names a device-mapper or RAID device on top of the device.
fn holder(device: &str) -> Option<String> {
    let entry = std::fs::read_dir(format!("/sys/class/block/{device}/holders")).ok()?.flatten().next()?;
    let name = entry.file_name().to_string_lossy().into_owned();
    Some(match device_node::attribute(&name, "dm/name") {
        Some(mapped) => format!("is held by /dev/mapper/{mapped} (for LVM, run `vgchange -an GROUP`)"),
        None => format!("is held by /dev/{name}"),
    })
}

fn mount_point(mountinfo: &str, device: Dev) -> Option<&str> {
    let number = format!("{}:{}", major(device), minor(device));
    mountinfo.lines().find_map(|line| {
        let mut fields = line.split(' ');
        (fields.nth(2)? == number).then(|| fields.nth(1))?
    })
}

/// Names a process that has the device open. udev does not count: it opens a device only briefly, to probe it.
fn opener(device: Dev) -> Option<String> {
    let own_pid = std::fs::read_link("/proc/self").ok();
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        if own_pid.as_deref() == Some(Path::new(&process.file_name())) {
            return None;
        }
        std::fs::read_dir(process.path().join("fd")).ok()?.flatten().find(|fd| is_device(&fd.path(), device))?;
        let name = std::fs::read_to_string(process.path().join("comm")).ok()?;
        let name = name.trim();
        (!name.contains("udev")).then(|| format!("is open in {name} (pid {pid})"))
    })
}

/// Names a loop device on top of the device. It neither claims the device nor shows among any process's open files.
fn stacked_loop_device(device: Dev) -> io::Result<Option<String>> {
    for disk in std::fs::read_dir("/sys/block")? {
        let name = disk?.file_name().to_string_lossy().into_owned();
        match is_backed_by(&name, device) {
            Ok(true) => return Ok(Some(name)),
            // These errors mean that the disk is not, or is no longer, a configured loop device.
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV | libc::ENXIO)) => {
                return Err(io::Error::new(error.kind(), format!("cannot inspect {name}: {error}")));
            }
            Ok(false) | Err(_) => {}
        }
    }
    Ok(None)
}

fn is_backed_by(disk: &str, device: Dev) -> io::Result<bool> {
    let bytes = std::fs::read(format!("/sys/block/{disk}/loop/backing_file"))?;
    let path = String::from_utf8_lossy(bytes.trim_ascii_end());
    // The ioctl asks the backing file's file system, which may hang.
    if drivers::is_backend(&path) || matches!(file_kind(Path::new(&*path)), Some((FileType::RegularFile, _))) {
        return Ok(false);
    }
    // The path does not identify the device: it may be deleted, or of another mount namespace.
    let file = File::open(device_node::ensure("block", disk)?)?;
    // The ioctl fails for an image on a dead file system, which must not block every detach.
    Ok(block_ioctls::loop_backing_device(&file).is_ok_and(|backing| backing == device))
}

fn is_device(path: &Path, device: Dev) -> bool {
    file_kind(path) == Some((FileType::BlockDevice, device))
}

fn file_kind(path: &Path) -> Option<(FileType, Dev)> {
    // DONT_SYNC, so that a file on a dead network file system does not block the search.
    let stat = rustix::fs::statx(rustix::fs::CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some((FileType::from_raw_mode(stat.stx_mode.into()), makedev(stat.stx_rdev_major, stat.stx_rdev_minor)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_found_by_its_device_number() {
        let mounts = "21 1 7:12 / /srv rw - xfs /dev/loop12 rw\n22 1 7:1 / /mnt/db rw - ext4 /dev/loop1 rw\n";
        assert_eq!(mount_point(mounts, makedev(7, 1)), Some("/mnt/db"));
        assert_eq!(mount_point(mounts, makedev(7, 2)), None);
    }
}
