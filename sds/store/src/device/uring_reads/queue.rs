//! An `io_uring` for the reads of one file, together with their buffers.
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
use io_uring::{IoUring, opcode, types::Fd};
use slab::Slab;
use tokio::io::{Interest, unix::AsyncFd};

use crate::device::{Completion, aligned_buffer::aligned_capacity};

/// Maximum reads in flight in the `io_uring`: enough to keep a solid-state disk busy.
pub(super) const DEPTH: usize = 512;

/// An `io_uring` and its in-flight reads. Only the thread that created it may poll or drop it.
pub(super) struct Queue {
    ring: AsyncFd<IoUring>,
    cached: File,
    /// The same file opened for direct IO, if its file system supports that.
    direct: Option<File>,
    /// The reads and their empty buffers, keyed by the `user_data` of their entries.
    in_flight: Slab<(Read, BytesMut)>,
}

/// A device read in the `io_uring`.
pub(super) struct Read {
    /// The read's offset from the start of the device.
    pub(super) offset: u64,
    pub(super) file_offset: u64,
    pub(super) length: usize,
    pub(super) is_direct: bool,
    pub(super) done: Completion,
}

impl Queue {
    /// Creates the `io_uring`. Fails on kernels before Linux 6.0, which reject the setup flags.
    pub(super) fn new(cached: File, direct: Option<File>) -> io::Result<Self> {
        // With these `io_uring` flags, completions wait for this thread's next system call and do not interrupt it.
        let ring = IoUring::builder().setup_coop_taskrun().setup_single_issuer().build(DEPTH as u32)?;
        // Try an empty submission: a seccomp filter may allow creating an `io_uring` and forbid its use.
        ring.submit()?;
        // SAFETY: the ring owns its descriptor until it is dropped, and nothing replaces it inside the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        Ok(Self { ring, cached, direct, in_flight: Slab::new() })
    }

    pub(super) fn is_full(&self) -> bool {
        self.in_flight.len() == DEPTH
    }

    pub(super) const fn supports_direct(&self) -> bool {
        self.direct.is_some()
    }

    /// Queues a read for the next [`Self::poll_finished`].
    pub(super) fn push(&mut self, read: Read) {
        let file = self.direct.as_ref().filter(|_| read.is_direct).unwrap_or(&self.cached);
        let mut buffer = aligned_capacity(read.length);
        let entry = opcode::Read::new(Fd(file.as_raw_fd()), buffer.as_mut_ptr(), read.length as u32);
        let entry = entry.offset(read.file_offset).build().user_data(self.in_flight.insert((read, buffer)) as u64);
        // SAFETY: the buffer's bytes are on the heap, where they stay when the slab grows. See the module's invariant.
        let pushed = unsafe { self.ring.get_mut().submission().push(&entry) };
        pushed.expect("the caller has checked for a free slot");
    }

    /// Submits the queued reads, and returns a finished one with its bytes. With `None`, the task is woken for the next.
    pub(super) fn poll_finished(&mut self, context: &mut Context<'_>) -> Option<(Read, io::Result<BytesMut>)> {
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

    fn next_finished(&mut self) -> Option<(Read, io::Result<BytesMut>)> {
        let entry = self.ring.get_mut().completion().next()?;
        let (read, mut buffer) = self.in_flight.remove(entry.user_data() as usize);
        let Ok(filled) = usize::try_from(entry.result()) else {
            return Some((read, Err(io::Error::from_raw_os_error(-entry.result()))));
        };
        // SAFETY: the kernel has filled these bytes, which are no more than the read's length and so the capacity.
        unsafe { buffer.set_len(filled) };
        Some((read, Ok(buffer)))
    }
}

impl Drop for Queue {
    /// Waits for in-flight reads, because closing a ring does not. If waiting fails, their buffers are leaked.
    fn drop(&mut self) {
        while !self.in_flight.is_empty() {
            if self.ring.get_ref().submit_and_wait(1).is_err_and(|error| error.kind() != io::ErrorKind::Interrupted) {
                return mem::forget(mem::take(&mut self.in_flight));
            }
            drop(self.next_finished());
        }
    }
}
