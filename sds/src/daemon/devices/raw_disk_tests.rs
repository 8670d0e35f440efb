//! Raw disks, as loop devices over temporary files, checked with the real `blkid`, `wipefs`, `partx` and `mkfs.ext4`.

use std::{
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    process::{Command, Output},
};

use rustix::fs::{FlockOperation, flock};

use super::{
    content::DiskContent,
    tests::{config, device, open, open_context},
    *,
};
use crate::{
    device::{FileDevice, Op, run},
    store::{Geometry, MemoryMeta},
};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 300 * MIB;

struct Disk {
    entry: DeviceFile,
    meta: Arc<dyn MetaStore>,
    dir: tempfile::TempDir,
}

impl Disk {
    /// Creates a loop device; `None` if the test does not run as root.
    fn new(bytes: u64, sector_bytes: u32) -> Option<Self> {
        if pflex_testing::skip_if(std::fs::metadata("/proc/self").unwrap().uid() != 0, "a loop device needs root") {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        let image = dir.path().join("image");
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let path = stdout(&format!("losetup --find --show --sector-size {sector_bytes}"), &image).trim().into();
        let entry = DeviceFile { path, format_if_blank: true, ..device(dir.path()) };
        Some(Self { entry, meta: MemoryMeta::new(), dir })
    }

    /// Creates another loop device over `backing`.
    fn over(backing: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = stdout("losetup --find --show", backing).trim().into();
        let entry = DeviceFile { path, format_if_blank: true, ..device(dir.path()) };
        Self { entry, meta: MemoryMeta::new(), dir }
    }

    /// Creates a device like those of the driver `fuse`: its backing file is in the root of a detached mount.
    fn attached_volume() -> Self {
        let mount = tempfile::tempdir().unwrap();
        stdout("mount -t tmpfs none", mount.path());
        let backing = mount.path().join(format!("pflex-{}", uuid::Uuid::new_v4()));
        File::create(&backing).unwrap().set_len(DISK_BYTES).unwrap();
        let volume = Self::over(&backing);
        stdout("umount --lazy", mount.path());
        volume
    }

    fn open(&self) -> Result<(Store, OpenReport), SdsError> {
        open(&self.entry, &self.meta)
    }

    fn file(&self) -> File {
        File::options().read(true).write(true).open(&self.entry.path).unwrap()
    }

    fn write(&self, offset: u64, bytes: &[u8]) {
        let file = self.file();
        file.write_all_at(bytes, offset).unwrap();
        file.sync_all().unwrap();
    }

    fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.file().read_exact_at(&mut bytes, offset).unwrap();
        bytes
    }

    fn tool(&self, command: &str) -> String {
        stdout(command, &self.entry.path)
    }

    /// Formats the disk as release 0.3 does: every whole MiB is used, and there is no GPT label.
    fn format_without_label(&self, bytes: u64) {
        let geometry = Geometry::for_size(bytes, 0).unwrap();
        let memory = crate::device::MemoryDevice::new(geometry.total_bytes());
        let OpenContext { cluster, sds, .. } = open_context(1);
        Store::format(memory.as_ref(), geometry, self.meta.as_ref(), &new_format(&self.entry, cluster, sds)).unwrap();
        for offset in [0, geometry.front_bytes()] {
            self.write(offset, &crate::device::read_blocking(memory.as_ref(), offset, 4096).unwrap());
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.entry.path).status();
    }
}

fn output(command: &str, path: &Path) -> Output {
    let mut words = command.split(' ');
    Command::new(words.next().unwrap()).args(words).arg(path).env("LC_ALL", "C").output().unwrap()
}

