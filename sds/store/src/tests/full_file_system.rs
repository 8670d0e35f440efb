//! A thin device whose file system runs out of space counts as full, not as failed.

use std::{path::Path, process::Command};

use super::*;
use crate::device::{Fault, FaultEffect, FaultyDevice, FileConfig, OpKind};

fn no_space(error: &ApplyError) -> bool {
    matches!(error, ApplyError::NoSpace { .. })
}

/// Writes one block to each chunk from `first` on until the device is full. Returns the index that was refused.
fn fill(store: &mut Store, first: u64) -> u64 {
    for index in first.. {
        match store.apply(write(pg(0), chunk(index), index + 1, run(0, 1, 7))) {
            Ok(_) => settle(store),
            Err(error) if no_space(&error) => return index,
            Err(error) => panic!("chunk {index}: {error}"),
        }
    }
    unreachable!("the device never became full")
}

#[test]
fn a_device_without_space_is_full_and_resumes_when_space_returns() {
    let (memory, meta) = formatted(300);
    let device = FaultyDevice::new(memory);
    // A failed preallocation is retried at half the size: 16, 8, 4, 2, 1.
    let refuse = |times| {
        let fault = Fault { kind: OpKind::Allocate, after: 0, within: None, effect: FaultEffect::Error };
        (0..times).for_each(|_| device.inject(fault.clone()));
    };
    let (mut store, _) = Store::open(device.clone(), meta, CONFIG).unwrap();
    store.retry_preallocation();
    poll_durable(&mut store).unwrap();
    refuse(5);
    let filled = fill(&mut store, 0);
    assert!((128..290).contains(&filled), "only the preallocated units are written: {filled}");
    settle(&mut store);
    let stats = store.stats();
    assert_eq!((stats.units_available, u64::from(stats.units_unbacked)), (0, 300 - filled));
    assert!(store.poison().is_none());
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 2)).unwrap().data), [7, 0], "a full device serves reads");
    assert!(!store.reserve(pg(0), chunk(999), 0), "a full device grants no reservation");
    store.apply(write(pg(0), chunk(0), 1000, run(1, 1, 8))).expect("a chunk that has its unit has all of its space");
    refuse(1);
    store.retry_preallocation();
    settle(&mut store);
    poll_durable(&mut store).unwrap();
    assert_eq!(store.stats().units_available, 0, "the retry fails too");
    store.retry_preallocation();
    poll_durable(&mut store).unwrap();
    assert_eq!((u64::from(store.stats().units_available), store.stats().units_unbacked), (300 - filled, 0));
    assert_eq!(fill(&mut store, filled), 300);
    settle(&mut store);
    close(store).unwrap();
}

/// A small file system in memory; unmounted when dropped.
struct Mounted<'a>(&'a Path);

impl<'a> Mounted<'a> {
    fn new(at: &'a Path, size: &str) -> Option<Self> {
        let mount = Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={size}"), "none"]).arg(at).output();
        mount.is_ok_and(|output| output.status.success()).then(|| Self(at))
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(self.0).status();
        assert!(unmounted.is_ok_and(|status| status.success()) || std::thread::panicking(), "the test cleans up");
    }
}

#[tokio::test]
async fn a_full_file_system_is_a_full_device() {
    let directory = tempfile::tempdir().unwrap();
    let Some(_mounted) =
        pflex_testing::found_or_skip(Mounted::new(directory.path(), "128m"), "only root may mount a file system")
    else {
        return;
    };
    let files = FileConfig::default_layout(&directory.path().join("device"));
    let meta = MemoryMeta::new();
    Store::format_files(&files, 1 << 30, false, meta.as_ref(), &FORMAT).unwrap();
    let ballast = directory.path().join("ballast");
    std::fs::write(&ballast, vec![1; 60 << 20]).unwrap();
    let (mut store, _) = Store::open_files(&files, meta.clone(), CONFIG).unwrap();
    store.retry_preallocation();
    let mut written = 0;
    let mut refused = None;
    // Write whole chunks, so that the preallocated space is really used.
    for index in 0..900 {
        match store.apply(write(pg(0), chunk(index), index + 1, run(0, 256, 9))) {
            Ok(_) => written += 1,
            Err(error) if no_space(&error) => {
                refused = Some(index);
                break;
            }
            Err(error) => panic!("chunk {index}: {error}"),
        }
        while store.stats().pending_changes > 0 {
            store.durable().await.expect("a full file system does not poison the store");
        }
    }
    assert!(refused.is_some() && written < 60, "{written} chunks of 1 MiB beside 60 MiB on 128 MiB");
    assert_eq!(tags(&store.read(chunk(0), range(255, 1)).await.unwrap().data), [9]);
    std::fs::remove_file(&ballast).unwrap();
    let mut found = false;
    for _ in 0..3000 {
        store.retry_preallocation();
        match store.apply(write(pg(0), chunk(1000), 1001, run(0, 1, 3))) {
            Ok(_) => {
                found = true;
                break;
            }
            Err(error) => assert!(no_space(&error), "{error}"),
        }
        // Polling drives the store's background work.
        let _ = tokio::time::timeout(std::time::Duration::from_millis(20), store.durable()).await;
    }
    assert!(found, "the ballast's space is available within a minute");
    while store.stats().pending_changes > 0 {
        store.durable().await.unwrap();
    }
    store.close().await.unwrap();
    let (store, _) = Store::open_files(&files, meta, CONFIG).unwrap();
    assert_eq!(store.stats().chunks, written + 1);
}
