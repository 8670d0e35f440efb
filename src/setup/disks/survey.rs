//! What sysfs and `/dev` say about this host's block devices. Nothing here opens one for writing.

use std::{
    cmp::Reverse,
    fs,
    path::{Path, PathBuf},
};

use pflex_sds::{
    daemon::{DiskContent, MIN_SIZE_BYTES},
    device::{
        attached_volume,
        physical_disk::{attribute, sysfs_dir},
    },
    store::{OpenError, Superblock},
};
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};

use crate::{
    base::units::format_size,
    daemon::join_flags::{is_disk, is_same_device},
};

const BY_ID: &str = "/dev/disk/by-id";
/// Paths in these directories keep their meaning across reboots and formatting.
const STABLE_DIRS: [&str; 3] = [BY_ID, "/dev/disk/by-path", "/dev/mapper"];
/// Memory, optical and floppy drives.
const NO_DISKS: [&str; 4] = ["ram", "zram", "sr", "fd"];

/// A block device, by its directory in sysfs.
pub(super) struct BlockDevice(pub(super) PathBuf);

impl BlockDevice {
    pub(super) fn at(path: &Path) -> Option<Self> {
        is_disk(path).then(|| sysfs_dir(path))?.map(Self)
    }

    /// The host's whole disks.
    pub(super) fn all() -> Vec<Self> {
        let is_listed = |disk: &Self| {
            let is_volume = attached_volume::is_beneath(&disk.0);
            let is_hidden = attribute(&disk.0, "hidden") == "1" || disk.size() == 0;
            !is_volume && !is_hidden && !NO_DISKS.iter().any(|kind| disk.name().starts_with(kind))
        };
        children(Path::new("/sys/block")).into_iter().map(Self).filter(is_listed).collect()
    }

    pub(super) fn partitions(&self) -> Vec<Self> {
        children(&self.0).into_iter().filter(|child| child.join("partition").exists()).map(Self).collect()
    }