fn stdout(command: &str, path: &Path) -> String {
    let output = output(command, path);
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn is_busy(result: Result<(Store, OpenReport), SdsError>) -> bool {
    matches!(result, Err(SdsError::Device { source: OpenError::Busy { .. }, .. }))
}

#[test]
fn a_raw_disk_is_formatted_if_it_is_blank_and_that_is_wanted() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    let error = open(&DeviceFile { format_if_blank: false, ..disk.entry.clone() }, &disk.meta).map(drop).unwrap_err();
    assert!(matches!(error, SdsError::Device { source: OpenError::NotFormatted, .. }), "{error}");

    // Simulates the backup partition table in the last sector.
    disk.write(DISK_BYTES - 100, &[1]);
    assert!(disk.open().is_err(), "a disk with data is not formatted");
    disk.write(DISK_BYTES - 100, &[0]);
    let (store, report) = disk.open().unwrap();
    assert!(!report.reinitialized && store.stats().units_total > 100);
    drop(store);
    assert_eq!(disk.open().unwrap().1.superblock.uuid, report.superblock.uuid, "the disk is formatted only once");

    // The documented way to reuse a disk.
    disk.tool("blkdiscard --force --zeroout --length 4MiB");
    disk.tool(&format!("blkdiscard --force --zeroout --offset {}", DISK_BYTES - MIB));
    assert_ne!(disk.open().unwrap().1.superblock.uuid, report.superblock.uuid);
}

/// Gives disks names in a directory, as the kernel does in `/dev`.
fn name_disks(dir: &Path, disks: &[&Disk]) {
    for (nth, name) in ["sda", "sdb", "sdc"].into_iter().enumerate() {
        remove_if_exists(&dir.join(name)).unwrap();
        if let Some(disk) = disks.get(nth) {
            std::os::unix::fs::symlink(&disk.entry.path, dir.join(name)).unwrap();
        }
    }
}

#[test]
fn entries_follow_their_disks_and_format_no_other() {
    let [Some(one), Some(two), Some(blank)] = [(); 3].map(|()| Disk::new(DISK_BYTES, 512)) else { return };
    let dir = one.dir.path();
    let meta = &one.meta;
    let known = KnownDisks::in_data_dir(dir);
    let named = |name| DeviceFile { path: dir.join(name), ..one.entry.clone() };
    let entries = ["sda", "sdb"].map(named);
    name_disks(dir, &[&one, &two]);
    for entry in &entries {
        assert!(known.remember(entry, open(entry, meta).unwrap().1.superblock.uuid, SdsId(1)).unwrap());
    }
    let locate = |disks: &[&Disk]| {
        name_disks(dir, disks);
        let located = known.locate(&entries);
        let names: Vec<_> = located.iter().map(|entry| entry.path.file_name().unwrap().to_str().unwrap()).collect();
        (names.join(" "), open(&located[0], meta).map(drop))
    };
    assert!(matches!(locate(&[&blank, &two, &one]), (names, Ok(())) if names == "sdc sdb"));
    assert!(matches!(locate(&[&two, &one]), (names, Ok(())) if names == "sdb sda"));
    let (names, opened) = locate(&[&two]);
    assert_eq!(names, "sda.absent sda");
    assert!(matches!(&known.present(&entries)[..], [(_, path)] if *path == entries[0].path));
    assert!(is_missing(&opened.unwrap_err()));
    assert!(matches!(locate(&[&blank, &two]).1, Err(SdsError::Device { source: OpenError::Replaced, .. })));
    assert!(is_blank(&blank.entry.path).unwrap());

    // A copy of the disk leaves the choice to the operator.
    blank.write(0, &one.read(0, 4096));
    assert_eq!(locate(&[&two, &one, &blank]).0, "sda.absent sda");
    blank.write(0, &[0; 4096]);
    known.forget(&entries[0].path).unwrap();
    locate(&[&blank, &two]).1.unwrap();
}

#[test]
fn an_attached_volume_is_neither_formatted_nor_taken_for_the_disk_whose_image_it_holds() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    let volume = Disk::attached_volume();
    let stacked = Disk::over(&volume.entry.path);
    let is_refused = |entry: &DeviceFile| {
        let refusal = open(entry, &disk.meta).err().map(|error| RefusedDevice::new(entry.clone(), &error));
        refusal.is_some_and(|refusal| refusal.missing && !refusal.has_become_available())
    };
    assert!(is_refused(&volume.entry) && is_refused(&stacked.entry));
    assert!(is_blank(&volume.entry.path).unwrap());

    let dir = disk.dir.path();
    let known = KnownDisks::in_data_dir(dir);
    let entries = [DeviceFile { path: dir.join("sda"), ..disk.entry.clone() }];
    name_disks(dir, &[&disk]);
    let superblock = disk.open().unwrap().1.superblock;
    known.remember(&entries[0], superblock.uuid, superblock.sds).unwrap();
    let copy =
        format!("dd bs=1M conv=sparse,fsync if={} of={}", disk.entry.path.display(), volume.entry.path.display());
    stdout(&copy, Path::new("status=none"));
    for image in [&volume, &stacked] {
        // The disk is pulled, and the volume is found beside its name, or gets that name.
        name_disks(dir, &[image, image]);
        assert!(is_refused(&known.locate(&entries)[0]));
        std::fs::remove_file(&entries[0].path).unwrap();
        assert_eq!(known.locate(&entries)[0].path, entries[0].path);
        name_disks(dir, &[image, &disk]);
        assert_eq!(known.locate(&entries)[0].path, dir.join("sdb"));
    }
    let allowed = DeviceFile { allow_volume: true, ..volume.entry.clone() };
    assert_eq!(open(&allowed, &disk.meta).unwrap().1.superblock.uuid, superblock.uuid);
}

