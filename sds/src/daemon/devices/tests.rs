//! Devices in files: formatting, and which ones are refused.

use std::os::unix::fs::MetadataExt as _;

use pflex_common::net::Endpoint;

use super::*;
use crate::store::{LocalDb, MemoryMeta};

pub(super) fn device(dir: &Path) -> DeviceFile {
    let path = dir.join("device0");
    DeviceFile {
        path,
        size_bytes: 64 << 20,
        journal_bytes: Some(0),
        pool: String::new(),
        preallocate: false,
        sparse: false,
        format_if_blank: false,
        allow_thin: false,
        allow_volume: false,
        self_contained: None,
        discard: None,
        grow_to: None,
        known: None,
    }
}

#[test]
fn a_restored_cluster_remembers_the_devices_of_its_backup_and_those_since_the_restore() {
    let context = OpenContext { removed_below: DeviceId(4), removed_above: Some(DeviceId(100)), ..open_context(1) };
    let remembered = [0, 3, 4, 100, 101].map(|id| context.was_id_assigned(DeviceId(id)));
    assert_eq!(remembered, [false, true, false, false, true]);
}

pub(super) fn open_context(cluster: u8) -> OpenContext {
    OpenContext { cluster: ClusterId::from_bytes([cluster; 16]), sds: SdsId(1), ..OpenContext::default() }
}

pub(super) fn open(device: &DeviceFile, meta: &Arc<dyn MetaStore>) -> Result<(Store, OpenReport), SdsError> {
    open_one(device, &open_context(1), meta)
}

#[test]
fn a_format_that_was_interrupted_is_done_again() {
    let dir = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let device = device(dir.path());
    for leftover in ["device0.unfinished", "device0.unfinished.journal", "device0.journal"] {
        std::fs::write(dir.path().join(leftover), b"half").unwrap();
    }
    let (_, report) = open(&device, &meta).unwrap();
    assert!(!report.reinitialized);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "only the data file and the journal exist");
}

#[test]
fn a_server_waits_for_its_only_disk_if_that_fails_to_open_but_not_for_a_wrong_path() {
    use rustix::io::Errno;
    let file = device(Path::new("disks"));
    let context = OpenContext { mdm_records: [Default::default()].into(), ..OpenContext::default() };
    for (errno, waits) in [(Errno::IO, true), (Errno::ROFS, true), (Errno::ISDIR, false)] {
        let source = OpenError::File { action: "open", path: file.path.clone(), source: errno.into() };
        let refused = RefusedDevice::new(file.clone(), &SdsError::Device { path: file.path.clone(), source });
        assert_eq!(is_worth_waiting(&context, &[refused]), waits, "{errno}");
    }
}

#[test]
fn a_busy_file_is_refused_until_it_is_released() {
    let dir = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let device = device(dir.path());
    drop(open(&device, &meta).unwrap());
    let holder = File::open(&device.path).unwrap();
    holder.lock().unwrap();
    let refused = RefusedDevice::new(device.clone(), &open(&device, &meta).map(drop).unwrap_err());
    assert!(refused.busy && !refused.has_become_available(), "{refused:?}");
    holder.unlock().unwrap();
    assert!(refused.has_become_available());
    open(&device, &meta).unwrap();
}

#[test]
fn a_device_that_is_missing_beside_its_journal_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let device = device(dir.path());
    let (mut store, _) = open(&device, &meta).unwrap();
    store.mark_registered(DeviceId(3)).unwrap();
    drop(store);
    std::fs::remove_file(&device.path).unwrap();
    let error = open(&device, &meta).map(drop).unwrap_err();
    assert!(error.to_string().contains("check that its disk is mounted"), "{error}");
}

#[test]
fn a_missing_directory_is_reported_and_not_created() {
    let dir = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let mount = dir.path().join("disk7");
    let error = open(&device(&mount), &meta).map(drop).unwrap_err();
    let message = describe(&error);
    assert!(message.contains(&format!("directory {} does not exist", mount.display())) && !mount.exists(), "{message}");
}

