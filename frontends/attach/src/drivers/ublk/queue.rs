//! The request queue of a ublk device. Data is copied by reading and writing the character device (`USER_COPY`), so no
//! buffer is needed per request.
#![allow(unsafe_code, reason = "the kernel boundary")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use io_uring::{IoUring, opcode::UringCmd16, types::Fd};
use rustix::{io::Errno, ioctl::opcode};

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
/// The size of `struct ublksrv_io_desc`.
const DESCRIPTOR_BYTES: usize = 24;
const FLAG_FUA: u32 = 1 << 13;
const FLAG_NO_UNMAP: u32 = 1 << 15;
/// The data of a request is at `DATA_START + (tag << TAG_SHIFT)` in the character device.
const DATA_START: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;

/// The only queue of a device. It must be used by the thread that opened it.
pub(super) struct Queue {
    ring: IoUring,
    descriptors: SharedMemory,
    device: File,
}

impl Queue {
    /// Opens the queue and fetches with every tag, which starting or recovering the device waits for.
    pub(super) fn open(index: u32) -> io::Result<Self> {
        let node = device_node::ensure("ublk-char", &format!("ublkc{index}"))?;
        let device = OpenOptions::new().read(true).write(true).open(node)?;
        let mut ring = IoUring::new(Self::DEPTH as u32)?;
        for tag in 0..Self::DEPTH {
            push(&mut ring, &device, FETCH_REQ, tag, 0)?;
        }
        ring.submit()?;
        // Only now: if a process dies with a mapping but without having fetched, the kernel lets no other one map.
        let descriptors = SharedMemory::map(&device, Self::DEPTH * DESCRIPTOR_BYTES, false)?;
        Ok(Self { ring, descriptors, device })
    }

    fn commit(&mut self, tag: usize, result: i32) -> io::Result<()> {
        push(&mut self.ring, &self.device, COMMIT_AND_FETCH_REQ, tag, result)
    }

    /// Returns the request that the kernel has put under `tag`, or `None` if its operation is not supported.
    fn request(&self, tag: usize) -> Option<Request> {
        let at = tag * DESCRIPTOR_BYTES;
        let [flags, sectors] = [at, at + 4].map(|at| u32::from_ne_bytes(self.descriptors.read(at)));
        let operation = match flags as u8 {
            0 => Operation::Read,
            1 => Operation::Write,
            2 => return Some(Request { tag, operation: Operation::Flush, offset: 0, length: 0, fua: false }),
            3 => Operation::Discard,
            5 => Operation::WriteZeroes { keep_allocated: flags & FLAG_NO_UNMAP != 0 },
            _ => return None,
        };
        let offset = u64::from_ne_bytes(self.descriptors.read(at + 8)).checked_mul(SECTOR)?;
        Some(Request {
            tag,
            operation,
            offset,
            length: sectors.checked_mul(SECTOR as u32)?,
            fua: flags & FLAG_FUA != 0,
        })
    }
}

impl KernelQueue for Queue {
    const DEPTH: usize = 64;
    const MAX_IO_BYTES: usize = 512 << 10;

    fn fd(&self) -> Option<BorrowedFd<'_>> {
        // SAFETY: the ring keeps its descriptor open for as long as `self` is borrowed.
        Some(unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) })
    }

    fn fetch(&mut self, mut each: impl FnMut(Request)) -> io::Result<bool> {
        while !self.ring.submission().is_empty() {
            match self.ring.submit() {
                Err(error) if !matches!(error.raw_os_error(), Some(libc::EINTR | libc::EAGAIN | libc::ENOMEM)) => {
                    return Err(error);
                }
                Ok(_) | Err(_) => {}
            }
        }
        loop {
            let Some(completion) = self.ring.completion().next() else { return Ok(true) };
            let tag = completion.user_data() as usize;
            match -completion.result() {
                0 => {}
                libc::ENODEV => return Ok(false),
                error => return Err(io::Error::from_raw_os_error(error)),
            }
            match self.request(tag) {
                Some(request) => each(request),
                None => self.commit(tag, -libc::EOPNOTSUPP)?,
            }
        }
    }

    fn copy_data(&mut self, request: &Request, into: &mut [u8]) -> io::Result<()> {
        self.device.read_exact_at(into, data_position(request))
    }

    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()> {
        let result = match outcome {
            Ok(data) => {
                self.device.write_all_at(data, data_position(request))?;
                if matches!(request.operation, Operation::Read | Operation::Write) { request.length as i32 } else { 0 }
            }
            Err(error) => -error.raw_os_error(),
        };
        self.commit(request.tag, result)
    }
}

fn push(ring: &mut IoUring, device: &File, command: u32, tag: usize, result: i32) -> io::Result<()> {
    let mut fields = [0; 16];
    fields[2..4].copy_from_slice(&(tag as u16).to_ne_bytes());
    fields[4..8].copy_from_slice(&result.to_ne_bytes());
    let entry = UringCmd16::new(Fd(device.as_raw_fd()), command).cmd(fields).build().user_data(tag as u64);
    // SAFETY: the command refers to no memory of this process. The ring has an entry for each tag.
    unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)
}

const fn data_position(request: &Request) -> u64 {
    DATA_START + ((request.tag as u64) << TAG_SHIFT)
}