#[test]
fn a_disk_survives_the_loss_of_its_partition_table_but_not_a_new_owner() {
    for sector_bytes in [512, 4096] {
        let Some(disk) = Disk::new(DISK_BYTES, sector_bytes) else { return };
        let (mut store, report) = disk.open().unwrap();
        store
            .replace_operations(
                Default::default(),
                Default::default(),
                Default::default(),
                Default::default(),
                Default::default(),
            )
            .unwrap();
        futures::executor::block_on(store.close()).unwrap();
        // What `sgdisk --zap-all` does, and what `dd` is often used for.
        for length in [34 * 512, 512, MIB as usize] {
            disk.write(0, &vec![0; length]);
            disk.write(DISK_BYTES - 33 * 512, &[0; 33 * 512]);
            assert!(matches!(DiskContent::read(&disk.entry.path), Ok(DiskContent::Device(_))), "{length}");
            assert_eq!(disk.open().unwrap().1.superblock.uuid, report.superblock.uuid, "{length}");
            assert!(disk.tool("blkid --probe").contains(r#"PTTYPE="gpt""#), "the label is restored");
        }
        disk.tool("wipefs --all --force");
        disk.write(0, &[0; 512]);
        disk.tool("mkswap --force");
        assert!(matches!(DiskContent::read(&disk.entry.path), Ok(DiskContent::Other)));
        assert!(matches!(disk.open(), Err(SdsError::Device { source: OpenError::NotFormatted, .. })));
    }
}

#[test]
fn a_missing_disk_is_refused_and_no_file_takes_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let name = format!("pflex-test-{}", uuid::Uuid::new_v4());
    let link = dir.path().join("link");
    std::os::unix::fs::symlink(dir.path().join("unmounted"), &link).unwrap();
    for path in [Path::new("/dev").join(&name), Path::new("/dev/disk").join(&name).join("disk"), link] {
        let entry = DeviceFile { path: path.clone(), format_if_blank: true, ..device(dir.path()) };
        let result = open(&entry, &meta).map(drop);
        let created = path.exists();
        if created {
            let files = FileConfig::default_layout(&path);
            files.journal_path.iter().chain([&path]).for_each(|file| drop(std::fs::remove_file(file)));
        }
        assert!(!created, "{} was created", path.display());
        assert!(RefusedDevice::new(entry, &result.unwrap_err()).missing, "{}", path.display());
    }
}

/// The error decides the exit status, and so whether systemd starts the server again.
#[tokio::test]
async fn a_server_without_any_device_reports_the_disk_that_may_still_appear() {
    let dir = tempfile::tempdir().unwrap();
    let foreign = device(dir.path());
    let late = DeviceFile { path: dir.path().join("late"), ..device(dir.path()) };
    std::fs::write(&foreign.path, [7; 4096]).unwrap();
    std::os::unix::fs::symlink(dir.path().join("absent"), &late.path).unwrap();
    let error =
        open_all(&config(dir.path(), vec![foreign, late]), &open_context(1), false).await.map(drop).unwrap_err();
    assert!(matches!(error, SdsError::Device { source: OpenError::Missing, .. }), "{error}");
}

#[test]
fn a_disk_in_service_is_closed_to_mkfs_and_to_other_servers() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    let serving = disk.open().unwrap();
    for command in ["mkfs.ext4 -q", "mkfs.ext4 -q -F", "wipefs --all", "blkdiscard"] {
        let output = output(command, &disk.entry.path);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && (message.contains("in use") || message.contains("busy")), "{output:?}");
    }
    assert!(flock(disk.file(), FlockOperation::NonBlockingLockExclusive).is_err(), "the lock of release 0.3");
    assert!(is_busy(disk.open()));
    drop(serving);
    disk.open().unwrap();
}

