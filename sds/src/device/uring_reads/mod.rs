//! Small reads through an `io_uring` that belongs to the data thread.
//!
//! A task on that thread owns the ring. It submits all pending reads with one system call and runs the completions
//! itself, so no other thread is woken. All other operations go to the thread pools of the [`FileDevice`].
//!
//! Journal writes stay out of the ring, where they were only a few per cent faster. A write there outlives a killed
//! process, and its submission can block the data thread on a file system's journal.

mod queue;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::BytesMut;
use tokio::sync::mpsc;

use self::queue::{Queue, Read};
use super::{Completion, Device, DeviceError, DiskLayout, Done, FileDevice, Op, OpKind, SMALL_READ_BYTES};

/// Maximum reads waiting for a slot in the `io_uring`. Further reads go to the thread pool.
const MAX_WAITING: usize = 1024;
/// Retry delay when the kernel did not accept all `io_uring` submissions, for lack of memory.
const SUBMIT_RETRY_DELAY: Duration = Duration::from_millis(1);

/// A handle to a [`FileDevice`] that sends small reads through `io_uring`.
pub(super) struct UringDevice {
    threads: Arc<FileDevice>,
    reads: mpsc::Sender<Read>,
}

impl UringDevice {
    /// Starts the task that drives the `io_uring` on this thread. It ends when the handle is dropped and all reads are
    /// done.
    pub(super) fn start(threads: Arc<FileDevice>) -> io::Result<Self> {
        let (reads, waiting) = mpsc::channel(MAX_WAITING);
        // The task holds only a weak reference to the device, so that the file lock is released with the device's last
        // handle, not when the task ends.
        tokio::task::spawn_local(drive(Queue::new(threads.data_file()?)?, waiting, Arc::downgrade(&threads)));
        Ok(Self { threads, reads })
    }
}

impl Device for UringDevice {
    fn capacity(&self) -> u64 {
        self.threads.capacity()
    }

    fn data_file_offset(&self) -> Option<u64> {
        self.threads.data_file_offset()
    }

    fn is_thin(&self) -> bool {
        self.threads.is_thin()
    }

    fn disk_layout(&self) -> Option<DiskLayout> {
        self.threads.disk_layout()
    }

    fn submit(&self, op: Op, done: Completion) {
        if let Op::Read { offset, length: length @ ..=SMALL_READ_BYTES } = op
            && op.check(self.capacity()).is_ok()
            && let Some(file_offset) = offset.checked_sub(self.data_file_offset().unwrap_or(0))
            && let Ok(permit) = self.reads.try_reserve()
        {
            permit.send(Read { offset, file_offset, buffer: BytesMut::zeroed(length), done });
        } else {
            self.threads.submit(op, done);
        }
    }

    fn try_read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.threads.try_read(offset, buffer)
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.threads.evict_after_sync(offset, length);
    }
}

async fn drive(mut queue: Queue, mut waiting: mpsc::Receiver<Read>, threads: Weak<FileDevice>) {
    let (mut batch, mut all_submitted) = (Vec::new(), true);
    loop {
        tokio::select! {
            biased;
            1.. = waiting.recv_many(&mut batch, queue.free_slots()), if queue.free_slots() > 0 => {}
            Ok(()) = queue.wait(), if !queue.is_empty() => {}
            () = tokio::time::sleep(SUBMIT_RETRY_DELAY), if !all_submitted => {}
            else => return,
        }
        batch.drain(..).for_each(|read| queue.push(read));
        all_submitted = queue.submit();
        while let Some((read, result)) = queue.next_finished() {
            finish(read, result, &threads);
        }
    }
}

fn finish(Read { offset, buffer, done, .. }: Read, result: io::Result<usize>, threads: &Weak<FileDevice>) {
    let length = buffer.len();
    match result {
        Ok(bytes) if bytes == length => done(Ok(Done::Read(buffer))),
        Err(error) if !is_uring_error(&error) => {
            done(Err(DeviceError::io(OpKind::Read, offset, length as u64, &error)))
        }
        // The `io_uring` read was short or failed. Retry with a plain system call, which either succeeds or returns the
        // real error.
        Ok(_) | Err(_) => match threads.upgrade() {
            Some(threads) => threads.submit(Op::Read { offset, length }, done),
            None => done(Err(DeviceError::Closed)),
        },
    }
}

/// Returns whether the error is from `io_uring` itself, for example because it could not start a worker thread.
fn is_uring_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED))
}
