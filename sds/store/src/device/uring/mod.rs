//! Small reads and journal writes through an `io_uring` that belongs to the data thread.
//!
//! The event loop submits all that is pending with one system call and runs the completions itself
//! ([`Device::poll_ring`]), so no other thread or task is woken. Most reads are direct (`admission`). All other
//! operations go to the thread pools of the [`FileDevice`].
//!
//! **Invariant (S2, S13):** a write in the ring outlives a killed process. It therefore uses the descriptor that holds
//! the device's lock, which the kernel keeps until the write has ended. No successor can open the device before that.

mod admission;
mod buffers;
mod queue;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Context,
};

use rustix::fs::{fstatfs, major, minor};

pub(super) use self::queue::Files;
use self::{
    admission::Admission,
    buffers::Buffers,
    queue::{Job, Owner, Queue, Read, Write},
};
use super::{
    ALIGNMENT, AlignedBuffer, Completion, Device, DeviceError, DiskLayout, Done, FileDevice, FinishedRead, Op, OpKind,
    ReadKind, ReadTag, SMALL_READ_BYTES, Started, aligned_buffer::aligned_capacity,
};

/// A handle to a [`FileDevice`] that sends small reads and journal writes through `io_uring`.
pub(super) struct UringDevice {
    threads: Arc<FileDevice>,
    /// Only the data thread takes this lock.
    state: Mutex<State>,
}

struct State {
    queue: Queue,
    /// For each [`ReadKind`].
    admissions: [Admission; 2],
    buffers: Buffers,
}

impl UringDevice {
    /// Creates the `io_uring`, which only this thread may poll.
    pub(super) fn new(threads: Arc<FileDevice>) -> io::Result<Self> {
        let mut files = threads.ring_files()?;
        files.journal = files.journal.filter(|journal| threads.is_direct() && writes_without_waiting(journal));
        let queue = Queue::new(files)?;
        let admissions = [Admission::new(), Admission::new()];
        Ok(Self { state: Mutex::new(State { queue, admissions, buffers: Buffers::default() }), threads })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the offset in the data file, if the ring takes such a read.
    fn file_offset(&self, offset: u64, length: usize) -> Option<u64> {
        let is_valid = length <= SMALL_READ_BYTES && Op::Read { offset, length }.check(self.capacity()).is_ok();
        let is_valid = is_valid && !self.threads.bad_blocks().is_near(offset, length as u64);
        offset.checked_sub(self.data_file_offset().unwrap_or(0)).filter(|_| is_valid)
    }

    /// Ends an operation. One that the ring itself has failed, or has cut short, is repeated with a plain system call,
    /// which either succeeds or returns the real error. So is a read that failed in the page cache, where the bad sector
    /// may be a neighbour's.
    fn finish(&self, job: Job, result: io::Result<usize>, finished: &mut Vec<FinishedRead>) {
        match job {
            Job::Read(Read { offset, length, is_direct, owner, .. }, buffer) => {
                let outcome = outcome(OpKind::Read, offset, length, result);
                if let Some(Err(_)) = outcome {
                    self.threads.bad_blocks().record_failure(offset, length as u64);
                }
                match (owner, outcome.filter(|outcome| is_direct || outcome.is_ok())) {
                    (Owner::Tag(tag), outcome) => {
                        let data = self.state().buffers.share(buffer);
                        finished.push((tag, outcome.map(|outcome| outcome.map(|()| data))));
                    }
                    (Owner::Callback(done), Some(outcome)) => done(outcome.map(|()| Done::Read(buffer))),
                    (Owner::Callback(done), None) => self.threads.submit(Op::Read { offset, length }, done),
                }
            }
            Job::Write(Write { offset, data, done }) => match outcome(OpKind::WriteDurable, offset, data.len(), result)
            {
                Some(outcome) => done(outcome.map(|()| Done::Ok)),
                None => self.threads.write_journal(offset, data, done),
            },
        }
    }
}

impl State {
    fn is_direct(&self, kind: ReadKind, offset: u64, length: usize) -> bool {
        let is_aligned = offset.is_multiple_of(ALIGNMENT as u64) && length.is_multiple_of(ALIGNMENT);
        is_aligned && self.queue.supports_direct() && !self.admissions[kind as usize].admits(offset)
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
        if let Op::Read { offset, length } = op
            && let Some(file_offset) = self.file_offset(offset, length)
            && let state = &mut *self.state()
            && !state.queue.is_full()
        {
            let is_direct = state.is_direct(ReadKind::Data, offset, length);
            state.admissions[ReadKind::Data as usize].record(offset, length, false);
            let read = Read { offset, file_offset, length, is_direct, owner: Owner::Callback(done) };
            return state.queue.push_read(read, aligned_capacity(length));
        }
        self.threads.submit(op, done);
    }