    fn name(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub(super) fn node(&self) -> PathBuf {
        Path::new("/dev").join(self.name().replace('!', "/"))
    }

    pub(super) fn size(&self) -> u64 {
        attribute(&self.0, "size").parse::<u64>().unwrap_or(0).saturating_mul(512)
    }

    /// Returns why it is unusable, as far as that shows without opening it.
    pub(super) fn obstacle(&self) -> Option<String> {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let mounts = read("/proc/self/mountinfo");
        let swaps = read("/proc/swaps");
        let partitions = self.partitions();
        let used = std::iter::once(self).chain(&partitions).find_map(|part| {
            let subject = if part.0 == self.0 { "it".to_owned() } else { format!("its partition {}", part.name()) };
            Some(format!("{subject} {}", part.user(&mounts, &swaps)?))
        });
        let small = || format!("it is smaller than {}", format_size(MIN_SIZE_BYTES));
        used.or_else(|| (attribute(&self.0, "ro") == "1").then(|| "it is read-only".to_owned()))
            .or_else(|| (self.size() < MIN_SIZE_BYTES).then(small))
    }

    fn user(&self, mounts: &str, swaps: &str) -> Option<String> {
        let number = attribute(&self.0, "dev");
        let node = self.node().display().to_string();
        // btrfs has a device number of its own, so only its source names the disk.
        let mut mounts = mounts.lines().map(|mount| mount.split(' ').collect::<Vec<_>>());
        let mount = mounts.find(|fields| fields.get(2) == Some(&number.as_str()) || fields.contains(&node.as_str()));
        if let Some(dir) = mount.and_then(|fields| fields.get(4).copied()) {
            return Some(format!("is mounted at {dir}"));
        }
        if swaps.lines().any(|swap| swap.split_whitespace().next() == Some(&node)) {
            return Some("is swap space".to_owned());
        }
        let holder = Self(children(&self.0.join("holders")).into_iter().next()?);
        let name = Some(attribute(&holder.0, "dm/name")).filter(|name| !name.is_empty());
        Some(format!("is part of {}", name.unwrap_or_else(|| holder.name())))
    }

    /// Whether a program or the kernel has it open exclusively. A descriptor for writing would make udev probe it.
    pub(super) fn is_claimed(&self) -> bool {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        rustix::fs::open(self.node(), flags, Mode::empty()).err() == Some(Errno::BUSY)
    }
}

/// Returns the device that a disk or file holds, if any.
pub(in crate::setup) fn device_on(path: &Path) -> Option<Superblock> {
    match DiskContent::read(path) {
        Ok(DiskContent::Device(superblock)) => Some(superblock),
        Ok(DiskContent::Blank | DiskContent::Other) | Err(_) => None,
    }
}

/// If `path` is the partition that labels a device, returns the whole disk. That partition can look blank.
pub(in crate::setup) fn labelled_disk(path: &Path) -> Option<PathBuf> {
    let partition = BlockDevice::at(path).filter(|part| part.0.join("partition").exists())?;
    let disk = BlockDevice(partition.0.parent()?.to_owned()).node();
    match DiskContent::read(&disk) {
        Ok(DiskContent::Blank | DiskContent::Other) | Err(OpenError::File { .. }) => None,
        Ok(DiskContent::Device(_)) | Err(_) => Some(disk),
    }
}

/// Returns a path that names this disk after a reboot too, if there is one.
pub(in crate::setup) fn stable_path(path: PathBuf) -> PathBuf {
    if !is_disk(&path) || STABLE_DIRS.iter().any(|dir| path.starts_with(dir)) {
        return path;
    }
    best_link(Path::new(BY_ID), &path).unwrap_or(path)
}

/// Prefers model and serial number to a bare id. Of NVMe's two such links, the longer also names the namespace.
fn best_link(dir: &Path, disk: &Path) -> Option<PathBuf> {
    let name = |link: &PathBuf| link.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let is_bare = |name: &str| ["wwn-", "nvme-eui.", "nvme-nvme.", "dm-uuid-"].iter().any(|it| name.starts_with(it));
    // A link that is named after the content goes when the disk is formatted.
    let links = children(dir).into_iter().filter(|link| !name(link).starts_with("lvm-pv-"));
    // The udev rules of sg3_utils 1.48 no longer create these.
    let is_obsolete = |name: &str| ["scsi-0", "scsi-1", "scsi-S"].iter().any(|it| name.starts_with(it));
    let rank = |name: String| (is_obsolete(&name), is_bare(&name), Reverse(name.len()));
    links.filter(|link| is_same_device(link, disk)).min_by_key(|link| rank(name(link)))
}

fn children(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_with_model_serial_number_and_namespace_is_preferred() {
        let dir = tempfile::tempdir().unwrap();
        let links = dir.path().join("by-id");
        let disk = dir.path().join("disk");
        fs::create_dir(&links).unwrap();
        fs::write(&disk, "").unwrap();
        std::os::unix::fs::symlink(dir.path(), links.join("nvme-Another_Disk_With_A_Long_Name")).unwrap();
        let with = |name: &str| {
            std::os::unix::fs::symlink(&disk, links.join(name)).unwrap();
            best_link(&links, &disk)
        };
        assert_eq!(with("lvm-pv-uuid-0123456789"), None);
        for name in
            ["scsi-1ATA_A_Model_With_A_Long_Name", "nvme-eui.0025388a01234567", "nvme-Model_S1", "nvme-Model_S1_1"]
        {
            assert_eq!(with(name), Some(links.join(name)));
        }
    }

    #[test]
    fn mounts_swap_and_holders_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let disk = BlockDevice(dir.path().join("sdb"));
        fs::create_dir(&disk.0).unwrap();
        fs::write(disk.0.join("dev"), "8:16\n").unwrap();
        let user = |mounts, swaps| disk.user(mounts, swaps).unwrap_or_default();
        assert_eq!(user("25 1 8:1 / / rw - ext4 /dev/sda1 rw", "/dev/sdb1 partition 1 0 -2"), "");
        assert_eq!(user("25 1 8:16 / /srv rw - ext4 /dev/root rw", ""), "is mounted at /srv");
        assert_eq!(user("25 1 0:33 / /home rw - btrfs /dev/sdb rw", ""), "is mounted at /home");
        assert_eq!(user("", "/dev/sdb\tpartition 1 0 -2"), "is swap space");
        fs::create_dir_all(disk.0.join("holders/md0")).unwrap();
        assert_eq!(user("", ""), "is part of md0");
    }
}
