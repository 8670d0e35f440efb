//! How a file device uses the page cache and its descriptors.

use super::*;
use crate::device::testing::cached_bytes;

/// Opens a device on which every read through the page cache fails, as beside a bad sector.
fn open_with_failing_cache(config: &FileConfig) -> FileDevice {
    let write_only = |path| OpenOptions::new().write(true).open(path).unwrap();
    let data = write_only(&config.path);
    let front = config.journal_path.as_ref().map(write_only);
    FileDevice::start(Files { data, front, ..Files::open(config).unwrap() }).unwrap()
}

#[test]
fn a_read_that_fails_in_the_page_cache_is_repeated_on_the_disk() {
    const FRONT: usize = 1 << 20;
    let directory = tempfile::tempdir().unwrap();
    let config = FileConfig::default_layout(&directory.path().join("device"));
    drop(FileDevice::create(&config, FRONT as u64, 8 << 20, false).unwrap());
    let device = open_with_failing_cache(&config);
    let content: Bytes = (0..2 * FRONT).map(|at| (at % 251) as u8).collect();
    for start in [0, FRONT] {
        // Small enough to stay dirty in the cache.
        let data = vec![content.slice(start..start + 3 * ALIGNMENT)];
        device.run_now(Op::Write { offset: start as u64, data }).unwrap();
        for (skipped, length) in [(0, ALIGNMENT), (ALIGNMENT, 2 * ALIGNMENT), (7, 1), (ALIGNMENT - 1, 2)] {
            let offset = start + skipped;
            let outcome = device.run_now(Op::Read { offset: offset as u64, length });
            let is_right = matches!(outcome, Ok(Done::Read(bytes)) if bytes == content[offset..][..length]);
            assert!(is_right, "{length} bytes at {offset}");
        }
    }
}

/// O_SYNC is O_DSYNC plus one bit, which would make each journal write wait for the inode's timestamps as well.
#[test]
fn a_durable_write_waits_for_its_data_only() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("device");
    std::fs::write(&path, [0; 4096]).unwrap();
    let (file, _) = open_durable(&path).unwrap();
    let flags = fcntl_getfl(&file).unwrap().bits().cast_signed();
    assert_eq!(flags & libc::O_SYNC, libc::O_DSYNC);
}

#[test]
fn an_open_forgets_cached_pages() {
    let directory = tempfile::tempdir().unwrap();
    let is_missing = rustix::fs::statfs(directory.path()).unwrap().f_type == libc::TMPFS_MAGIC;
    if pflex_testing::skip_if(is_missing, "TMPDIR is not on a disk") {
        return;
    }
    let config = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&config, 1 << 20, 8 << 20, false).unwrap();
    device.run_now(Op::Write { offset: 1 << 20, data: vec![vec![7; 4096].into()] }).unwrap();
    drop(device);
    assert!(cached_bytes(&config.path) > 0);
    let _device = FileDevice::open(&config).unwrap();
    assert_eq!(cached_bytes(&config.path), 0);
}

#[test]
fn reads_do_not_update_the_access_time() {
    const MIB: u64 = 1 << 20;
    let directory = tempfile::tempdir().unwrap();
    let config = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&config, MIB, 8 * MIB, false).unwrap();
    let file = File::open(&config.path).unwrap();
    file.set_times(std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH)).unwrap();
    for length in [MIB as usize, 4096] {
        crate::device::run(&device, Op::Read { offset: MIB, length }).unwrap();
    }
    assert_eq!(file.metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
}

#[test]
fn a_resting_block_fails_without_its_neighbours_until_it_is_written() {
    const FRONT: u64 = 1 << 20;
    const BLOCK: u64 = ALIGNMENT as u64;
    let directory = tempfile::tempdir().unwrap();
    let config = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&config, FRONT, 8 << 20, false).unwrap();
    let write = |block, byte| (FRONT + block * BLOCK, vec![Bytes::from(vec![byte; ALIGNMENT])]);
    let read = |block| match device.run_now(Op::Read { offset: FRONT + block * BLOCK, length: ALIGNMENT }) {
        Ok(Done::Read(bytes)) => Some(bytes[0]),
        _ => None,
    };
    device.run_now(Op::WriteMany { writes: (0..3).map(|block| write(block, 1)).collect() }).unwrap();
    let began = Instant::now();
    device.bad_blocks().record_direct_failure(FRONT + BLOCK, BLOCK, began, began + std::time::Duration::from_secs(7));
    assert_eq!([0, 1, 2].map(read), [Some(1), None, Some(1)]);
    let (offset, data) = write(1, 2);
    device.run_now(Op::Write { offset, data }).unwrap();
    assert_eq!([0, 1, 2].map(read), [Some(1), Some(2), Some(1)]);
}
