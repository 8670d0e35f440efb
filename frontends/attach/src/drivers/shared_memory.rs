//! A file mapped into memory: ublk's request descriptors, or the FUSE driver's journal.
#![allow(unsafe_code, reason = "the kernel boundary")]

use std::io;
use std::os::fd::AsFd;
use std::ptr::NonNull;

use rustix::mm::{MapFlags, ProtFlags};

/// A shared mapping whose pages are all present, so that using it allocates no memory.
#[derive(Debug)]
pub(super) struct SharedMemory {
    start: NonNull<u8>,
    length: usize,
    is_writable: bool,
}

// SAFETY: the mapping belongs to the process, not to a thread.
unsafe impl Send for SharedMemory {}

impl SharedMemory {
    /// Maps `length` bytes of `file` from `offset`. Nothing else may write to a writable mapping while it exists.
    pub(super) fn map(file: impl AsFd, offset: u64, length: usize, is_writable: bool) -> io::Result<Self> {
        let protection = if is_writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: the kernel chooses the address, so no existing memory is affected.
        let start = unsafe { rustix::mm::mmap(std::ptr::null_mut(), length, protection, flags, file, offset) }?;
        // SAFETY: the range was just mapped. Without the right to lock it, the pages can only be swapped out.
        let _ = unsafe { rustix::mm::mlock(start, length) };
        let start = NonNull::new(start.cast()).ok_or_else(|| io::Error::other("the mapping is at address 0"))?;
        Ok(Self { start, length, is_writable })
    }

    /// Copies bytes that the kernel may change at other times.
    pub(super) fn read<const N: usize>(&self, offset: usize) -> [u8; N] {
        assert!(offset + N <= self.length);
        // SAFETY: the bytes are inside the mapping, and a byte array has no alignment.
        unsafe { self.start.add(offset).cast::<[u8; N]>().read_volatile() }
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        assert!(self.is_writable);
        // SAFETY: the mapping is writable and lives as long as `self`, and nothing else writes to it.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr(), self.length) }
    }
}

impl Drop for SharedMemory {
    fn drop(&mut self) {
        // SAFETY: no borrow of the mapping outlives `self`.
        let _ = unsafe { rustix::mm::munmap(self.start.as_ptr().cast(), self.length) };
    }
}