pub(super) fn config(dir: &Path, devices: Vec<DeviceFile>) -> SdsConfig {
    SdsConfig {
        busy_poll: std::time::Duration::ZERO,
        restore_grace: crate::worker::RESTORE_GRACE,
        seal_age: crate::worker::SEAL_AGE,
        memory_limit: None,
        name: "s".to_owned(),
        mdm: Vec::new(),
        data_dir: dir.join("data"),
        data: Endpoint::new("127.0.0.1", 0).into(),
        control: Endpoint::new("127.0.0.1", 0).into(),
        management: Endpoint::new("127.0.0.1", 0).into(),
        devices,
    }
}

#[tokio::test]
async fn a_device_that_is_refused_does_not_keep_the_others_from_serving() {
    let dir = tempfile::tempdir().unwrap();
    let devices: Vec<_> =
        (0..3).map(|n| DeviceFile { path: dir.path().join(format!("device{n}")), ..device(dir.path()) }).collect();
    let config = config(dir.path(), devices);
    let context = open_context(1);
    let open = || open_all(&config, &context, false);
    let all = open().await.unwrap();
    assert_eq!((all.open.len(), all.refused.len()), (3, 0));
    drop(all);
    let garbage = vec![7; 64 << 20];
    std::fs::write(&config.devices[1].path, &garbage).unwrap();
    let some = open().await.unwrap();
    let paths: Vec<_> = some.open.iter().map(|device| &device.file.path).collect();
    assert_eq!(paths, [&config.devices[0].path, &config.devices[2].path]);
    assert_eq!(some.refused[0].file.path, config.devices[1].path);
    assert!(some.refused[0].why.contains("is refused: "), "{}", some.refused[0].why);
    assert!(std::fs::read(&config.devices[1].path).unwrap() == garbage, "the refused device is untouched");
    drop(some);
    for device in &config.devices {
        std::fs::write(&device.path, &garbage).unwrap();
    }
    assert!(matches!(open().await.map(drop), Err(SdsError::Device { path, .. }) if path == config.devices[0].path));
}

#[test]
fn a_data_file_of_another_device_is_refused() {
    for (other_size, other_journal) in [(64 << 20, 0), (80 << 20, 0), (96 << 20, 32 << 20)] {
        let here = tempfile::tempdir().unwrap();
        let there = tempfile::tempdir().unwrap();
        let meta: Arc<dyn MetaStore> = MemoryMeta::new();
        let ours = device(here.path());
        let theirs = DeviceFile { size_bytes: other_size, journal_bytes: Some(other_journal), ..device(there.path()) };
        drop(open(&ours, &meta).unwrap());
        drop(open_one(&theirs, &open_context(2), &meta).unwrap());
        std::fs::copy(&theirs.path, &ours.path).unwrap();
        let error = open(&ours, &meta).map(drop).unwrap_err();
        assert!(error.to_string().contains("is refused"), "{error}");
    }
}

#[tokio::test]
async fn a_server_waits_for_its_only_disk_unless_it_is_new_or_may_be_running_twice() {
    let dir = tempfile::tempdir().unwrap();
    let absent = DeviceFile { path: dir.path().join("by-id"), ..device(dir.path()) };
    std::os::unix::fs::symlink(dir.path().join("nothing"), &absent.path).unwrap();
    let mdm_records = [(DeviceUuid::from_bytes([3; 16]), MdmDeviceRecord::default())].into();
    let new = open_context(1);
    let known = OpenContext { mdm_records, ..open_context(1) };
    let alone = config(dir.path(), vec![absent.clone()]);
    assert!(open_all(&alone, &new, false).await.is_err_and(|error| is_missing(&error)));
    let waiting = open_all(&alone, &known, false).await.unwrap();
    assert!(waiting.open.is_empty() && waiting.refused[0].missing);
    drop(waiting);

    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    let _in_use = open(&device(dir.path()), &meta).unwrap();
    assert!(open_all(&config(dir.path(), vec![absent, device(dir.path())]), &known, false).await.is_err());
}