/// Two loop devices on one file are two hosts' ports of one disk: each has its own claim and page cache.
#[tokio::test]
async fn the_former_owner_of_a_shared_disk_writes_nothing_after_the_takeover() {
    let Some(disk) = Disk::new(64 * MIB, 512) else { return };
    let image = disk.dir.path().join("image");
    let other_port = Disk::over(&image);
    let entry = DeviceFile { allow_thin: true, ..disk.entry.clone() };
    let (mut former, report) = open(&entry, &disk.meta).unwrap();
    let superblock = report.superblock;
    former.mark_registered(DeviceId(1)).unwrap();
    // Where the kernel refuses `io_uring`, the threads write the journal.
    drop(former.use_uring());

    let record = MdmDeviceRecord { incarnation: superblock.incarnation, ..MdmDeviceRecord::default() };
    let context = OpenContext { sds: SdsId(2), mdm_records: [(superblock.uuid, record)].into(), ..open_context(1) };
    let (taken, _) = open_one(&other_port.entry, &context, &other_port.meta).unwrap();
    taken.close().await.unwrap();
    let before = std::fs::read(&image).unwrap();

    former
        .replace_operations(
            Default::default(),
            Default::default(),
            Default::default(),
            Default::default(),
            Default::default(),
        )
        .unwrap();
    let closed = former.close().await;
    disk.file().sync_all().unwrap();
    assert!(std::fs::read(&image).unwrap() == before, "the former owner has written");
    assert!(closed.is_err());
    open_one(&other_port.entry, &context, &other_port.meta).unwrap();
}

#[test]
fn the_shared_lock_of_udev_neither_blocks_a_server_nor_is_blocked_by_it() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    let probing = disk.file();
    flock(&probing, FlockOperation::LockShared).unwrap();
    let _serving = disk.open().unwrap();
    flock(disk.file(), FlockOperation::NonBlockingLockShared).unwrap();
}

#[test]
fn a_disk_that_another_program_holds_is_refused_until_it_is_released() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    let mounted = File::options().read(true).custom_flags(libc::O_EXCL).open(&disk.entry.path).unwrap();
    let refused = RefusedDevice::new(disk.entry.clone(), &disk.open().map(drop).unwrap_err());
    assert!(refused.busy && !refused.has_become_available(), "{refused:?}");
    assert!(is_blank(&disk.entry.path).unwrap(), "the disk is not formatted");
    drop(mounted);

    let release_0_3 = disk.file();
    flock(&release_0_3, FlockOperation::LockExclusive).unwrap();
    assert!(!refused.has_become_available());
    drop(release_0_3);
    disk.open().unwrap();
}