    fn try_read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let state = &mut *self.state();
        // Probing is not free: a miss starts a read into the cache.
        let is_hit = !state.is_direct(ReadKind::Data, offset, buffer.len()) && self.threads.try_read(offset, buffer);
        if is_hit {
            state.admissions[ReadKind::Data as usize].record(offset, buffer.len(), true);
        }
        is_hit
    }

    fn start_read(&self, offset: u64, length: usize, tag: ReadTag) -> Started {
        let state = &mut *self.state();
        let Some(file_offset) = self.file_offset(offset, length).filter(|_| !state.queue.is_full()) else {
            return Started::Refused;
        };
        let is_direct = state.is_direct(tag.kind, offset, length);
        let mut buffer = state.buffers.take(length);
        let is_hit = !is_direct && {
            buffer.resize(length, 0);
            self.threads.try_read(offset, &mut buffer)
        };
        state.admissions[tag.kind as usize].record(offset, length, is_hit);
        if is_hit {
            return Started::Cached(state.buffers.share(buffer));
        }
        buffer.clear();
        state.queue.push_read(Read { offset, file_offset, length, is_direct, owner: Owner::Tag(tag) }, buffer);
        Started::Queued
    }

    fn write_journal(&self, offset: u64, data: AlignedBuffer, done: Completion) {
        let mut write = Some(Write { offset, data, done });
        let end = self.data_file_offset().unwrap_or_else(|| self.capacity());
        let fits = |write: &Write| offset.saturating_add(write.data.len() as u64) <= end;
        if let Some(valid) = write.take_if(|write| fits(write) && self.threads.may_write_at_once()) {
            write = self.state().queue.push_write(valid);
        }
        if let Some(Write { offset, data, done }) = write {
            self.threads.write_journal(offset, data, done);
        }
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.threads.evict_after_sync(offset, length);
    }

    fn poll_ring(&self, context: &mut Context<'_>, finished: &mut Vec<FinishedRead>) {
        loop {
            // A separate statement, so that the completion runs without the lock.
            let next = self.state().queue.poll_finished(context);
            let Some((job, result)) = next else { return };
            self.finish(job, result, finished);
        }
    }
}

/// Returns whether submitting a direct write of `file` cannot block the data thread, and with it the leases (S6). On
/// ext4 the update of the file's time may wait for the file system's journal, if it has one.
fn writes_without_waiting(file: &File) -> bool {
    const EXT4: u32 = 0xef53;
    const XFS: u32 = 0x5846_5342;
    let Ok(metadata) = file.metadata() else { return false };
    let has_no_journal = || {
        let disk = fs::read_link(format!("/sys/dev/block/{}:{}", major(metadata.dev()), minor(metadata.dev()))).ok()?;
        let task = fs::read_to_string(Path::new("/sys/fs/ext4").join(disk.file_name()?).join("journal_task")).ok()?;
        Some(task.trim() == "<none>")
    };
    metadata.file_type().is_block_device()
        || match fstatfs(file).map(|found| found.f_type as u32) {
            Ok(XFS) => true,
            Ok(EXT4) => has_no_journal() == Some(true),
            Ok(_) | Err(_) => false,
        }
}

/// Returns `None` if the operation was short, if `io_uring` itself failed, for example to start a worker thread, or if
/// direct IO was refused.
fn outcome(kind: OpKind, offset: u64, length: usize, result: io::Result<usize>) -> Option<Result<(), DeviceError>> {
    match result {
        Ok(done) => (done == length).then_some(Ok(())),
        Err(error) => match error.raw_os_error() {
            Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED | libc::EINVAL) => None,
            _ => Some(Err(DeviceError::io(kind, offset, length as u64, &error))),
        },
    }
}
