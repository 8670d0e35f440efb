//! The request queues of a ublk device. With `USER_COPY`, data is copied by reading and writing the character device.
//! Without it, the kernel copies to and from one buffer per tag.
//!
//! All queues share one ring and one thread, so that a single system call claims them. If a process dies after it has
//! claimed only some, the next recovery dereferences a null pointer in the kernel (`ublk_queue_reinit`, Linux 6.12).
#![allow(unsafe_code, reason = "the kernel boundary")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use io_uring::{IoUring, opcode::UringCmd16, types::Fd};
use rustix::{io::Errno, ioctl::opcode};

use super::{
    control::Features,
    shape::{DESCRIPTOR_BYTES, Shape, descriptor_offset},
};
use crate::{
    device_node,
    drivers::{
        SECTOR,
        relay::{KernelQueue, Operation, Request},
        shared_memory::SharedMemory,
    },
};

// From `linux/ublk_cmd.h`.
const FETCH_REQ: u32 = opcode::read_write::<[u8; 16]>(b'u', 0x20);
const COMMIT_AND_FETCH_REQ: u32 = opcode::read_write::<[u8; 16]>(b'u', 0x21);
const FLAG_FUA: u32 = 1 << 13;
const FLAG_NO_UNMAP: u32 = 1 << 15;

/// All queues of a device. They must be used by the thread that opened them.
pub struct Queues {
    ring: Ring,
    /// Indexed by queue.
    descriptors: Vec<SharedMemory>,
}

struct Ring {
    uring: IoUring,
    device: File,
    features: Features,
    shape: Shape,
    /// Indexed by tag; empty with `USER_COPY`. Never freed, because closing a ring does not wait for its commands.
    buffers: Vec<&'static mut [u8]>,
}

impl Queues {
    /// Opens the queues and fetches with every tag, which starting or recovering the device waits for.
    pub(super) fn open(index: u32, features: Features, shape: Shape) -> io::Result<Self> {
        let node = device_node::ensure("ublk-char", &format!("ublkc{index}"))?;
        let device = OpenOptions::new().read(true).write(true).open(node)?;
        let count = if features.has_user_copy() { 0 } else { shape.tags() };
        // Not zeros, which the allocator would provide without touching the pages.
        let buffers = (0..count).map(|_| vec![1; shape.max_io_bytes].leak()).collect();
        let mut ring = Ring { uring: IoUring::new(shape.tags() as u32)?, device, features, shape, buffers };
        for tag in 0..shape.tags() {
            ring.push(FETCH_REQ, tag, 0)?;
        }
        ring.submit()?;
        // Only now: if a process dies with a mapping but without having fetched, the kernel lets no other one map.
        let map = |queue| {
            let offset = descriptor_offset(queue, page_bytes());
            SharedMemory::map(&ring.device, offset, shape.depth * DESCRIPTOR_BYTES, false)
        };
        let descriptors = (0..shape.queues).map(map).collect::<io::Result<_>>()?;
        Ok(Self { ring, descriptors })
    }
}

impl KernelQueue for Queues {
    fn fd(&self) -> Option<BorrowedFd<'_>> {
        // SAFETY: the ring keeps its descriptor open for as long as `self` is borrowed.
        Some(unsafe { BorrowedFd::borrow_raw(self.ring.uring.as_raw_fd()) })
    }

    fn fetch(&mut self, mut each: impl FnMut(Request)) -> io::Result<bool> {
        loop {
            self.ring.submit()?;
            let Some(completion) = self.ring.uring.completion().next() else { return Ok(true) };
            let tag = completion.user_data() as usize;
            match -completion.result() {
                0 => {}
                libc::ENODEV => return Ok(false),
                error => return Err(io::Error::from_raw_os_error(error)),
            }
            let (queue, nth) = self.ring.shape.locate(tag);
            let descriptors = &self.descriptors[queue];
            let at = nth * DESCRIPTOR_BYTES;
            let [flags, sectors] = [at, at + 4].map(|at| u32::from_ne_bytes(descriptors.read(at)));
            match decode(self.ring.shape, tag, flags, u64::from_ne_bytes(descriptors.read(at + 8)), sectors) {
                Ok(request) => each(request),
                Err(error) => self.ring.push(COMMIT_AND_FETCH_REQ, tag, -error.raw_os_error())?,
            }
        }
    }

    fn copy_data(&mut self, request: &Request, at: usize, into: &mut [u8]) -> io::Result<()> {
        match self.ring.buffers.get(request.tag) {
            Some(buffer) => into.copy_from_slice(&buffer[at..][..into.len()]),
            None => self.ring.device.read_exact_at(into, self.ring.shape.data_position(request.tag, at))?,
        }
        Ok(())
    }

    fn fill(&mut self, request: &Request, at: usize, data: &[u8]) -> io::Result<()> {
        match self.ring.buffers.get_mut(request.tag) {
            Some(buffer) => buffer[at..][..data.len()].copy_from_slice(data),
            None => self.ring.device.write_all_at(data, self.ring.shape.data_position(request.tag, at))?,
        }
        Ok(())
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        let data = outcome.unwrap_or_default();
        self.fill(request, data_length(request).saturating_sub(data.len()), data)?;
        // The driver takes a result below the data's length for a partial transfer.
        let result = outcome.map_or_else(|error| -error.raw_os_error(), |_| data_length(request) as i32);
        self.ring.push(COMMIT_AND_FETCH_REQ, request.tag, result)
    }
}

