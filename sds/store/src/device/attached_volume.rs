//! Tells attached volumes from disks, by sysfs alone. A volume may hold the image of a disk, and its IO may wait for
//! the very server that reads it.

use std::{fs, path::Path};

use uuid::Uuid;

use super::{
    physical_disk::{attribute, sysfs_dir},
    raw_disk_claim::is_block_device,
};

/// The kernel does not say what serves these devices, so each may be a volume.
const VOLUME_DRIVERS: [&str; 2] = ["nbd", "ublkb"];
/// The model of pflex's NVMe controllers.
const NVME_MODEL: &str = "pflex";
/// The driver `fuse` gives a loop device this backing file, followed by the attachment's UUID.
const FUSE_PREFIX: &str = "/pflex-";
/// Ends the search if loop devices seem to back each other, as with paths of another mount namespace.
const MAX_LAYERS: usize = 16;

/// Returns whether `path` is the block device of an attached volume, or one that is stacked on a volume.
pub fn is_at(path: &Path) -> bool {
    // Without sysfs, only the name is known.
    let by_name = || path.canonicalize().is_ok_and(|node| has_volume_driver(&node));
    is_block_device(path) && sysfs_dir(path).map_or_else(by_name, |dir| is_beneath(&dir))
}

/// Like [`is_at`], for a block device's directory in sysfs.
pub fn is_beneath(dir: &Path) -> bool {
    search(dir, MAX_LAYERS)
}

fn search(dir: &Path, layers: usize) -> bool {
    let Some(layers) = layers.checked_sub(1) else { return false };
    let Ok(mut dir) = dir.canonicalize() else { return false };
    if dir.join("partition").exists() {
        dir.pop();
    }
    if has_volume_driver(&dir) || attribute(&dir, "device/model") == NVME_MODEL {
        return true;
    }
    if let Ok(backing) = fs::read_to_string(dir.join("loop/backing_file")) {
        let backing = backing.trim_end_matches('\n');
        return is_fuse_file(backing) || sysfs_dir(Path::new(backing)).is_some_and(|lower| search(&lower, layers));
    }
    fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten().any(|lower| search(&lower.path(), layers))
}

fn has_volume_driver(device: &Path) -> bool {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    VOLUME_DRIVERS.iter().any(|driver| name.starts_with(driver))
}

fn is_fuse_file(path: &str) -> bool {
    path.trim_end_matches(" (deleted)").strip_prefix(FUSE_PREFIX).is_some_and(|id| Uuid::parse_str(id).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_are_recognised_with_each_driver_and_beneath_other_devices() {
        let root = tempfile::tempdir().unwrap();
        let place = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        let files = [
            ("loop0/loop/backing_file", "/pflex-6a1f0c52-3c0e-4d5b-9d57-0c1f6f0f4b11\n"),
            ("loop0/loop0p1/partition", "1\n"),
            ("loop1/loop/backing_file", "/pflex-disk.img\n"),
            ("nbd3/nbd3p2/partition", "2\n"),
            ("ublkb0/size", "8\n"),
            ("nvme0n1/device/model", "pflex                                   \n"),
            ("nvme1n1/device/model", "SAMSUNG MZQL27T6HBLA-00A07              \n"),
            ("nvme1n1/nvme1n1p1/partition", "1\n"),
        ];
        files.iter().for_each(|(name, content)| fs::write(place(name), content).unwrap());
        let stacks =
            [("dm-0", "nbd3/nbd3p2"), ("dm-1", "dm-0"), ("md0", "nvme1n1"), ("md0", "nvme0n1"), ("dm-2", "nvme1n1")];
        for (upper, lower) in stacks {
            let link = place(&format!("{upper}/slaves/{}", lower.replace('/', "-")));
            std::os::unix::fs::symlink(root.path().join(lower), link).unwrap();
        }
        for volume in ["loop0", "loop0/loop0p1", "nbd3", "nbd3/nbd3p2", "ublkb0", "nvme0n1", "dm-0", "dm-1", "md0"] {
            assert!(is_beneath(&root.path().join(volume)), "{volume}");
        }
        for disk in ["loop1", "nvme1n1", "nvme1n1/nvme1n1p1", "dm-2"] {
            assert!(!is_beneath(&root.path().join(disk)), "{disk}");
        }
    }
}
