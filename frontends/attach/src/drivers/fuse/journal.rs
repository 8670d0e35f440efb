//! The FUSE requests in flight, in a memory file that outlives this process.
//!
//! The kernel hands out a request only once. So it is read straight into a slot of the journal, which makes receiving
//! and recording it one step. The outcome of a change is recorded before the kernel gets the reply. A successor
//! therefore repeats only changes that the kernel still waits for, and never overwrites a later write.
//!
//! Layout, in the host's byte order: [`SLOTS`] slots, each with the id of the last completed request (8 bytes) and its
//! errno (4 bytes), then from byte 64 the request as the kernel wrote it. A request of length 0 marks a free slot. The
//! file's length stands for its version.

use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, compiler_fence};

use rustix::fs::{FallocateFlags, MemfdFlags};

use super::protocol::{MAX_IO_BYTES, request_id};
use crate::drivers::shared_memory::SharedMemory;

pub(super) const SLOTS: usize = 16;
const SLOT_BYTES: usize = MAX_IO_BYTES + 4096;
/// A device that release 0.4.0 created keeps its limit of 128 KiB.
const OLD_SLOT_BYTES: usize = (128 << 10) + 4096;
const REQUEST_START: usize = 64;

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    memory: SharedMemory,
    slot_bytes: usize,
}

impl Journal {
    pub(super) fn create_file(name: &str) -> io::Result<File> {
        let file = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC)?;
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, (SLOTS * SLOT_BYTES) as u64)?;
        Ok(file.into())
    }

    pub(super) fn open(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let slot_bytes = [SLOT_BYTES, OLD_SLOT_BYTES].into_iter().find(|bytes| (SLOTS * bytes) as u64 == length);
        let slot_bytes = slot_bytes.ok_or_else(|| io::Error::other("its request journal has an unknown format"))?;
        Ok(Self { memory: SharedMemory::map(&file, 0, SLOTS * slot_bytes, true)?, file, slot_bytes })
    }

    pub(super) const fn file(&self) -> &File {
        &self.file
    }

    pub(super) fn is_free(&self, slot: usize) -> bool {
        self.memory.read(slot * self.slot_bytes + REQUEST_START) == [0; 4]
    }

    /// The place of a slot's request.
    pub(super) fn request(&mut self, slot: usize) -> &mut [u8] {
        &mut self.slot(slot)[REQUEST_START..]
    }

    /// Records that the slot's request has been executed, with `errno` or 0.
    pub(super) fn record_outcome(&mut self, slot: usize, errno: i32) {
        let id = request_id(self.request(slot));
        let slot = self.slot(slot);
        slot[8..12].copy_from_slice(&errno.to_ne_bytes());
        // The id makes the record valid, so a kill between the two stores must leave it unwritten.
        compiler_fence(Ordering::SeqCst);
        slot[0..8].copy_from_slice(&id.to_ne_bytes());
    }

    /// Returns the recorded errno if the slot's request has been executed.
    pub(super) fn outcome(&mut self, slot: usize) -> Option<i32> {
        let completed = u64::from_ne_bytes(self.memory.read(slot * self.slot_bytes));
        (completed == request_id(self.request(slot)))
            .then(|| i32::from_ne_bytes(self.memory.read(slot * self.slot_bytes + 8)))
    }

    pub(super) fn free(&mut self, slot: usize) {
        self.request(slot)[..4].fill(0);
    }

    fn slot(&mut self, slot: usize) -> &mut [u8] {
        &mut self.memory.bytes_mut()[slot * self.slot_bytes..][..self.slot_bytes]
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn a_journal_of_release_0_4_0_keeps_its_layout() {
        let file = Journal::create_file("test").unwrap();
        file.set_len(16 * 135_168).unwrap();
        file.write_all_at(b"last", 15 * 135_168 + 64).unwrap();
        let mut journal = Journal::open(file).unwrap();
        assert!(journal.is_free(14) && !journal.is_free(15) && journal.request(15).starts_with(b"last"));
    }
}
