//! An `io_uring` for one device's reads and journal writes, together with their buffers.
//!
//! **Invariant:** a buffer passed to the kernel stays in `Queue::in_flight`, untouched, until its completion is reaped.

#![expect(unsafe_code, reason = "the kernel uses our buffers after the system call has returned")]

use std::{
    fs::File,
    io, mem,
    os::fd::AsRawFd as _,
    task::{Context, Poll},
};

use bytes::BytesMut;
use io_uring::{IoUring, opcode, squeue, types::Fd};
use slab::Slab;
use tokio::io::{Interest, unix::AsyncFd};

use crate::device::{AlignedBuffer, Completion, ReadTag};

/// Maximum operations in flight in the `io_uring`: enough to keep a solid-state disk busy.
pub(super) const DEPTH: usize = 512;

/// An `io_uring` and its operations in flight. Only the thread that created it may poll or drop it.
pub(super) struct Queue {
    ring: AsyncFd<IoUring>,
    files: Files,
    /// The operations and their buffers, keyed by the `user_data` of their entries.
    in_flight: Slab<Job>,
}

/// The descriptors that a ring uses.
pub(in crate::device) struct Files {
    /// The data file.
    pub(in crate::device) cached: File,
    /// The same file opened for direct IO, if its file system supports that.
    pub(in crate::device) direct: Option<File>,
    /// The journal's descriptor that holds the device's lock; `None` if a thread must write the journal.
    pub(in crate::device) journal: Option<File>,
}

/// An operation in the `io_uring`.
pub(super) enum Job {
    Read(Read, BytesMut),
    Write(Write),
}

/// A read of the data file.
pub(super) struct Read {
    /// The read's offset from the start of the device.
    pub(super) offset: u64,
    pub(super) file_offset: u64,
    pub(super) length: usize,
    pub(super) is_direct: bool,
    pub(super) owner: Owner,
}

/// Who gets the outcome of a read.
pub(super) enum Owner {
    Callback(Completion),
    Tag(ReadTag),
}

/// A durable write of the journal, which begins at the start of its file.
pub(super) struct Write {
    pub(super) offset: u64,
    pub(super) data: AlignedBuffer,
    pub(super) done: Completion,
}

impl Queue {
    /// Creates the `io_uring`. Fails on kernels before Linux 6.0, which reject the setup flags.
    pub(super) fn new(files: Files) -> io::Result<Self> {
        // With these `io_uring` flags, completions wait for this thread's next system call and do not interrupt it.
        let ring = IoUring::builder().setup_coop_taskrun().setup_single_issuer().build(DEPTH as u32)?;
        // Try an empty submission: a seccomp filter may allow creating an `io_uring` and forbid its use.
        ring.submit()?;
        // SAFETY: the ring owns its descriptor until it is dropped, and nothing replaces it inside the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        Ok(Self { ring, files, in_flight: Slab::new() })
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() == DEPTH
    }

    pub(super) const fn supports_direct(&self) -> bool {
        self.files.direct.is_some()
    }

    /// Queues a read into an empty `buffer` for the next [`Self::poll_finished`].
    pub(super) fn push_read(&mut self, read: Read, mut buffer: BytesMut) {
        assert!(buffer.is_empty() && buffer.capacity() >= read.length, "the kernel writes within the buffer");
        let file = self.files.direct.as_ref().filter(|_| read.is_direct).unwrap_or(&self.files.cached);
        let entry = opcode::Read::new(Fd(file.as_raw_fd()), buffer.as_mut_ptr(), read.length as u32);
        self.push(entry.offset(read.file_offset).build(), Job::Read(read, buffer));
    }

    /// Queues a write of the journal. Returns it if a thread must do it.
    pub(super) fn push_write(&mut self, write: Write) -> Option<Write> {
        let Some(file) = self.files.journal.as_ref().filter(|_| !self.is_full()) else { return Some(write) };
        let data = write.data.as_slice();
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), data.as_ptr(), data.len() as u32);
        self.push(entry.offset(write.offset).build(), Job::Write(write));
        None
    }

    /// `entry` must use no memory but the buffer of `job`.
    fn push(&mut self, entry: squeue::Entry, job: Job) {
        let entry = entry.user_data(self.in_flight.insert(job) as u64);
        // SAFETY: the slab owns the buffer until its completion is reaped. Growing the slab does not move heap data.
        let pushed = unsafe { self.ring.get_mut().submission().push(&entry) };
        pushed.expect("the caller has checked for a free slot");
    }

    /// Submits the queued operations, and returns a finished one with the number of its bytes. With `None`, the task is
    /// woken for the next.
    pub(super) fn poll_finished(&mut self, context: &mut Context<'_>) -> Option<(Job, io::Result<usize>)> {
        if self.in_flight.is_empty() {
            return None;
        }
        let ring = self.ring.get_mut();
        if !ring.submission().is_empty() {
            // What the kernel does not take, for lack of memory, stays queued for the next poll.
            drop(ring.submit());
        }
        loop {
            if let Some(finished) = self.next_finished() {
                return Some(finished);
            }
            let Poll::Ready(Ok(mut ready)) = self.ring.poll_read_ready(context) else { return None };
            ready.clear_ready();
        }
    }

    fn next_finished(&mut self) -> Option<(Job, io::Result<usize>)> {
        let entry = self.ring.get_mut().completion().next()?;
        let mut job = self.in_flight.remove(entry.user_data() as usize);
        let result = usize::try_from(entry.result()).map_err(|_| io::Error::from_raw_os_error(-entry.result()));
        if let (Job::Read(_, buffer), Ok(filled)) = (&mut job, &result) {
            // SAFETY: the kernel has filled these bytes, which are no more than the read's length and so the capacity.
            unsafe { buffer.set_len(*filled) };
        }
        Some((job, result))
    }
}

impl Drop for Queue {
    /// Waits for the IO in flight, because closing a ring does not. If waiting fails, their buffers are leaked.
    fn drop(&mut self) {
        while !self.in_flight.is_empty() {
            if self.ring.get_ref().submit_and_wait(1).is_err_and(|error| error.kind() != io::ErrorKind::Interrupted) {
                return mem::forget(mem::take(&mut self.in_flight));
            }
            drop(self.next_finished());
        }
    }
}
