//! Requests of the transmission phase: 28 bytes (32 with extended headers), and the payload of a write.
//!
//! Parsing also validates: the result is either a command that is valid for the export, or the error code to reply
//! with. Only input that desynchronises the stream is a [`Violation`].

use bytes::{Buf, Bytes, BytesMut};
use pflex_proto::ids::{ByteCount, ByteOffset};

use super::{
    handshake::NegotiatedOptions,
    protocol_constants::{
        EXTENDED_REQUEST_MAGIC, ErrorCode, MAXIMUM_EXTENTS, MAXIMUM_PAYLOAD, Mode, REQUEST_MAGIC, Violation, command,
        command_flag,
    },
};
use crate::block::{ByteRange, Durability, ExportInfo, ZeroOptions};

/// Size of an NBD request header: magic, flags, type, cookie, offset and a 32-bit length.
pub const HEADER_SIZE: usize = 28;
/// Size of an extended NBD request header, which has a 64-bit length.
pub const EXTENDED_HEADER_SIZE: usize = 32;
/// Maximum encoded size of one extent in an NBD BLOCK_STATUS reply.
const EXTENT_SIZE: usize = 16;

/// The NBD client's identifier for a request, echoed in the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cookie(pub u64);

/// An NBD request that is valid for the export that it was sent to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// NBD READ: read a byte range of the export.
    Read(ByteRange),
    /// NBD WRITE: write bytes at an offset of the export.
    Write(ByteOffset, Bytes, Durability),
    /// NBD FLUSH: make all acknowledged writes durable.
    Flush,
    /// NBD TRIM: discard a byte range of the export.
    Trim(ByteRange, Durability),
    /// NBD WRITE_ZEROES: make a byte range of the export read as zeros.
    WriteZeroes(ByteRange, ZeroOptions),
    /// NBD CACHE: a hint that a byte range of the export will be read soon.
    Cache(ByteRange),
    /// NBD BLOCK_STATUS: describe a byte range of the export in at most this many extents.
    BlockStatus(ByteRange, usize),
    /// An NBD request of length 0, which does nothing and is answered with success.
    Nothing,
    /// NBD DISC: finish the running requests, then close the connection.
    Disconnect,
}

impl Command {
    /// Returns the bytes of buffer memory that the NBD command needs while it runs.
    pub fn buffer_bytes(&self) -> usize {
        match self {
            Self::Read(range) => range.length.0 as usize,
            Self::Write(_, data, _) => data.len(),
            Self::BlockStatus(_, max) => max * EXTENT_SIZE,
            Self::Flush
            | Self::Trim(..)
            | Self::WriteZeroes(..)
            | Self::Cache(_)
            | Self::Nothing
            | Self::Disconnect => 0,
        }
    }
}

/// The kind of reply that an NBD request expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    /// An NBD reply that carries only success or an error.
    Status,
    /// An NBD reply that carries the data of a read.
    Data {
        /// The number of bytes that the NBD read asked for.
        length: usize,
        /// Whether the NBD read's data must be sent in one reply chunk (the don't-fragment flag, DF).
        whole: bool,
    },
    /// An NBD reply that carries the extents of a BLOCK_STATUS request.
    Extents,
}

/// A parsed NBD request, valid or not, with what is needed to answer it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The NBD client's identifier for the request, echoed in the reply.
    pub cookie: Cookie,
    /// The request's byte offset in the export, as sent by the NBD client.
    pub offset: ByteOffset,
    /// The kind of reply that the NBD request expects.
    pub reply_kind: ReplyKind,
    /// The validated NBD command, or the error code to reply with.
    pub command: Result<Command, ErrorCode>,
}

/// The result of trying to [`parse`] one NBD request from a connection's input buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A whole NBD request, taken off the input buffer.
    Request(Request),
    /// The NBD request is incomplete: the input buffer must hold this many bytes first.
    Incomplete(usize),
}

/// The fields of an NBD request header, compact or extended.
#[derive(Clone, Copy)]
struct Header {
    flags: u16,
    kind: u16,
    offset: u64,
    length: u64,
}

