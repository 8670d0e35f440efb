//! An `io_uring` for the reads of one file, together with their buffers.
//!
//! **Invariant:** a buffer passed to the kernel stays in `Queue::in_flight`, untouched, until its completion is reaped.

#![expect(unsafe_code, reason = "the kernel uses our buffers after the system call has returned")]

use std::{fs::File, io, mem, os::fd::AsRawFd as _};

use bytes::BytesMut;
use io_uring::{IoUring, opcode, types::Fd};
use slab::Slab;
use tokio::io::{Interest, unix::AsyncFd};

use crate::device::Completion;

/// Maximum reads in flight in the `io_uring`: enough to keep a solid-state disk busy.
const DEPTH: usize = 256;

/// An `io_uring` and its in-flight reads. Only the thread that created it may use it.
pub(super) struct Queue {
    ring: AsyncFd<IoUring>,
    file: File,
    /// The reads in flight in the `io_uring`, keyed by the `user_data` of their entries.
    in_flight: Slab<Read>,
}

/// A device read pending in the `io_uring`, and its buffer.
pub(super) struct Read {
    /// The read's offset from the start of the device.
    pub(super) offset: u64,
    pub(super) file_offset: u64,
    pub(super) buffer: BytesMut,
    pub(super) done: Completion,
}

impl Queue {
    /// Creates the `io_uring`. Fails on kernels before Linux 6.0, which reject the setup flags.
    pub(super) fn new(file: File) -> io::Result<Self> {
        // With these `io_uring` flags, completions wait for this thread's next system call and do not interrupt it.
        let ring = IoUring::builder().setup_coop_taskrun().setup_single_issuer().build(DEPTH as u32)?;
        // Try an empty submission: a seccomp filter may allow creating an `io_uring` and forbid its use.
        ring.submit()?;
        // SAFETY: the ring owns its descriptor until it is dropped, and nothing replaces it inside the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) }?;
        Ok(Self { ring, file, in_flight: Slab::new() })
    }

    /// Returns how many more reads the `io_uring` can take.
    pub(super) fn free_slots(&self) -> usize {
        DEPTH - self.in_flight.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Queues a device read in the `io_uring` for the next [`Self::submit`].
    pub(super) fn push(&mut self, read: Read) {
        let key = self.in_flight.insert(read);
        let Read { file_offset, buffer, .. } = &mut self.in_flight[key];
        let entry = opcode::Read::new(Fd(self.file.as_raw_fd()), buffer.as_mut_ptr(), buffer.len() as u32);
        let entry = entry.offset(*file_offset).build();
        // SAFETY: the buffer's bytes are on the heap, where they stay when the slab grows. See the module's invariant.
        let pushed = unsafe { self.ring.get_mut().submission().push(&entry.user_data(key as u64)) };
        pushed.expect("the caller has checked for a free slot");
    }

    /// Hands the queued reads to the kernel; returns whether it took them all. The others stay queued.
    pub(super) fn submit(&mut self) -> bool {
        let ring = self.ring.get_mut();
        let queued = ring.submission().len();
        queued == 0 || ring.submit().is_ok_and(|taken| taken == queued)
    }

    /// Waits until completions may be available; the caller must then reap them all. Cancel-safe.
    pub(super) async fn wait(&self) -> io::Result<()> {
        self.ring.readable().await.map(|mut ready| ready.clear_ready())
    }

    /// Returns the next read that the `io_uring` has completed, and the number of bytes read.
    pub(super) fn next_finished(&mut self) -> Option<(Read, io::Result<usize>)> {
        let entry = self.ring.get_mut().completion().next()?;
        let result = usize::try_from(entry.result()).map_err(|_| io::Error::from_raw_os_error(-entry.result()));
        Some((self.in_flight.remove(entry.user_data() as usize), result))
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