impl Ring {
    fn push(&mut self, command: u32, tag: usize, result: i32) -> io::Result<()> {
        let address = self.buffers.get_mut(tag).map_or(0, |buffer| buffer.as_mut_ptr().expose_provenance() as u64);
        let mut fields = [0; 16];
        let (queue, nth) = self.shape.locate(tag);
        fields[0..2].copy_from_slice(&(queue as u16).to_ne_bytes());
        fields[2..4].copy_from_slice(&(nth as u16).to_ne_bytes());
        fields[4..8].copy_from_slice(&result.to_ne_bytes());
        fields[8..16].copy_from_slice(&address.to_ne_bytes());
        let entry = UringCmd16::new(Fd(self.device.as_raw_fd()), self.features.encode(command)).cmd(fields).build();
        // SAFETY: the command refers at most to the tag's buffer, which is never freed, and is not used here until the
        // command has completed. The ring has an entry for each tag.
        unsafe { self.uring.submission().push(&entry.user_data(tag as u64)) }.map_err(io::Error::other)
    }

    fn submit(&mut self) -> io::Result<()> {
        while !self.uring.submission().is_empty() {
            match self.uring.submit() {
                Err(error) if !matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::ENOMEM)) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }
}

pub(super) fn page_bytes() -> usize {
    // SAFETY: the call accesses no memory of the caller.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).expect("Linux has a page size")
}

/// Returns the request that the fields of a `ublksrv_io_desc` describe.
fn decode(shape: Shape, tag: usize, flags: u32, start_sector: u64, sectors: u32) -> Result<Request, Errno> {
    let operation = match flags as u8 {
        0 => Operation::Read,
        1 => Operation::Write,
        2 => return Ok(Request { tag, operation: Operation::Flush, offset: 0, length: 0, fua: false }),
        3 => Operation::Discard,
        5 => Operation::WriteZeroes { keep_allocated: flags & FLAG_NO_UNMAP != 0 },
        _ => return Err(Errno::OPNOTSUPP),
    };
    let offset = start_sector.checked_mul(SECTOR).ok_or(Errno::INVAL)?;
    let length = sectors.checked_mul(SECTOR as u32).ok_or(Errno::INVAL)?;
    let request = Request { tag, operation, offset, length, fua: flags & FLAG_FUA != 0 };
    if data_length(&request) <= shape.max_io_bytes { Ok(request) } else { Err(Errno::INVAL) }
}

const fn data_length(request: &Request) -> usize {
    if matches!(request.operation, Operation::Read | Operation::Write) { request.length as usize } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sectors_become_bytes_and_flags_are_kept() {
        let fail_fast = 1 << 8;
        for (flags, operation, fua, result) in [
            (fail_fast, Operation::Read, false, 1024),
            (1, Operation::Write, false, 1024),
            (1 | FLAG_FUA, Operation::Write, true, 1024),
            (3, Operation::Discard, false, 0),
            (5, Operation::WriteZeroes { keep_allocated: false }, false, 0),
            (5 | FLAG_NO_UNMAP, Operation::WriteZeroes { keep_allocated: true }, false, 0),
        ] {
            let request = Request { tag: 7, operation, offset: 1536, length: 1024, fua };
            assert_eq!((decode(Shape::SMALL, 7, flags, 3, 2), data_length(&request)), (Ok(request), result));
        }
        assert_eq!(decode(Shape::SMALL, 0, 2, u64::MAX, 0).map(|request| request.operation), Ok(Operation::Flush));
    }

    #[test]
    fn only_data_must_fit_the_buffer_and_unknown_operations_are_refused() {
        let lengths =
            [0, 1, 3, 4].map(|operation| decode(Shape::SMALL, 0, operation, 0, 1025).map(|request| request.length));
        assert_eq!(lengths, [Err(Errno::INVAL), Err(Errno::INVAL), Ok(1025 * 512), Err(Errno::OPNOTSUPP)]);
        assert_eq!([2048, 2049].map(|sectors| decode(Shape::new(2), 0, 1, 0, sectors).is_ok()), [true, false]);
    }
}