#[test]
fn a_stopped_disk_is_recognised_by_blkid_and_wipefs() {
    for sector_bytes in [512, 4096] {
        let Some(disk) = Disk::new(DISK_BYTES, sector_bytes) else { return };
        let (mut store, report) = disk.open().unwrap();
        // Registering rewrites the disk's first block, which the superblock shares with the GPT label.
        store.mark_registered(DeviceId(3)).unwrap();
        drop(store);
        let found = disk.tool("blkid --probe");
        let id = report.superblock.uuid.0;
        assert!(found.contains(r#"PTTYPE="gpt""#) && found.contains(&format!(r#"PTUUID="{id}""#)), "{found}");
        assert_eq!(disk.tool("wipefs --noheadings --output TYPE"), "gpt\ngpt\nPMBR\n");
        let partitions = disk.tool("partx --raw --noheadings --output NAME,TYPE,START");
        assert_eq!(partitions, "pflex f4ad3496-e89c-4275-8e16-dd786d731153 1024\n");
        assert!(disk.tool("blkid --probe --offset 524288").contains(r#"PTTYPE="gpt""#), "the partition is not blank");

        disk.tool("wipefs --all --force");
        assert_eq!(disk.open().unwrap().1.superblock.uuid.0, id, "the second superblock is intact");
        assert!(disk.tool("blkid --probe").contains(r#"PTTYPE="gpt""#), "the label is restored");
    }
}

#[test]
fn a_disk_of_release_0_3_is_labelled_and_keeps_its_last_unit() {
    for (bytes, label) in [(DISK_BYTES, "PMBR"), (DISK_BYTES + 33 * 512, "gpt")] {
        let Some(disk) = Disk::new(bytes, 512) else { return };
        disk.format_without_label(bytes);
        let data = vec![7; MIB as usize];
        disk.write(DISK_BYTES - MIB, &data);
        assert_eq!(disk.tool("wipefs"), "");
        assert_eq!(disk.open().unwrap().1.superblock.geometry.total_bytes(), DISK_BYTES);
        assert!(disk.tool("blkid --probe").contains(&format!(r#"PTTYPE="{label}""#)));
        assert!(disk.tool("wipefs").contains(label));
        assert!(disk.read(DISK_BYTES - MIB, data.len()) == data);

        // Release 0.3 checks the first superblock by a checksum of the whole block.
        let mut block = disk.read(0, 4096);
        let stored: Vec<u8> = block.splice(12..16, [0; 4]).collect();
        assert_eq!((&block[..12], stored), (&b"pflexSDS\x01\0\0\0"[..], crc32c::crc32c(&block).to_le_bytes().into()));
    }
}

#[test]
fn freed_space_is_discarded_and_not_overwritten() {
    let Some(disk) = Disk::new(DISK_BYTES, 512) else { return };
    disk.write(8 * MIB, &vec![7; 3 * MIB as usize]);
    let stat = Path::new("/sys/block").join(disk.entry.path.file_name().unwrap()).join("stat");
    let bytes_written_and_discarded = || {
        let stat = std::fs::read_to_string(&stat).unwrap();
        [6, 13].map(|field| stat.split_whitespace().nth(field).unwrap().parse::<u64>().unwrap() * 512)
    };
    let allocated = || std::fs::metadata(disk.dir.path().join("image")).unwrap().blocks() * 512;
    let device = FileDevice::open(&FileConfig::default_layout(&disk.entry.path)).unwrap();
    let [written, discarded] = bytes_written_and_discarded();
    let before = allocated();
    run(&device, Op::Discard { offset: 9 * MIB, length: MIB }).unwrap();
    assert_eq!(bytes_written_and_discarded(), [written, discarded + MIB]);
    assert!(allocated() < before);
    assert_eq!([disk.read(9 * MIB - 1, 1), disk.read(10 * MIB, 1)], [[7], [7]]);
}

#[test]
fn a_raw_disk_grows_while_it_is_open_and_its_label_follows() {
    for sector_bytes in [512, 4096] {
        let Some(disk) = Disk::new(DISK_BYTES, sector_bytes) else { return };
        let resize = |bytes| {
            File::options().write(true).open(disk.dir.path().join("image")).unwrap().set_len(bytes).unwrap();
            disk.tool("losetup --set-capacity");
        };
        let unused =
            |store: &Store| growth::DiskSize::of(&disk.entry.path).unwrap().unused_by(store.superblock().geometry);
        let (mut store, _) = disk.open().unwrap();
        let units = store.stats().units_total;
        let sector = u64::from(sector_bytes);
        assert_eq!(unused(&store), 0);
        resize(2 * DISK_BYTES);
        assert_eq!(unused(&store), DISK_BYTES);
        store.grow(u64::MAX).unwrap();
        assert_eq!((unused(&store), store.stats().units_total), (0, units + 300));
        drop(store);
        let backup_sector = u64::from_le_bytes(disk.read(sector + 32, 8).try_into().unwrap());
        assert_eq!((backup_sector + 1) * sector, 2 * DISK_BYTES);
        assert_eq!(disk.read(backup_sector * sector, 8), b"EFI PART");
        assert_eq!(disk.open().unwrap().0.stats().units_total, units + 300);

        resize(DISK_BYTES);
        assert!(matches!(disk.open(), Err(SdsError::Device { source: OpenError::Shrunk { .. }, .. })));
    }
}
