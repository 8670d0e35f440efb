//! Tests of the ring on real files. They are skipped with a message if the kernel refuses `io_uring`.

use std::{
    fs::File,
    future::poll_fn,
    io::Write as _,
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    pin::pin,
    task::{Poll, Waker},
    thread,
    time::Duration,
};

use bytes::BytesMut;
use tempfile::TempDir;
use tokio::{sync::oneshot, task::spawn_blocking};

use super::*;
use crate::device::{
    FileConfig, Outcome, run,
    testing::{cached_bytes, conformance},
};

const FRONT: u64 = 1 << 20;

fn files() -> (TempDir, FileConfig, Arc<FileDevice>) {
    let directory = tempfile::tempdir().unwrap();
    let config = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&config, FRONT, 8 << 20, false).unwrap();
    (directory, config, Arc::new(device))
}

fn kernel_refuses() -> bool {
    let ring = io_uring::IoUring::<io_uring::squeue::Entry>::builder().setup_single_issuer().build(1);
    pflex_testing::skip_for(ring.err().map(|error| format!("the kernel refuses io_uring: {error}")))
}

/// Returns a completion and a receiver for its outcome and for whether it ran on this thread.
fn completion() -> (Completion, oneshot::Receiver<(Outcome, bool)>) {
    let (sender, receiver) = oneshot::channel();
    let here = thread::current().id();
    (Box::new(move |outcome| drop(sender.send((outcome, thread::current().id() == here)))), receiver)
}

fn submit(device: &dyn Device, op: Op) -> oneshot::Receiver<(Outcome, bool)> {
    let (done, outcome) = completion();
    device.submit(op, done);
    outcome
}

fn first_byte(done: Completion) -> Read {
    Read { offset: FRONT, file_offset: 0, length: 1, is_direct: false, owner: Owner::Callback(done) }
}

/// Awaits `future` in a task that polls the device, as the event loop does.
async fn drive<T>(device: &dyn Device, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|context| {
        device.poll_ring(context, &mut Vec::new());
        future.as_mut().poll(context)
    })
    .await
}

#[tokio::test(flavor = "local")]
async fn it_conforms() {
    if kernel_refuses() {
        return;
    }
    let (_directory, _, threads) = files();
    let device = threads.with_uring().unwrap();
    let checked = Arc::clone(&device);
    let suite = spawn_blocking(move || conformance::check(&checked));
    // The suite submits from another thread, which wakes no task.
    while !suite.is_finished() {
        drive(&*device, tokio::time::sleep(Duration::from_millis(1))).await;
    }
    suite.await.unwrap();
}

#[tokio::test(flavor = "local")]
async fn a_flood_of_uncached_reads_overflows_to_the_threads() {
    if kernel_refuses() {
        return;
    }
    let (_directory, _, threads) = files();
    let count = queue::DEPTH as u64 + 100;
    let sector = |number: u64| number.to_le_bytes().repeat(64);
    run(&*threads, Op::Write { offset: FRONT, data: (0..count).map(|number| sector(number).into()).collect() })
        .unwrap();
    threads.evict_after_sync(FRONT, 4 << 20);
    // Sync twice: page cache eviction follows the first sync, so it has finished once the second completes.
    (0..2).for_each(|_| drop(run(&*threads, Op::Sync).unwrap()));

    let device = threads.with_uring().unwrap();
    let reads: Vec<_> =
        (0..count).map(|n| submit(&*device, Op::Read { offset: FRONT + n * 512, length: 512 })).collect();
    for (number, read) in (0..).zip(reads) {
        let (outcome, here) = drive(&*device, read).await.unwrap();
        assert!(matches!(outcome, Ok(Done::Read(bytes)) if bytes == sector(number)), "read {number}");
        assert_eq!(here, number < queue::DEPTH as u64, "read {number}");
    }
}

#[tokio::test(flavor = "local")]
async fn a_first_read_leaves_nothing_in_the_page_cache_and_a_second_one_is_cached() {
    if kernel_refuses() {
        return;
    }
    let (directory, config, threads) = files();
    let is_missing = !threads.is_direct() || rustix::fs::statfs(directory.path()).unwrap().f_type == libc::TMPFS_MAGIC;
    if pflex_testing::skip_if(is_missing, "TMPDIR is not on a disk with direct IO") {
        return;
    }
    run(&*threads, Op::Write { offset: FRONT, data: vec![vec![7; 1 << 20].into()] }).unwrap();
    let device = threads.with_uring().unwrap();
    let offset = FRONT + 40_960;
    for is_repeated in [false, true] {
        device.try_read(offset, &mut [0; ALIGNMENT]);
        let (outcome, _) = drive(&*device, submit(&*device, Op::Read { offset, length: ALIGNMENT })).await.unwrap();
        assert!(matches!(outcome, Ok(Done::Read(bytes)) if bytes == [7; ALIGNMENT][..]));
        assert_eq!(cached_bytes(&config.path) > 0, is_repeated);
    }
    assert!(device.try_read(offset, &mut [0; ALIGNMENT]));
}

