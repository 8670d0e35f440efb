//! Detects thin-provisioned and copy-on-write backing storage, on which allocated space is not guaranteed.
//!
//! The store allocates space before it acknowledges a write, and assumes that allocated space can be rewritten; the
//! journal, checkpoints and all overwrites depend on that. Where it does not hold, a full file system or thin pool
//! takes the device out of service. A new device is therefore created there only with `allow_thin`; an existing one is
//! opened with a warning.
//!
//! btrfs overwrites a file in place if it was marked NOCOW while empty, as new device files are. Blocks shared with a
//! reflink copy (which `cp` makes on XFS and btrfs) need new space when written; on XFS, every open unshares them up
//! front.

use std::{
    fs::File,
    io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::Path,
};

use rustix::{
    fs::{FallocateFlags, IFlags, SeekFrom, fallocate, fstatfs, ioctl_getflags, ioctl_setflags, major, minor, seek},
    io::Errno,
};

/// The magic numbers by which `statfs(2)` identifies file system types.
const BTRFS: u64 = 0x9123_683e;
const XFS: u64 = 0x5846_5342;
const ZFS: u64 = 0x2fc1_2fc1;
const BCACHEFS: u64 = 0xca45_1a4e;

/// Why overwriting a device's allocated space may fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceRisk {
    /// The device is on the named copy-on-write file system, where an overwrite needs new space.
    CopyOnWrite(&'static str),
    /// The disk is a thin volume of the named kind, which depends on free space in its pool.
    Thin(&'static str),
}

impl std::fmt::Display for SpaceRisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::CopyOnWrite(name) => write!(
                f,
                "{name} is copy-on-write, so overwrites need free space and the device goes down when the file \
                     system is full; use a raw disk, XFS or ext4"
            ),
            Self::Thin(name) => write!(
                f,
                "the disk is {name}, so the device goes down when the pool behind it is full; use a fully \
                     provisioned disk"
            ),
        }
    }
}

/// Classifies a file by its file system's magic number. `in_place`: the file is marked NOCOW.
const fn file_system_risk(magic: u64, in_place: bool) -> Option<SpaceRisk> {
    match magic {
        BTRFS if !in_place => Some(SpaceRisk::CopyOnWrite("btrfs")),
        ZFS => Some(SpaceRisk::CopyOnWrite("ZFS")),
        BCACHEFS => Some(SpaceRisk::CopyOnWrite("bcachefs")),
        _ => None,
    }
}

/// Classifies a block device by its kernel name and the names of the device-mapper volumes beneath it. LVM gives the
/// inner volume of a thin pool the suffix `-tpool`, and that of a compressing pool `-vpool`.
fn disk_risk<'a>(name: &str, mut beneath: impl Iterator<Item = &'a str>) -> Option<SpaceRisk> {
    if name.strip_prefix("zd").is_some_and(|number| number.starts_with(|first: char| first.is_ascii_digit())) {
        return Some(SpaceRisk::Thin("a ZFS volume"));
    }
    let pool = |name: &str| name.ends_with("-tpool") || name.ends_with("-vpool");
    beneath.any(pool).then_some(SpaceRisk::Thin("an LVM thin volume"))
}

/// Returns why space may not be guaranteed on an existing device file or raw disk; `None` if no risk is known.
///
/// # Errors
/// The operating system's error.
pub fn device_risk(path: &Path) -> io::Result<Option<SpaceRisk>> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    if !metadata.file_type().is_block_device() {
        return Ok(file_system_risk(magic(&file)?, is_nocow(&file)));
    }
    let number = metadata.rdev();
    let system = Path::new("/sys/dev/block").join(format!("{}:{}", major(number), minor(number)));
    // Without /sys thin provisioning cannot be detected, so assume that the disk's space is guaranteed.
    let Ok(system) = system.canonicalize() else { return Ok(None) };
    let name = system.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let slaves = std::fs::read_dir(system.join("slaves")).into_iter().flatten().flatten();
    let names = slaves.filter_map(|slave| std::fs::read_to_string(slave.path().join("dm/name")).ok());
    let names: Vec<String> = names.map(|name| name.trim().to_owned()).collect();
    Ok(disk_risk(&name, names.iter().map(String::as_str)))
}