#[tokio::test]
async fn a_silent_disk_is_left_alone_until_its_attempt_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let named = |name| DeviceFile { path: dir.path().join(name), ..device(dir.path()) };
    let config = config(dir.path(), vec![named("hung"), named("healthy")]);
    drop(open_all(&config, &open_context(1), false).await.unwrap());
    let attempt = File::open(&config.devices[0].path).unwrap();
    attempt.lock().unwrap();
    let context = OpenContext { silent: vec![config.devices[0].path.clone()], ..open_context(1) };
    let devices = open_all(&config, &context, false).await.unwrap();
    let ([open], [refused]) = (&devices.open[..], &devices.refused[..]) else { panic!("{:?}", devices.refused) };
    assert_eq!(open.file.path, config.devices[1].path);
    assert!(refused.why.ends_with("does not answer") && !refused.has_become_available(), "{refused:?}");
    attempt.unlock().unwrap();
    assert!(refused.has_become_available());
}

#[test]
fn sectors_and_pages_over_4_kib_are_refused() {
    assert_eq!([512, 4096].map(|sector| describe_large_blocks(sector, 4096)), [None, None]);
    assert!(describe_large_blocks(16 << 10, 4096).unwrap().starts_with("its sectors have 16 KiB"));
    assert!(describe_large_blocks(512, 64 << 10).unwrap().starts_with("this kernel's pages have 64 KiB"));
}

#[test]
fn a_file_that_has_shrunk_is_refused_with_the_size_that_it_needs() {
    let dir = tempfile::tempdir().unwrap();
    let device = device(dir.path());
    let meta: Arc<dyn MetaStore> = MemoryMeta::new();
    drop(open(&device, &meta).unwrap());
    let file = File::options().write(true).open(&device.path).unwrap();
    let length = file.metadata().unwrap().len();
    file.set_len(length - (3 << 20)).unwrap();
    let message = describe(&open(&device, &meta).map(drop).unwrap_err());
    assert!(message.contains("has shrunk") && message.contains("3 MiB"), "{message}");
    file.set_len(length).unwrap();
    open(&device, &meta).unwrap();
}

#[test]
fn a_file_is_extended_and_its_device_grows_while_it_is_open() {
    for (self_contained, preallocate) in [(true, false), (false, true)] {
        let dir = tempfile::tempdir().unwrap();
        let device = DeviceFile { self_contained: Some(self_contained), preallocate, ..device(dir.path()) };
        let meta: Arc<dyn MetaStore> = LocalDb::open(&dir.path().join("sds_local.db"), &[]).unwrap();
        let (mut store, _) = open(&device, &meta).unwrap();
        let unused = |store: &Store| growth::DiskSize::of(&device.path).unwrap().unused_by(store.superblock().geometry);
        let units = store.stats().units_total;
        for (bytes, expected) in [(1 << 20, 0), (device.size_bytes + (32 << 20) + 5, 32 << 20)] {
            growth::extend_file(&device, bytes).unwrap();
            assert_eq!(unused(&store), expected);
        }
        assert_eq!(std::fs::metadata(&device.path).unwrap().blocks() * 512 > 64 << 20, preallocate);
        store.grow(u64::MAX).unwrap();
        assert_eq!((unused(&store), store.stats().units_total), (0, units + 32));
        drop(store);
        assert_eq!(open(&device, &meta).unwrap().0.stats().units_total, units + 32);

        File::options().write(true).open(&device.path).unwrap().set_len(40 << 20).unwrap();
        assert!(matches!(growth::extend_file(&device, 1 << 30), Err(OpenError::Shrunk { .. })));
    }
}
