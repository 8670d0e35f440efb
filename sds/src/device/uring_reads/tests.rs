//! Tests of the ring on real files. They are skipped with a message if the kernel refuses `io_uring`.

use std::{fs::File, io::Write as _, os::fd::OwnedFd, thread};

use tempfile::TempDir;
use tokio::{sync::oneshot, task::spawn_blocking};

use super::*;
use crate::device::{FileConfig, Outcome, run, testing::conformance};

const FRONT: u64 = 1 << 20;

fn files() -> (TempDir, FileConfig, Arc<FileDevice>) {
    let directory = tempfile::tempdir().unwrap();
    let config = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&config, FRONT, 8 << 20, false).unwrap();
    (directory, config, Arc::new(device))
}

fn kernel_refuses() -> bool {
    let ring = io_uring::IoUring::<io_uring::squeue::Entry>::builder().setup_single_issuer().build(1);
    ring.inspect_err(|error| pflex_testing::skip(format!("the kernel refuses io_uring: {error}"))).is_err()
}

/// Returns a completion and a receiver for its outcome and for whether it ran on this thread.
fn completion() -> (Completion, oneshot::Receiver<(Outcome, bool)>) {
    let ((sender, receiver), here) = (oneshot::channel(), thread::current().id());
    (Box::new(move |outcome| drop(sender.send((outcome, thread::current().id() == here)))), receiver)
}

fn submit(device: &dyn Device, op: Op) -> oneshot::Receiver<(Outcome, bool)> {
    let (done, outcome) = completion();
    device.submit(op, done);
    outcome
}

fn first_byte(done: Completion) -> Read {
    Read { offset: FRONT, file_offset: 0, buffer: BytesMut::from("?"), done }
}

#[tokio::test(flavor = "local")]
async fn it_conforms() {
    if kernel_refuses() {
        return;
    }
    let (_directory, _, threads) = files();
    let device = threads.with_uring().unwrap();
    spawn_blocking(move || conformance::check(&device)).await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn a_flood_of_uncached_reads_overflows_to_the_threads_and_outlives_the_handle() {
    if kernel_refuses() {
        return;
    }
    let (_directory, config, threads) = files();
    let count = MAX_WAITING as u64 + 100;
    let sector = |number: u64| number.to_le_bytes().repeat(64);
    run(&*threads, Op::Write { offset: FRONT, data: (0..count).map(|number| sector(number).into()).collect() })
        .unwrap();
    threads.evict_after_sync(FRONT, 4 << 20);
    // Sync twice: page cache eviction follows the first sync, so it has finished once the second completes.
    (0..2).for_each(|_| drop(run(&*threads, Op::Sync).unwrap()));

    let device = threads.with_uring().unwrap();
    let reads: Vec<_> =
        (0..count).map(|n| submit(&*device, Op::Read { offset: FRONT + n * 512, length: 512 })).collect();
    drop(device);
    FileDevice::open(&config).expect("in-flight reads do not hold the lock");
    for (number, read) in (0..).zip(reads) {
        let (outcome, here) = read.await.unwrap();
        assert!(matches!(outcome, Ok(Done::Read(bytes)) if bytes == sector(number)), "read {number}");
        assert_eq!(here, number < MAX_WAITING as u64, "read {number}");
    }
}

#[tokio::test(flavor = "local")]
async fn a_short_read_fails() {
    if kernel_refuses() {
        return;
    }
    let (_directory, config, threads) = files();
    let device = threads.with_uring().unwrap();
    File::options().write(true).open(&config.path).unwrap().set_len(100).unwrap();
    let (outcome, _) = submit(&*device, Op::Read { offset: FRONT, length: 4096 }).await.unwrap();
    assert!(matches!(outcome, Err(DeviceError::Io { error: io::ErrorKind::UnexpectedEof, .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_read_is_retried_after_a_uring_error_but_not_after_a_disk_error() {
    let (_directory, _, threads) = files();
    let error = |number| Err(io::Error::from_raw_os_error(number));
    for (result, succeeds) in [(Ok(0), true), (error(libc::ECANCELED), true), (error(libc::EIO), false)] {
        let (done, outcome) = completion();
        finish(first_byte(done), result, &Arc::downgrade(&threads));
        match outcome.await.unwrap().0 {
            Ok(done) => assert!(succeeds && matches!(done, Done::Read(bytes) if bytes[..] == [0])),
            Err(error) => assert!(!succeeds, "{error}"),
        }
    }
}

#[tokio::test]
async fn a_dropped_queue_waits_for_the_kernel_to_finish_with_its_buffers() {
    if kernel_refuses() {
        return;
    }
    let (reader, mut writer) = io::pipe().unwrap();
    let (mut queue, (done, mut outcome)) = (Queue::new(OwnedFd::from(reader).into()).unwrap(), completion());
    queue.push(first_byte(done));
    assert!(queue.submit());
    let slow_disk = thread::spawn(move || {
        // Pause, so that a drop of the queue that wrongly does not wait for this read would finish first.
        thread::sleep(Duration::from_millis(100));
        let is_kept = matches!(outcome.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        writer.write_all(b"x").unwrap();
        is_kept
    });
    drop(queue);
    assert!(slow_disk.join().unwrap());
}
