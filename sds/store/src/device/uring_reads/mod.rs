//! Small reads through an `io_uring` that belongs to the data thread.
//!
//! The event loop submits all pending reads with one system call and runs the completions itself
//! ([`Device::poll_reads`]), so no other thread or task is woken. Most reads are direct (`admission`). All other
//! operations go to the thread pools of the [`FileDevice`].
//!
//! Journal writes stay out of the ring, where they were only a few per cent faster. A write there outlives a killed
//! process, and its submission can block the data thread on a file system's journal.

mod admission;
mod queue;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Context,
};

use bytes::BytesMut;

use self::{
    admission::Admission,
    queue::{Queue, Read},
};
use super::{ALIGNMENT, Completion, Device, DeviceError, DiskLayout, Done, FileDevice, Op, OpKind, SMALL_READ_BYTES};

/// A handle to a [`FileDevice`] that sends small reads through `io_uring`.
pub(super) struct UringDevice {
    threads: Arc<FileDevice>,
    /// Only the data thread takes this lock.
    state: Mutex<(Queue, Admission)>,
}

impl UringDevice {
    /// Creates the `io_uring`, which only this thread may poll.
    pub(super) fn new(threads: Arc<FileDevice>) -> io::Result<Self> {
        let (cached, direct) = threads.data_files()?;
        Ok(Self { state: Mutex::new((Queue::new(cached, direct)?, Admission::new())), threads })
    }

    fn state(&self) -> MutexGuard<'_, (Queue, Admission)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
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
            && let (queue, admission) = &mut *self.state()
            && !queue.is_full()
        {
            let is_direct = is_direct(queue, admission, offset, length);
            admission.record(offset, length, false);
            return queue.push(Read { offset, file_offset, length, is_direct, done });
        }
        self.threads.submit(op, done);
    }

    fn try_read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let (queue, admission) = &mut *self.state();
        // Probing is not free: a miss starts a read into the cache.
        let is_hit = !is_direct(queue, admission, offset, buffer.len()) && self.threads.try_read(offset, buffer);
        if is_hit {
            admission.record(offset, buffer.len(), true);
        }
        is_hit
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.threads.evict_after_sync(offset, length);
    }

    fn poll_reads(&self, context: &mut Context<'_>) {
        loop {
            // A separate statement, so that the completion runs without the lock.
            let next = self.state().0.poll_finished(context);
            let Some((read, result)) = next else { return };
            finish(read, result, &self.threads);
        }
    }
}

fn is_direct(queue: &Queue, admission: &Admission, offset: u64, length: usize) -> bool {
    let is_aligned = offset.is_multiple_of(ALIGNMENT as u64) && length.is_multiple_of(ALIGNMENT);
    is_aligned && queue.supports_direct() && !admission.admits(offset)
}

fn finish(Read { offset, length, done, .. }: Read, result: io::Result<BytesMut>, threads: &FileDevice) {
    match result {
        Ok(buffer) if buffer.len() == length => done(Ok(Done::Read(buffer))),
        Err(error) if is_disk_error(&error) => done(Err(DeviceError::io(OpKind::Read, offset, length as u64, &error))),
        // Retry with a plain system call, which either succeeds or returns the real error.
        Ok(_) | Err(_) => threads.submit(Op::Read { offset, length }, done),
    }
}

/// Returns false if `io_uring` itself failed, for example to start a worker thread, or direct IO was refused.
fn is_disk_error(error: &io::Error) -> bool {
    !matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED | libc::EINVAL))
}