/// Returns the size of an NBD request header, which is larger if extended headers were negotiated.
pub const fn header_size(mode: Mode) -> usize {
    match mode {
        Mode::Simple | Mode::Structured => HEADER_SIZE,
        Mode::Extended => EXTENDED_HEADER_SIZE,
    }
}

/// Takes one request off the input.
///
/// # Errors
/// If the magic is wrong or the payload exceeds the limit.
pub fn parse(input: &mut BytesMut, export: &ExportInfo, agreed: NegotiatedOptions) -> Result<Parsed, Violation> {
    let size = header_size(agreed.mode);
    // Check the magic as soon as it arrives, without waiting for the rest of a garbage header.
    if let Some(magic) = input.first_chunk::<4>() {
        check_magic(u32::from_be_bytes(*magic), agreed.mode)?;
    }
    let Some(mut bytes) = input.get(4..size) else { return Ok(Parsed::Incomplete(size)) };
    let flags = bytes.get_u16();
    let kind = bytes.get_u16();
    let cookie = Cookie(bytes.get_u64());
    let offset = bytes.get_u64();
    let length = if agreed.mode == Mode::Extended { bytes.get_u64() } else { u64::from(bytes.get_u32()) };
    let header = Header { flags, kind, offset, length };

    let has_payload = match agreed.mode {
        Mode::Simple | Mode::Structured => kind == command::WRITE,
        // A write always has a payload, even without the flag that the extension requires: QEMU's client omits the
        // flag, and QEMU's server accepts that.
        Mode::Extended => flags & command_flag::PAYLOAD_LEN != 0 || kind == command::WRITE,
    };
    let payload_length = if has_payload { length } else { 0 };
    if payload_length > u64::from(MAXIMUM_PAYLOAD) {
        return Err(Violation::PayloadLength(payload_length));
    }
    let request_len = size + payload_length as usize;
    if input.len() < request_len {
        return Ok(Parsed::Incomplete(request_len));
    }
    input.advance(size);
    let payload = input.split_to(payload_length as usize).freeze();
    let reply_kind = match kind {
        command::READ => ReplyKind::Data { length: length as usize, whole: flags & command_flag::DF != 0 },
        command::BLOCK_STATUS => ReplyKind::Extents,
        _other => ReplyKind::Status,
    };
    let command = check(&header, payload, export, agreed);
    Ok(Parsed::Request(Request { cookie, offset: ByteOffset(offset), reply_kind, command }))
}

const fn check_magic(magic: u32, mode: Mode) -> Result<(), Violation> {
    match (mode, magic) {
        (Mode::Simple | Mode::Structured, REQUEST_MAGIC) | (Mode::Extended, EXTENDED_REQUEST_MAGIC) => Ok(()),
        (_, other) => Err(Violation::RequestMagic(other)),
    }
}

/// Returns the flags allowed for an NBD command, or `None` if the command is unknown.
const fn allowed_flags(kind: u16, agreed: NegotiatedOptions) -> Option<u16> {
    let own = match kind {
        // NBD's DF (don't fragment) flag is valid only in modes that can fragment a reply.
        command::READ if !matches!(agreed.mode, Mode::Simple) => command_flag::DF,
        command::WRITE if matches!(agreed.mode, Mode::Extended) => command_flag::PAYLOAD_LEN,
        command::WRITE_ZEROES => command_flag::NO_HOLE | command_flag::FAST_ZERO,
        command::BLOCK_STATUS if agreed.allocation || agreed.since.is_some() => command_flag::REQ_ONE,
        command::READ | command::WRITE | command::TRIM | command::FLUSH | command::CACHE => 0,
        _unknown => return None,
    };
    // FUA is valid with every NBD command, and is ignored by those that do not write.
    Some(own | command_flag::FUA)
}