/// A reused buffer is not cleared, so a read that the page cache serves in part must not count as a hit.
#[tokio::test(flavor = "local")]
async fn a_partly_cached_read_has_nothing_of_its_buffers_last_read() {
    const BLOCKS: usize = 4;
    const LENGTH: usize = BLOCKS * ALIGNMENT;
    if kernel_refuses() {
        return;
    }
    let (directory, config, threads) = files();
    let is_missing = !threads.is_direct() || rustix::fs::statfs(directory.path()).unwrap().f_type == libc::TMPFS_MAGIC;
    if pflex_testing::skip_if(is_missing, "TMPDIR is not on a disk with direct IO") {
        return;
    }
    let content: Vec<u8> = (0..=u8::MAX).flat_map(|block| [block; ALIGNMENT]).collect();
    run(&*threads, Op::Write { offset: FRONT, data: vec![content.clone().into()] }).unwrap();
    let file = File::open(&config.path).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).unwrap();
    let device = UringDevice::new(threads).unwrap();
    for cached_blocks in 0..1 << BLOCKS {
        let at = cached_blocks * 2 * LENGTH;
        let offset = FRONT + at as u64;
        // Fills the buffer with other blocks.
        drop(read_tagged(&device, offset + LENGTH as u64, LENGTH).await);
        file.sync_all().unwrap();
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        for block in (0..BLOCKS).filter(|block| cached_blocks >> block & 1 == 1) {
            file.read_exact_at(&mut [0; ALIGNMENT], (at + block * ALIGNMENT) as u64).unwrap();
        }
        // A read that repeats a recent one tries the cache.
        device.state().admissions[ReadKind::Data as usize].record(offset, LENGTH, false);
        assert!(read_tagged(&device, offset, LENGTH).await == content[at..][..LENGTH], "blocks {cached_blocks:04b}");
    }
}

async fn read_tagged(device: &UringDevice, offset: u64, length: usize) -> bytes::Bytes {
    match device.start_read(offset, length, ReadTag::new(ReadKind::Data, 0)) {
        Started::Cached(data) => data,
        Started::Refused => panic!("the ring takes a small read"),
        Started::Queued => {
            let finished = poll_fn(|context| {
                let mut finished = Vec::new();
                device.poll_ring(context, &mut finished);
                finished.pop().map_or(Poll::Pending, Poll::Ready)
            });
            finished.await.1.unwrap().unwrap()
        }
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
    let (outcome, _) = drive(&*device, submit(&*device, Op::Read { offset: FRONT, length: 4096 })).await.unwrap();
    assert!(matches!(outcome, Err(DeviceError::Io { error: io::ErrorKind::UnexpectedEof, .. })), "{outcome:?}");
}

#[tokio::test]
async fn a_read_is_retried_unless_the_disk_has_failed_it_directly() {
    if kernel_refuses() {
        return;
    }
    let (_directory, _, threads) = files();
    let device = UringDevice::new(threads).unwrap();
    let error = |number| Err(io::Error::from_raw_os_error(number));
    for (result, is_direct, succeeds) in [
        (Ok(0), true, true),
        (error(libc::ECANCELED), true, true),
        (error(libc::EINVAL), true, true),
        (error(libc::EIO), false, true),
        (error(libc::EIO), true, false),
    ] {
        let (done, outcome) = completion();
        device.finish(Job::Read(Read { is_direct, ..first_byte(done) }, BytesMut::new()), result, &mut Vec::new());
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
    let files = Files { cached: OwnedFd::from(reader).into(), direct: None, journal: None };
    let mut queue = Queue::new(files).unwrap();
    let (done, mut outcome) = completion();
    queue.push_read(first_byte(done), aligned_capacity(1));
    assert!(queue.poll_finished(&mut Context::from_waker(Waker::noop())).is_none());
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

#[tokio::test(flavor = "local")]
async fn a_journal_write_completes_on_the_polling_thread_and_reaches_its_file() {
    if kernel_refuses() {
        return;
    }
    let (_directory, config, threads) = files();
    let is_in_ring = threads.is_direct() && writes_without_waiting(&threads.ring_files().unwrap().journal.unwrap());
    let device = threads.with_uring().unwrap();
    // The second write straddles the end of the journal's file.
    for (offset, is_valid) in [(8192, true), (FRONT - 4096, false)] {
        let (done, outcome) = completion();
        device.write_journal(offset, AlignedBuffer::padded(&[7; 8192]), done);
        let (outcome, here) = drive(&*device, outcome).await.unwrap();
        assert_eq!((outcome.is_ok(), here), (is_valid, is_valid && is_in_ring), "{outcome:?}");
    }
    let journal = std::fs::read(config.journal_path.unwrap()).unwrap();
    assert!(journal.len() as u64 == FRONT && journal[8192..16_384] == [7; 8192]);
}

/// After a kill, the kernel keeps only the descriptors of the IO in flight.
#[test]
fn a_successor_waits_for_the_journal_write_of_a_killed_process_but_not_for_its_reads() {
    let (_directory, config, threads) = files();
    let Files { journal: write, cached: _read, direct: _direct_read } = threads.ring_files().unwrap();
    drop(threads);
    assert_eq!(FileDevice::open(&config).map(drop).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    drop(write);
    FileDevice::open(&config).unwrap();
}
