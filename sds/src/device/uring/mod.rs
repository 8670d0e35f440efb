//! Small reads through an `io_uring` that belongs to the data thread.
//!
//! A task of that thread owns the ring. It submits all reads that the thread has asked for meanwhile with one system call, and calls
//! the completions itself, so no other thread is woken. Everything else goes to the threads of the [`FileDevice`].
//!
//! Journal writes stay out of the ring, where they were only a few per cent faster. A write there outlives a killed process, and its
//! submission can block the data thread on a file system's journal.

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

/// Reads that may wait for a place in the ring. Further ones go to the threads.
const MAX_WAITING: usize = 1024;
/// Before the next try when the kernel has not taken all submissions, for want of memory.
const SUBMIT_PAUSE: Duration = Duration::from_millis(1);

/// See the module.
pub(super) struct UringDevice {
    threads: Arc<FileDevice>,
    reads: mpsc::Sender<Read>,
}

impl UringDevice {
    /// Starts the task on this thread. It ends when the handle is dropped and all reads are done.
    pub(super) fn start(threads: Arc<FileDevice>) -> io::Result<Self> {
        let (reads, waiting) = mpsc::channel(MAX_WAITING);
        // Weak, so that the device's lock ends with its last handle and not with the task.
        tokio::task::spawn_local(drive(Queue::new(threads.data_file()?)?, waiting, Arc::downgrade(&threads)));
        Ok(Self { threads, reads })
    }
}

impl Device for UringDevice {
    fn capacity(&self) -> u64 {
        self.threads.capacity()
    }

    fn split(&self) -> Option<u64> {
        self.threads.split()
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
            && let Some(file_offset) = offset.checked_sub(self.split().unwrap_or(0))
            && let Ok(place) = self.reads.try_reserve()
        {
            place.send(Read { offset, file_offset, buffer: BytesMut::zeroed(length), done });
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
            1.. = waiting.recv_many(&mut batch, queue.room()), if queue.room() > 0 => {}
            Ok(()) = queue.wait(), if !queue.is_empty() => {}
            () = tokio::time::sleep(SUBMIT_PAUSE), if !all_submitted => {}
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
        Err(error) if !is_of_the_ring(&error) => {
            done(Err(DeviceError::io(OpKind::Read, offset, length as u64, &error)))
        }
        // A plain system call finishes it, or meets the real error.
        Ok(_) | Err(_) => match threads.upgrade() {
            Some(threads) => threads.submit(Op::Read { offset, length }, done),
            None => done(Err(DeviceError::Closed)),
        },
    }
}

/// Whether `io_uring` itself gave the operation up, as when it cannot start a worker thread.
fn is_of_the_ring(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED))
}
