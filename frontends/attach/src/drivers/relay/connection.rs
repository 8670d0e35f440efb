//! The client's side of NBD's transmission phase, with simple replies, over two fixed buffers.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;

use rustix::io::Errno;

use super::{Operation, Request};

const REQUEST_MAGIC: u32 = 0x2560_9513;
pub(super) const REPLY_MAGIC: u32 = 0x6744_6698;
const REQUEST_HEADER: usize = 28;
const REPLY_HEADER: usize = 16;
const FLAG_FUA: u16 = 1;
const FLAG_NO_HOLE: u16 = 2;
/// NBD's error for a server that is going away.
const ESHUTDOWN: u32 = 108;

/// A request with its data or error.
type Reply<'a> = (Request, Result<&'a [u8], Errno>);

/// Requests that are being sent, and replies that are being received.
pub(super) struct Buffers {
    output: Box<[u8]>,
    unsent: Range<usize>,
    input: Box<[u8]>,
    unparsed: Range<usize>,
}

impl Buffers {
    pub(super) fn new(depth: usize, max_io_bytes: usize) -> Self {
        // Not zeros, which the allocator would provide without touching the pages.
        let buffer = || vec![1; max_io_bytes + depth * REQUEST_HEADER].into_boxed_slice();
        Self { output: buffer(), unsent: 0..0, input: buffer(), unparsed: 0..0 }
    }

    pub(super) fn clear(&mut self) {
        (self.unsent, self.unparsed) = (0..0, 0..0);
    }

    pub(super) fn has_output(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Appends a request if it fits, and returns the place for its data.
    pub(super) fn push(&mut self, request: &Request) -> Option<&mut [u8]> {
        if self.unsent.is_empty() {
            self.unsent = 0..0;
        }
        let (command, flags, data_length) = match request.operation {
            Operation::Read => (0_u16, 0, 0),
            Operation::Write => (1, 0, request.length as usize),
            Operation::Flush => (3, 0, 0),
            Operation::Discard => (4, 0, 0),
            Operation::WriteZeroes { keep_allocated } => (6, if keep_allocated { FLAG_NO_HOLE } else { 0 }, 0),
        };
        let end = self.unsent.end + REQUEST_HEADER + data_length;
        let (header, data) = self.output.get_mut(self.unsent.end..end)?.split_at_mut(REQUEST_HEADER);
        header[0..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
        header[4..6].copy_from_slice(&(flags | if request.fua { FLAG_FUA } else { 0 }).to_be_bytes());
        header[6..8].copy_from_slice(&command.to_be_bytes());
        header[8..16].copy_from_slice(&(request.tag as u64).to_be_bytes());
        header[16..24].copy_from_slice(&request.offset.to_be_bytes());
        header[24..28].copy_from_slice(&request.length.to_be_bytes());
        self.unsent.end = end;
        Some(data)
    }

    /// Writes and reads once without blocking. Returns whether any bytes moved.
    pub(super) fn transfer(&mut self, mut socket: &UnixStream) -> io::Result<bool> {
        let sent = if self.has_output() { moved(socket.write(&self.output[self.unsent.clone()]))? } else { 0 };
        self.unsent.start += sent;
        if self.unparsed.start > 0 {
            self.input.copy_within(self.unparsed.clone(), 0);
            self.unparsed = 0..self.unparsed.len();
        }
        let received = moved(socket.read(&mut self.input[self.unparsed.end..]))?;
        self.unparsed.end += received;
        Ok(sent + received > 0)
    }

    /// Takes the next complete reply. `sent` finds its request by tag.
    ///
    /// # Errors
    /// If the connection must be replaced.
    pub(super) fn next_reply(&mut self, sent: impl Fn(usize) -> Option<Request>) -> io::Result<Option<Reply<'_>>> {
        let Some((header, rest)) = self.input[self.unparsed.clone()].split_first_chunk::<REPLY_HEADER>() else {
            return Ok(None);
        };
        let header = u128::from_be_bytes(*header);
        let (magic, error, tag) = ((header >> 96) as u32, (header >> 64) as u32, header as u64);
        let request = usize::try_from(tag).ok().and_then(sent).filter(|_| magic == REPLY_MAGIC && error != ESHUTDOWN);
        let request = request.ok_or(io::ErrorKind::InvalidData)?;
        let length = if error == 0 && request.operation == Operation::Read { request.length as usize } else { 0 };
        let Some(data) = rest.get(..length) else { return Ok(None) };
        self.unparsed.start += REPLY_HEADER + length;
        let outcome = match error as i32 {
            0 => Ok(data),
            libc::ENOSPC => Err(Errno::NOSPC),
            _ => Err(Errno::IO),
        };
        Ok(Some((request, outcome)))
    }
}

fn moved(outcome: io::Result<usize>) -> io::Result<usize> {
    match outcome {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        outcome => outcome,
    }
}
