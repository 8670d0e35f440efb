//! Finds the physical disk behind a raw disk, a partition, a mapped volume or a file, and its identity, in sysfs.

use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::{major, minor};

/// Layers of partitions and mapped volumes that are followed.
const MAX_LAYERS: usize = 8;

/// A whole disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PhysicalDisk {
    /// The kernel's name, such as `nvme0n1`.
    pub name: String,
    /// Empty if the disk has none.
    pub model: String,
    /// Empty if the disk has none.
    pub serial: String,
}

impl PhysicalDisk {
    /// Returns the disk that holds `path`; `None` if there are several, as in a RAID, or none. May block.
    pub fn behind(path: &Path) -> Option<Self> {
        Self::beneath(&sysfs_dir(path)?)
    }

    /// Like [`Self::behind`], for a block device's directory in sysfs.
    pub fn beneath(dir: &Path) -> Option<Self> {
        let mut dir = dir.canonicalize().ok()?;
        for _ in 0..MAX_LAYERS {
            if dir.join("partition").exists() {
                dir.pop();
            }
            let slaves = fs::read_dir(dir.join("slaves")).into_iter().flatten().flatten();
            let mut slaves: Vec<_> = slaves.map(|slave| slave.path()).collect();
            slaves.sort();
            dir = match slaves.as_slice() {
                [] => return Self::read(&dir),
                [only] => only.canonicalize().ok()?,
                [first, ..] if attribute(&dir, "dm/uuid").starts_with("mpath-") => first.canonicalize().ok()?,
                _ => return None,
            };
        }
        None
    }

    fn read(dir: &Path) -> Option<Self> {
        let vendor = attribute(dir, "device/vendor");
        let model = attribute(dir, "device/model");
        // libata calls every vendor ATA, and virtio has a number there.
        let has_vendor = !["", "ATA"].contains(&vendor.as_str()) && !model.is_empty();
        // SCSI and SATA have the serial number in a page of vital product data, after a header of 4 bytes.
        let page = || printable(fs::read(dir.join("device/vpd_pg80")).unwrap_or_default().get(4..).unwrap_or_default());
        let serial = ["device/serial", "serial"].into_iter().map(|name| attribute(dir, name)).find(|it| !it.is_empty());
        Some(Self {
            name: dir.file_name()?.to_str()?.to_owned(),
            model: if has_vendor { format!("{vendor} {model}") } else { model },
            serial: serial.unwrap_or_else(page),
        })
    }

    /// Returns the disk's node in `/dev`.
    pub fn node(&self) -> PathBuf {
        Path::new("/dev").join(self.name.replace('!', "/"))
    }
}

/// Returns the directory in sysfs of a block device, or of the one that holds a file.
pub fn sysfs_dir(path: &Path) -> Option<PathBuf> {
    let found = fs::metadata(path).ok()?;
    let number = if found.file_type().is_block_device() { found.rdev() } else { found.dev() };
    Path::new(&format!("/sys/dev/block/{}:{}", major(number), minor(number))).canonicalize().ok()
}

/// Returns whether two block devices are paths to one disk, or to one of its partitions.
pub fn are_paths_to_one_disk(one: &Path, other: &Path) -> bool {
    let identity = |path| identity(&sysfs_dir(path).filter(|_| super::raw_disk_claim::is_block_device(path))?);
    identity(one).is_some_and(|one| Some(one) == identity(other))
}

/// Returns the worldwide name of a disk, or the file of a loop device, and where the device starts there.
fn identity(dir: &Path) -> Option<[String; 3]> {
    let disk = if dir.join("partition").exists() { dir.parent()? } else { dir };
    let names = ["wwid", "device/wwid", "loop/backing_file"].map(|name| attribute(disk, name));
    let name = names.into_iter().find(|name| !name.is_empty())?;
    Some([name, attribute(disk, "loop/offset"), attribute(dir, "start")])
}

/// Reads a text in sysfs; empty if it is absent.
pub fn attribute(dir: &Path, name: &str) -> String {
    printable(&fs::read(dir.join(name)).unwrap_or_default())
}

/// Firmware pads its texts with spaces or zeros.
fn printable(bytes: &[u8]) -> String {
    let words = bytes.split(|byte| !byte.is_ascii_graphic()).filter(|word| !word.is_empty());
    words.map(String::from_utf8_lossy).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_to_one_disk_share_their_identity_but_its_partitions_do_not() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: String, content: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        };
        for (disk, wwid) in [("sda", "naa.1"), ("sdb", "naa.1"), ("sdc", "naa.2"), ("vda", "")] {
            write(format!("{disk}/device/wwid"), wwid);
            for partition in ["1", "2"] {
                write(format!("{disk}/{partition}/partition"), partition);
                write(format!("{disk}/{partition}/start"), partition);
            }
        }
        let of = |name| identity(&root.path().join(name));
        assert!(of("sda").is_some() && of("sda") == of("sdb") && of("sda/1") == of("sdb/1"));
        assert!(of("sda") != of("sdc") && of("sda/1") != of("sdb/2") && of("vda").is_none());
    }

    #[test]
    fn the_identity_is_found_for_each_bus_and_through_partitions_and_mapped_volumes() {
        let root = tempfile::tempdir().unwrap();
        let files: [(&str, &[u8]); 13] = [
            ("nvme0n1/device/model", b"SAMSUNG MZQL27T6HBLA-00A07              \n"),
            ("nvme0n1/device/serial", b"S6CKNE0R123456      \n"),
            ("nvme0n1/nvme0n1p2/partition", b"2\n"),
            ("sda/device/vendor", b"ATA     \n"),
            ("sda/device/model", b"INTEL SSDSC2KB96\n"),
            ("sda/device/vpd_pg80", b"\0\x80\0\x28  PHYF1234\0\0"),
            ("sdb/device/vendor", b"SEAGATE \n"),
            ("sdb/device/model", b"ST4000NM0023    \n"),
            ("sdb/device/vpd_pg80", b"\0\x80"),
            ("vda/device/vendor", b"0x0000\n"),
            ("vda/serial", b"vol-17"),
            ("dm-0/dm/uuid", b"LVM-abc\n"),
            ("dm-1/dm/uuid", b"mpath-35000\n"),
        ];
        let place = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        files.iter().for_each(|(name, content)| fs::write(place(name), content).unwrap());
        let links = [("dm-0", "nvme0n1/nvme0n1p2"), ("dm-1", "sdb"), ("dm-1", "vda"), ("md0", "sda"), ("md0", "sdb")];
        for (upper, lower) in links {
            let link = place(&format!("{upper}/slaves/{}", lower.replace('/', "-")));
            std::os::unix::fs::symlink(root.path().join(lower), link).unwrap();
        }
        let found = |name| {
            PhysicalDisk::beneath(&root.path().join(name)).map(|it| format!("{}|{}|{}", it.name, it.model, it.serial))
        };
        for name in ["nvme0n1", "nvme0n1/nvme0n1p2", "dm-0"] {
            assert_eq!(found(name).unwrap(), "nvme0n1|SAMSUNG MZQL27T6HBLA-00A07|S6CKNE0R123456");
        }
        assert_eq!(found("sda").unwrap(), "sda|INTEL SSDSC2KB96|PHYF1234");
        assert_eq!(found("dm-1").unwrap(), "sdb|SEAGATE ST4000NM0023|");
        assert_eq!(found("vda").unwrap(), "vda||vol-17");
        assert_eq!(found("md0"), None);
    }
}