/// Like [`device_risk`], for device files that are to be created in `directory`.
///
/// # Errors
/// The operating system's error.
pub fn directory_risk(directory: &Path) -> io::Result<Option<SpaceRisk>> {
    // Assume overwrites in place on btrfs, because new device files are marked NOCOW.
    Ok(file_system_risk(magic(&File::open(directory)?)?, true))
}

/// Marks a new, empty file NOCOW on btrfs. A failure is ignored here, because opening the device reports it.
pub(super) fn set_nocow(file: &File) {
    if magic(file).is_ok_and(|magic| magic == BTRFS)
        && let Ok(flags) = ioctl_getflags(file)
    {
        let _ = ioctl_setflags(file, flags | IFlags::NOCOW);
    }
}

fn is_nocow(file: &File) -> bool {
    ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Unshares the blocks that a file on XFS shares with reflink copies.
///
/// # Errors
/// The operating system's error, usually lack of space.
pub(super) fn unshare_blocks(file: &File) -> io::Result<()> {
    if magic(file)? != XFS {
        return Ok(());
    }
    // Unshare only ranges with data, because unsharing a hole would allocate it.
    let mut from = 0;
    loop {
        let start = match seek(file, SeekFrom::Data(from)) {
            Ok(start) => start,
            Err(Errno::NXIO) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        from = seek(file, SeekFrom::Hole(start))?;
        match fallocate(file, FallocateFlags::UNSHARE_RANGE | FallocateFlags::KEEP_SIZE, start, from - start) {
            Ok(()) => {}
            Err(Errno::OPNOTSUPP | Errno::INVAL) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

fn magic(file: &File) -> io::Result<u64> {
    // The type of `f_type` differs between architectures; the magic number has 32 bits.
    #[allow(clippy::unnecessary_cast, clippy::cast_sign_loss, reason = "the type of `f_type` varies")]
    Ok(fstatfs(file)?.f_type as u64 & 0xffff_ffff)
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::FileExt as _, process::Command};

    use super::*;
    use crate::device::{FileConfig, FileDevice};

    const MIB: u64 = 1 << 20;

    /// A loop-mounted scratch file system. Needs root and the `mkfs` program.
    struct Mounted(tempfile::TempDir);

    impl Mounted {
        fn new(make: &[&str]) -> Option<Self> {
            let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
            let known =
                Command::new(make[0]).arg("--version").output().or_else(|_| Command::new(make[0]).arg("-V").output());
            if pflex_testing::skip_if(!is_root || known.is_err(), format!("needs root and {}", make[0])) {
                return None;
            }
            let dir = tempfile::tempdir().unwrap();
            let image = dir.path().join("image");
            let at = dir.path().join("fs");
            File::create(&image).unwrap().set_len(400 * MIB).unwrap();
            std::fs::create_dir(&at).unwrap();
            assert!(Command::new(make[0]).args(&make[1..]).arg(&image).status().unwrap().success());
            assert!(Command::new("mount").args(["-o", "loop"]).args([&image, &at]).status().unwrap().success());
            Some(Self(dir))
        }

        fn path(&self, name: &str) -> std::path::PathBuf {
            self.0.path().join("fs").join(name)
        }

        /// Uses up all free space of the test's scratch file system.
        fn fill(&self) {
            let file = File::create(self.path("filler")).unwrap();
            let mut at = 0;
            for size in [64 * MIB, 8 * MIB, MIB] {
                while fallocate(&file, FallocateFlags::empty(), at, size).is_ok() {
                    at += size;
                }
            }
            file.sync_all().unwrap();
        }
    }

    impl Drop for Mounted {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg(self.0.path().join("fs")).status();
        }
    }

    /// Creates a file-backed test device with 64 MiB of data.
    fn device(path: &Path) -> FileConfig {
        let config = FileConfig::default_layout(path);
        drop(FileDevice::create(&config, MIB, 100 * MIB, false).unwrap());
        let file = File::options().write(true).open(path).unwrap();
        file.write_all_at(&vec![7; 64 * MIB as usize], 0).unwrap();
        file.sync_all().unwrap();
        config
    }

    fn overwrite(path: &Path) -> io::Result<()> {
        let file = File::options().write(true).open(path)?;
        // Write little: a full btrfs searches for space before each in-place write, which is slow.
        file.write_all_at(&vec![8; 8 * MIB as usize], 0)?;
        file.sync_all()
    }

    #[test]
    fn a_device_on_a_full_btrfs_can_be_written_again() {
        let Some(mounted) = Mounted::new(&["mkfs.btrfs", "-q"]) else { return };
        assert_eq!(directory_risk(mounted.path("x").parent().unwrap()).unwrap(), None);
        let ours = mounted.path("device");
        let others = mounted.path("others");
        device(&ours);
        assert_eq!(device_risk(&ours).unwrap(), None);
        std::fs::write(&others, vec![7; 64 * MIB as usize]).unwrap();
        assert_eq!(device_risk(&others).unwrap(), Some(SpaceRisk::CopyOnWrite("btrfs")));
        mounted.fill();
        overwrite(&ours).unwrap();
        assert!(overwrite(&others).is_err(), "the test's precondition does not hold");
    }

    #[test]
    fn opening_a_reflinked_device_unshares_its_blocks() {
        let Some(mounted) = Mounted::new(&["mkfs.xfs", "-q", "-m", "reflink=1"]) else { return };
        let paths = ["opened", "not"].map(|name| mounted.path(name));
        let configs = [device(&paths[0]), device(&paths[1])];
        for path in &paths {
            let copy = Command::new("cp").arg("--reflink=always").arg(path).arg(path.with_extension("copy")).status();
            assert!(copy.unwrap().success());
        }
        drop(FileDevice::open(&configs[0]).unwrap());
        mounted.fill();
        overwrite(&paths[0]).unwrap();
        assert!(overwrite(&paths[1]).is_err(), "the test's precondition does not hold");
    }

    #[test]
    fn copy_on_write_file_systems_are_detected() {
        let tmpfs = 0x0102_1994;
        let overlayfs = 0x794c_7630;
        let ext4 = 0xef53;
        for magic in [tmpfs, overlayfs, ext4, XFS] {
            assert_eq!(file_system_risk(magic, false), None, "{magic:x}");
        }
        assert_eq!(file_system_risk(BTRFS, false), Some(SpaceRisk::CopyOnWrite("btrfs")));
        assert_eq!(file_system_risk(BTRFS, true), None, "a NOCOW file is overwritten in place");
        assert_eq!(file_system_risk(ZFS, true), Some(SpaceRisk::CopyOnWrite("ZFS")));
        assert_eq!(file_system_risk(BCACHEFS, true), Some(SpaceRisk::CopyOnWrite("bcachefs")));
    }

    #[test]
    fn thin_volumes_are_detected_by_their_backing_devices() {
        let thin = Some(SpaceRisk::Thin("an LVM thin volume"));
        assert_eq!(disk_risk("dm-4", ["data-pool-tpool"].into_iter()), thin);
        assert_eq!(disk_risk("dm-4", ["data-linear", "data-pool-vpool"].into_iter()), thin);
        assert_eq!(disk_risk("dm-4", ["crypt"].into_iter()), None);
        assert_eq!(disk_risk("zd16", [].into_iter()), Some(SpaceRisk::Thin("a ZFS volume")));
        for disk in ["nvme0n1", "sda", "loop3", "vdb", "zdisk"] {
            assert_eq!(disk_risk(disk, [].into_iter()), None, "{disk}");
        }
    }
}