/// Validates an NBD request's flags, write permission and range, and builds the command.
fn check(
    header: &Header,
    payload: Bytes,
    export: &ExportInfo,
    agreed: NegotiatedOptions,
) -> Result<Command, ErrorCode> {
    let Header { flags, kind, offset, length } = *header;
    // NBD's disconnect request (DISC) has no reply, so it cannot fail.
    if kind == command::DISC {
        return Ok(Command::Disconnect);
    }
    let allowed = allowed_flags(kind, agreed).ok_or(ErrorCode::Einval)?;
    if flags & !allowed != 0 {
        return Err(ErrorCode::Einval);
    }
    let changes = matches!(kind, command::WRITE | command::TRIM | command::WRITE_ZEROES);
    if changes && export.read_only {
        return Err(ErrorCode::Eperm);
    }
    if kind == command::FLUSH {
        return if offset == 0 && length == 0 { Ok(Command::Flush) } else { Err(ErrorCode::Einval) };
    }
    if offset.checked_add(length).is_none_or(|end| end > export.size.0) {
        let beyond_end =
            if matches!(kind, command::WRITE | command::WRITE_ZEROES) { ErrorCode::Enospc } else { ErrorCode::Einval };
        return Err(beyond_end);
    }
    if kind == command::READ && length > u64::from(MAXIMUM_PAYLOAD) {
        // EOVERFLOW is only for clients that negotiated structured replies; others do not know it and get EINVAL.
        return Err(if agreed.mode == Mode::Simple { ErrorCode::Einval } else { ErrorCode::Eoverflow });
    }
    if length == 0 {
        // A BLOCK_STATUS reply needs at least one non-empty extent, so an empty range is invalid.
        return if kind == command::BLOCK_STATUS { Err(ErrorCode::Einval) } else { Ok(Command::Nothing) };
    }
    let range = ByteRange::new(offset, length);
    let durability = if flags & command_flag::FUA != 0 { Durability::Stable } else { Durability::Policy };
    Ok(match kind {
        command::READ => Command::Read(range),
        command::WRITE => Command::Write(ByteOffset(offset), payload, durability),
        command::TRIM => Command::Trim(range, durability),
        command::CACHE => Command::Cache(range),
        command::BLOCK_STATUS => {
            Command::BlockStatus(range, if flags & command_flag::REQ_ONE != 0 { 1 } else { MAXIMUM_EXTENTS })
        }
        _write_zeroes => Command::WriteZeroes(
            range,
            ZeroOptions {
                durability,
                keep_provisioned: flags & command_flag::NO_HOLE != 0,
                only_if_fast: flags & command_flag::FAST_ZERO != 0,
            },
        ),
    })
}

/// Encodes an NBD request header, for tests and clients.
pub fn encode_header(
    kind: u16,
    flags: u16,
    cookie: Cookie,
    offset: ByteOffset,
    length: ByteCount,
) -> [u8; HEADER_SIZE] {
    let mut header = [0; HEADER_SIZE];
    header[..4].copy_from_slice(&REQUEST_MAGIC.to_be_bytes());
    header[4..6].copy_from_slice(&flags.to_be_bytes());
    header[6..8].copy_from_slice(&kind.to_be_bytes());
    header[8..16].copy_from_slice(&cookie.0.to_be_bytes());
    header[16..24].copy_from_slice(&offset.0.to_be_bytes());
    header[24..].copy_from_slice(&(length.0 as u32).to_be_bytes());
    header
}

/// Encodes an extended NBD request header, for tests and clients.
pub fn encode_extended_header(
    kind: u16,
    flags: u16,
    cookie: Cookie,
    offset: ByteOffset,
    length: ByteCount,
) -> [u8; EXTENDED_HEADER_SIZE] {
    let mut header = [0; EXTENDED_HEADER_SIZE];
    header[..HEADER_SIZE].copy_from_slice(&encode_header(kind, flags, cookie, offset, length));
    header[..4].copy_from_slice(&EXTENDED_REQUEST_MAGIC.to_be_bytes());
    header[24..].copy_from_slice(&length.0.to_be_bytes());
    header
}

#[cfg(test)]
mod tests;
