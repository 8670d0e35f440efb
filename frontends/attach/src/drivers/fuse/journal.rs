//! The FUSE requests in flight, in a memory file that outlives this process.
//!
//! The kernel hands out a request only once. So it is read straight into a slot of the journal, which makes receiving
//! and recording it one step. The outcome of a change is recorded before the kernel gets the reply. A successor
//! therefore repeats only changes that the kernel still waits for, and never overwrites a later write.
//!
//! Receiving needs a slot that fits the longest write, and only a few of those are kept in memory. So a read moves on to
//! a small slot. If the process dies meanwhile, its successor executes the read twice, and the kernel ignores one reply.
//!
//! Layout, in the host's byte order: [`LARGE_SLOTS`] slots and then the small ones, each with the id of the last
//! completed request (8 bytes) and its errno (4 bytes), then from byte 64 the request as the kernel wrote it. A request
//! of length 0 marks a free slot. The file's length stands for its version.

use std::fs::File;
use std::io;
use std::sync::atomic::{Ordering, compiler_fence};

use rustix::fs::{FallocateFlags, MemfdFlags};

use super::protocol::{MAX_IO_BYTES, READ_REQUEST_BYTES, request_id};
use crate::drivers::shared_memory::SharedMemory;

/// The most slots of a journal: as many requests as the kernel has in flight.
pub(super) const SLOTS: usize = 64;
pub(super) const LARGE_SLOTS: usize = 16;
const SMALL_SLOT_BYTES: usize = 256;
const REQUEST_START: usize = 64;

const LAYOUT: Layout = Layout { large_bytes: MAX_IO_BYTES + 4096, slots: SLOTS };
/// A device keeps the layout of the release that created it: 0.5.0 and 0.6.0, or 0.4.0 with its limit of 128 KiB.
const OLD_LAYOUTS: [Layout; 2] =
    [Layout { slots: LARGE_SLOTS, ..LAYOUT }, Layout { large_bytes: (128 << 10) + 4096, slots: LARGE_SLOTS }];

#[derive(Clone, Copy, Debug)]
struct Layout {
    large_bytes: usize,
    slots: usize,
}

impl Layout {
    fn start_of(self, slot: usize) -> usize {
        slot.min(LARGE_SLOTS) * self.large_bytes + slot.saturating_sub(LARGE_SLOTS) * SMALL_SLOT_BYTES
    }

    fn bytes(self) -> usize {
        self.start_of(self.slots)
    }
}

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    memory: SharedMemory,
    layout: Layout,
}

impl Journal {
    pub(super) fn create_file(name: &str) -> io::Result<File> {
        let file = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC)?;
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, LAYOUT.bytes() as u64)?;
        Ok(file.into())
    }

    pub(super) fn open(file: File) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let layout = OLD_LAYOUTS.into_iter().chain([LAYOUT]).find(|layout| layout.bytes() as u64 == length);
        let layout = layout.ok_or_else(|| io::Error::other("its request journal has an unknown format"))?;
        Ok(Self { memory: SharedMemory::map(&file, 0, layout.bytes(), true)?, file, layout })
    }

    pub(super) const fn file(&self) -> &File {
        &self.file
    }

    /// The number of this journal's slots.
    pub(super) const fn slots(&self) -> usize {
        self.layout.slots
    }

    pub(super) fn is_free(&self, slot: usize) -> bool {
        self.memory.read(self.layout.start_of(slot) + REQUEST_START) == [0; 4]
    }

    /// Moves a read from a large slot to a small one, if one is free. Returns the slot that has the read.
    pub(super) fn move_read(&mut self, from: usize) -> usize {
        let Some(to) = (LARGE_SLOTS..self.slots()).find(|slot| self.is_free(*slot)) else { return from };
        let read: [u8; READ_REQUEST_BYTES] = self.memory.read(self.layout.start_of(from) + REQUEST_START);
        // The length makes the copy valid, and at any moment one of the two slots must have the whole request.
        self.request(to)[4..READ_REQUEST_BYTES].copy_from_slice(&read[4..]);
        compiler_fence(Ordering::SeqCst);
        self.request(to)[..4].copy_from_slice(&read[..4]);
        compiler_fence(Ordering::SeqCst);
        self.free(from);
        to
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
        let completed = u64::from_ne_bytes(self.memory.read(self.layout.start_of(slot)));
        (completed == request_id(self.request(slot)))
            .then(|| i32::from_ne_bytes(self.memory.read(self.layout.start_of(slot) + 8)))
    }

    pub(super) fn free(&mut self, slot: usize) {
        self.request(slot)[..4].fill(0);
    }

    fn slot(&mut self, slot: usize) -> &mut [u8] {
        &mut self.memory.bytes_mut()[self.layout.start_of(slot)..self.layout.start_of(slot + 1)]
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn the_journals_of_releases_0_4_0_and_0_6_0_keep_their_layouts() {
        for slot_bytes in [135_168, 331_776] {
            let file = Journal::create_file("test").unwrap();
            file.set_len(16 * slot_bytes).unwrap();
            file.write_all_at(b"last", 15 * slot_bytes + 64).unwrap();
            let mut journal = Journal::open(file).unwrap();
            assert_eq!((journal.slots(), journal.move_read(15)), (16, 15));
            assert!(journal.is_free(14) && !journal.is_free(15) && journal.request(15).starts_with(b"last"));
        }
    }
}
