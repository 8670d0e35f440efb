//! The FUSE messages of a file system with one file (`linux/fuse.h`, version 7.31). Does no IO.
//!
//! No FUSE library is used, because none lets a request be read into a journal and answered by another process.

use pflex_common::attach::PADDED_DISK_BYTES;
use pflex_proto::data::MAX_SMALL_WRITE_BYTES;

use crate::drivers::relay::{Operation, Request};

/// The largest read or write. The pieces of a large write must not pass for small ones, which may use a full pool's
/// reserve. Each slot of the journal has this size.
pub(super) const MAX_IO_BYTES: usize = MAX_SMALL_WRITE_BYTES as usize + (64 << 10);
/// The most pages of a request, with room for buffers that are not aligned.
const MAX_PAGES: u16 = 128;
/// Where the data of a write starts: after `fuse_in_header` and `fuse_write_in`.
pub(super) const WRITE_DATA_START: usize = 80;
/// The length of a read: `fuse_in_header` and `fuse_read_in`.
pub(super) const READ_REQUEST_BYTES: usize = 80;
const BODY_START: usize = 40;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;

const ROOT_NODE: u64 = 1;
const FILE_NODE: u64 = 2;
/// FUSE_ASYNC_READ, FUSE_BIG_WRITES, FUSE_ASYNC_DIO (several requests in flight) and FUSE_MAX_PAGES.
const INIT_FLAGS: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
/// FOPEN_DIRECT_IO and FOPEN_NOFLUSH.
const OPEN_FLAGS: u32 = 1 | 1 << 5;
/// How long the kernel may cache attributes and names, which never change.
const VALID_S: u64 = 1 << 30;
const BLOCK: u32 = 4096;

/// What to do with a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass it to the SDC.
    Relay(Request),
    /// Reply with this body.
    Reply(Vec<u8>),
    /// Reply with this errno.
    Refuse(i32),
    /// It has no reply.
    Ignore,
}

pub(super) fn request_id(request: &[u8]) -> u64 {
    u64_at(request, 8)
}

pub(super) fn is_read(request: &[u8]) -> bool {
    u32_at(request, 4) == READ
}

/// Decides about the request at the start of a journal slot.
pub(super) fn decide(request: &[u8], tag: usize) -> Action {
    let node = u64_at(request, 16);
    let body = &request[BODY_START..];
    let relay = |operation, offset, length| Action::Relay(Request { tag, operation, offset, length, fua: false });
    match u32_at(request, 4) {
        READ | WRITE if u32_at(body, 16) as usize > MAX_IO_BYTES => Action::Refuse(libc::EIO),
        READ => relay(Operation::Read, u64_at(body, 8), u32_at(body, 16)),
        WRITE => relay(Operation::Write, u64_at(body, 8), u32_at(body, 16)),
        FSYNC => relay(Operation::Flush, 0, 0),
        FALLOCATE => {
            // The loop driver punches a hole both to discard and to write zeros, so the range must read as zeros.
            let keep_allocated = match u32_at(body, 24) as i32 & !libc::FALLOC_FL_KEEP_SIZE {
                libc::FALLOC_FL_PUNCH_HOLE => false,
                libc::FALLOC_FL_ZERO_RANGE => true,
                _ => return Action::Refuse(libc::EINVAL),
            };
            let Ok(length) = u32::try_from(u64_at(body, 16)) else { return Action::Refuse(libc::EINVAL) };
            relay(Operation::WriteZeroes { keep_allocated }, u64_at(body, 8), length)
        }
        INIT => {
            let background = [64_u16.to_ne_bytes(), 64_u16.to_ne_bytes()].concat();
            let head = words([7, 31, 0, u32_at(body, 12) & INIT_FLAGS]);
            Action::Reply(
                [head, background, words([MAX_IO_BYTES as u32, 1]), MAX_PAGES.to_ne_bytes().to_vec(), vec![0; 34]]
                    .concat(),
            )
        }
        // Every name is the one file. Its name only identifies the loop device.
        LOOKUP => Action::Reply([longs([FILE_NODE, 0, VALID_S, VALID_S, 0]), attributes(FILE_NODE)].concat()),
        GETATTR => Action::Reply([longs([VALID_S, 0]), attributes(node)].concat()),
        OPEN => Action::Reply(words([0, 0, OPEN_FLAGS, 0])),
        // The loop device takes its discard granularity from the block size.
        STATFS => Action::Reply([longs([0; 5]), words([BLOCK, 255, BLOCK]), vec![0; 28]].concat()),
        RELEASE => Action::Reply(Vec::new()),
        FORGET | BATCH_FORGET | INTERRUPT => Action::Ignore,
        _ => Action::Refuse(libc::ENOSYS),
    }
}

/// Returns `fuse_out_header` for a reply with `length` bytes of body.
pub(super) fn reply_header(id: u64, errno: i32, length: usize) -> [u8; 16] {
    let mut header = [0; 16];
    header[0..4].copy_from_slice(&(16 + length as u32).to_ne_bytes());
    header[4..8].copy_from_slice(&(-errno).to_ne_bytes());
    header[8..16].copy_from_slice(&id.to_ne_bytes());
    header
}

/// Returns `fuse_write_out`.
pub(super) fn write_reply(length: u32) -> [u8; 8] {
    let mut reply = [0; 8];
    reply[..4].copy_from_slice(&length.to_ne_bytes());
    reply
}

/// Returns `fuse_attr`.
fn attributes(node: u64) -> Vec<u8> {
    let (size, mode) =
        if node == ROOT_NODE { (0, libc::S_IFDIR | 0o700) } else { (PADDED_DISK_BYTES, libc::S_IFREG | 0o600) };
    [longs([node, size, 0, 0, 0, 0]), words([0, 0, 0, mode, 1, 0, 0, 0, BLOCK, 0])].concat()
}

fn words<const N: usize>(values: [u32; N]) -> Vec<u8> {
    values.map(u32::to_ne_bytes).concat()
}

fn longs<const N: usize>(values: [u64; N]) -> Vec<u8> {
    values.map(u64::to_ne_bytes).concat()
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_ne_bytes(*bytes[offset..].first_chunk().expect("a slot is longer than any header"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_ne_bytes(*bytes[offset..].first_chunk().expect("a slot is longer than any header"))
}
