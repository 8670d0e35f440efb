//! The client's side of NBD's transmission phase, with simple replies, over two fixed buffers. Data that is
//! longer than a buffer passes through it in pieces.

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

/// What has arrived for a request.
pub(super) enum Reply<'a> {
    /// Data of a read from this byte on. More follows.
    Piece(usize, &'a [u8]),
    /// The rest of the data, or the error.
    End(Result<&'a [u8], Errno>),
}

/// The place for the data of a write, from its byte `at`.
pub(super) struct Room<'a> {
    pub(super) at: usize,
    pub(super) data: &'a mut [u8],
    /// Whether the request ends here. If not, it must be the next one to be pushed.
    pub(super) is_last: bool,
}

/// Requests that are being sent, and replies that are being received.
pub(super) struct Buffers {
    output: Box<[u8]>,
    unsent: Range<usize>,
    /// How much of its data the last write has pushed, if more follows.
    pushed: Option<usize>,
    input: Box<[u8]>,
    unparsed: Range<usize>,
    /// The read whose data continues in the input, and how much of it has been taken.
    receiving: Option<(Request, usize)>,
}

impl Buffers {
    pub(super) fn new(depth: usize, data_bytes: usize) -> Self {
        // Not zeros, which the allocator would provide without touching the pages.
        let buffer = || vec![1; data_bytes + depth * REQUEST_HEADER].into_boxed_slice();
        Self { output: buffer(), unsent: 0..0, pushed: None, input: buffer(), unparsed: 0..0, receiving: None }
    }

    pub(super) fn clear(&mut self) {
        self.unsent = 0..0;
        self.pushed = None;
        self.unparsed = 0..0;
        self.receiving = None;
    }

    pub(super) fn has_output(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Appends a request if it fits. An empty buffer takes as much of any request as it can.
    pub(super) fn push(&mut self, request: &Request) -> Option<Room<'_>> {
        if self.unsent.is_empty() {
            self.unsent = 0..0;
        }
        let length = if request.operation == Operation::Write { request.length as usize } else { 0 };
        let (header_bytes, at) = self.pushed.map_or((REQUEST_HEADER, 0), |at| (0, at));
        let start = self.unsent.end;
        let end = self.unsent.end + header_bytes + length - at;
        let is_last = end <= self.output.len();
        if !is_last && self.has_output() {
            return None;
        }
        self.unsent.end = end.min(self.output.len());
        let (header, data) = self.output[start..self.unsent.end].split_at_mut(header_bytes);
        if self.pushed.is_none() {
            encode(request, header);
        }
        self.pushed = (!is_last).then_some(at + data.len());
        Some(Room { at, data, is_last })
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

    /// Takes the next complete reply, or a piece that fills the buffer. `sent` finds its request by tag.
    ///
    /// # Errors
    /// If the connection must be replaced.
    pub(super) fn next_reply(
        &mut self,
        sent: impl Fn(usize) -> Option<Request>,
    ) -> io::Result<Option<(Request, Reply<'_>)>> {
        let input = &self.input[self.unparsed.clone()];
        let (request, error, at, rest) = match (self.receiving, input.split_first_chunk()) {
            (Some((request, at)), _) => (request, 0, at, input),
            (None, Some((header, rest))) => {
                let (request, error) = decode(*header, sent).ok_or(io::ErrorKind::InvalidData)?;
                (request, error, 0, rest)
            }
            (None, None) => return Ok(None),
        };
        let length = if error == 0 && request.operation == Operation::Read { request.length as usize } else { 0 };
        let Some((data, after)) = rest.split_at_checked(length - at) else {
            if input.len() < self.input.len() {
                return Ok(None);
            }
            self.unparsed = 0..0;
            self.receiving = Some((request, at + rest.len()));
            return Ok(Some((request, Reply::Piece(at, rest))));
        };
        self.unparsed.start = self.unparsed.end - after.len();
        self.receiving = None;
        let outcome = match error as i32 {
            0 => Ok(data),
            libc::ENOSPC => Err(Errno::NOSPC),
            _ => Err(Errno::IO),
        };
        Ok(Some((request, Reply::End(outcome))))
    }
}

fn encode(request: &Request, header: &mut [u8]) {
    let (command, flags) = match request.operation {
        Operation::Read => (0_u16, 0),
        Operation::Write => (1, 0),
        Operation::Flush => (3, 0),
        Operation::Discard => (4, 0),
        Operation::WriteZeroes { keep_allocated } => (6, if keep_allocated { FLAG_NO_HOLE } else { 0 }),
    };
    header[0..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
    header[4..6].copy_from_slice(&(flags | if request.fua { FLAG_FUA } else { 0 }).to_be_bytes());
    header[6..8].copy_from_slice(&command.to_be_bytes());
    header[8..16].copy_from_slice(&(request.tag as u64).to_be_bytes());
    header[16..24].copy_from_slice(&request.offset.to_be_bytes());
    header[24..28].copy_from_slice(&request.length.to_be_bytes());
}

/// Returns the request that a reply answers, and NBD's error.
fn decode(header: [u8; REPLY_HEADER], sent: impl Fn(usize) -> Option<Request>) -> Option<(Request, u32)> {
    let header = u128::from_be_bytes(header);
    let magic = (header >> 96) as u32;
    let error = (header >> 64) as u32;
    let tag = header as u64;
    let request = usize::try_from(tag).ok().and_then(sent)?;
    (magic == REPLY_MAGIC && error != ESHUTDOWN).then_some((request, error))
}

fn moved(outcome: io::Result<usize>) -> io::Result<usize> {
    match outcome {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => Ok(0),
        outcome => outcome,
    }
}
