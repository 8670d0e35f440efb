//! The PDUs of the TCP transport: a parser for those of the host, and an encoder for those of the controller.

use bytes::{Buf as _, Bytes, BytesMut};
use pflex_common::socket_io::Output;

use super::{
    MAX_IN_CAPSULE, MAX_TRANSFER,
    command::{Command, Completion},
    field, put, u16_at, u32_at,
};

const IC_REQUEST: u8 = 0;
const IC_RESPONSE: u8 = 1;
const HOST_TERMINATION: u8 = 2;
const CONTROLLER_TERMINATION: u8 = 3;
const COMMAND: u8 = 4;
const RESPONSE: u8 = 5;
const HOST_DATA: u8 = 6;
const CONTROLLER_DATA: u8 = 7;
const READY_TO_TRANSFER: u8 = 9;

const HAS_HEADER_DIGEST: u8 = 1;
const HAS_DATA_DIGEST: u8 = 2;
const LAST: u8 = 4;
const SUCCESS: u8 = 8;

const COMMON_HEADER: usize = 8;
const IC_LENGTH: usize = 128;
const COMMAND_HEADER: usize = 72;
/// The header length of all other PDUs.
const SHORT_HEADER: usize = 24;
const DIGEST: usize = 4;

/// What the host has chosen for a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Framing {
    /// Headers end with a CRC32C.
    pub header_digest: bool,
    /// Data ends with a CRC32C.
    pub data_digest: bool,
    /// The data that the host gets starts at a multiple of `4 * (alignment + 1)` bytes.
    pub alignment: u8,
}

/// A PDU from the host.
#[derive(Debug, PartialEq, Eq)]
pub enum Pdu {
    /// The first PDU of a connection.
    Initialize(Framing),
    /// A command, and the data in its capsule.
    Command(Command, Data),
    /// A part of the data that an R2T has asked for.
    Data(DataHeader, Data),
    /// The host ends the connection because of an error.
    Termination,
}

/// The data of a PDU.
#[derive(Debug, PartialEq, Eq)]
pub struct Data {
    /// The bytes, without padding or digest.
    pub bytes: Bytes,
    /// False if the digest is wrong, which fails only the command.
    pub is_intact: bool,
}

/// Says where the data of a PDU belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataHeader {
    /// The id of the command.
    pub command: u16,
    /// The tag of the R2T.
    pub tag: u16,
    /// The offset in the command's data.
    pub offset: u32,
}

/// The result of [`parse`].
#[derive(Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A PDU, which was removed from the input.
    Pdu(Pdu),
    /// The input must grow to this many bytes.
    Incomplete(usize),
}

/// An error that ends the connection. The offsets are those of the field in the PDU's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Violation {
    #[error("invalid PDU header field at byte {0}")]
    HeaderField(u32),
    #[error("PDU out of sequence")]
    Sequence,
    #[error("wrong header digest {0:#x}")]
    HeaderDigest(u32),
    #[error("data outside the requested range")]
    OutOfRange,
    #[error("more data than a PDU may hold")]
    LimitExceeded,
    #[error("unsupported parameter at byte {0}")]
    Unsupported(u32),
}

/// Takes the next PDU from `input`. `framing` is `None` before the connection is initialised. Data PDUs are refused
/// unless `expects_data`, so that a host makes the input large only after an R2T.
///
/// # Errors
/// The violation, with the input left as it was.
pub fn parse(input: &mut BytesMut, framing: Option<Framing>, expects_data: bool) -> Result<Parsed, Violation> {
    let Some(&[kind, flags, header, data_offset, ..]) = input.first_chunk::<COMMON_HEADER>() else {
        return Ok(Parsed::Incomplete(COMMON_HEADER));
    };
    let header = usize::from(header);
    let data_offset = usize::from(data_offset);
    let length = u32_at(input, 4) as usize;
    let (framing, expected_header, max_data) = match (kind, framing) {
        (HOST_TERMINATION, _) => return Ok(Parsed::Pdu(Pdu::Termination)),
        (IC_REQUEST, None) => (Framing::default(), IC_LENGTH, 0),
        (COMMAND, Some(framing)) => (framing, COMMAND_HEADER, MAX_IN_CAPSULE),
        (HOST_DATA, Some(framing)) if expects_data => (framing, SHORT_HEADER, MAX_TRANSFER),
        (IC_REQUEST | COMMAND | HOST_DATA, _) => return Err(Violation::Sequence),
        _ => return Err(Violation::HeaderField(0)),
    };
    require(header == expected_header, Violation::HeaderField(2))?;
    require((flags & HAS_HEADER_DIGEST != 0) == framing.header_digest, Violation::HeaderField(1))?;
    let header_end = header + digest_length(framing.header_digest);
    if input.len() < header_end {
        return Ok(Parsed::Incomplete(header_end));
    }
    if framing.header_digest {
        let digest = u32_at(input, header);
        require(digest == crc32c::crc32c(&input[..header]), Violation::HeaderDigest(digest))?;
    }
    let has_digest = flags & HAS_DATA_DIGEST != 0;
    let data = if length == header_end {
        length..length
    } else {
        require(length > header_end && max_data > 0, Violation::HeaderField(4))?;
        require(has_digest == framing.data_digest, Violation::HeaderField(1))?;
        let end = length - digest_length(has_digest);
        require((header_end..end).contains(&data_offset), Violation::HeaderField(3))?;
        data_offset..end
    };
    require(data.len() <= max_data, Violation::LimitExceeded)?;
    if kind == HOST_DATA {
        require(!data.is_empty() && u32_at(input, 16) as usize == data.len(), Violation::HeaderField(16))?;
    } else if kind == IC_REQUEST {
        require(u16_at(input, 8) == 0, Violation::Unsupported(8))?;
        require(input[10] < 32, Violation::HeaderField(10))?;
    }
    if input.len() < length {
        return Ok(Parsed::Incomplete(length));
    }
    if kind == COMMAND && data.is_empty() {
        // Most commands have no data, and need no reference to the input.
        let command = Command(field(input, COMMON_HEADER));
        input.advance(length);
        return Ok(Parsed::Pdu(Pdu::Command(command, Data { bytes: Bytes::new(), is_intact: true })));
    }
    let pdu = input.split_to(length).freeze();
    let is_intact = data.end == length || u32_at(&pdu, data.end) == crc32c::crc32c(&pdu[data.clone()]);
    let data = Data { bytes: pdu.slice(data), is_intact };
    Ok(Parsed::Pdu(match kind {
        COMMAND => Pdu::Command(Command(field(&pdu, COMMON_HEADER)), data),
        HOST_DATA => {
            Pdu::Data(DataHeader { command: u16_at(&pdu, 8), tag: u16_at(&pdu, 10), offset: u32_at(&pdu, 12) }, data)
        }
        _ => Pdu::Initialize(Framing {
            header_digest: pdu[11] & 1 != 0,
            data_digest: pdu[11] & 2 != 0,
            alignment: pdu[10],
        }),
    }))
}

fn require(holds: bool, violation: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(violation) }
}

const fn digest_length(is_enabled: bool) -> usize {
    if is_enabled { DIGEST } else { 0 }
}

impl Framing {
    /// Accepts the host's choices.
    pub(in crate::nvme) fn put_initialized(self, output: &mut Output) {
        let mut pdu = [0; IC_LENGTH];
        put(&mut pdu, 0, [IC_RESPONSE, 0, IC_LENGTH as u8, 0]);
        put(&mut pdu, 4, (IC_LENGTH as u32).to_le_bytes());
        pdu[11] = u8::from(self.header_digest) | u8::from(self.data_digest) << 1;
        put(&mut pdu, 12, (MAX_TRANSFER as u32).to_le_bytes());
        output.put(&pdu);
    }

    pub(in crate::nvme) fn put_completion(self, output: &mut Output, completion: Completion) {
        self.put_header(output, [RESPONSE, 0], completion.encode(), 0);
    }

    /// Asks for all data of a command. The tag repeats the command's id.
    pub(in crate::nvme) fn put_ready_to_transfer(self, output: &mut Output, command: u16, length: usize) {
        self.put_header(output, [READY_TO_TRANSFER, 0], transfer_fields(command, command, length), 0);
    }

    /// Sends all data of a command. The pieces must have `length` bytes, which must not be 0. With `completes`, the
    /// PDU also stands for the command's successful completion.
    pub(in crate::nvme) fn put_data(
        self,
        output: &mut Output,
        command: u16,
        completes: bool,
        length: usize,
        pieces: impl IntoIterator<Item = Bytes>,
    ) {
        let flags = if completes { LAST | SUCCESS } else { LAST };
        self.put_header(output, [CONTROLLER_DATA, flags], transfer_fields(command, 0, length), length);
        let mut digest = 0;
        for piece in pieces {
            if self.data_digest {
                digest = crc32c::crc32c_append(digest, &piece);
            }
            output.put_bytes(piece);
        }
        output.put(&digest.to_le_bytes()[..digest_length(self.data_digest)]);
    }

    /// Writes everything that precedes the `data` bytes of a PDU.
    fn put_header(self, output: &mut Output, [kind, mut flags]: [u8; 2], fields: [u8; 16], data: usize) {
        let mut end = SHORT_HEADER + digest_length(self.header_digest);
        let mut data_offset = 0;
        let mut length = end;
        if data > 0 {
            end = end.next_multiple_of(4 * (usize::from(self.alignment) + 1));
            data_offset = end as u8;
            length = end + data + digest_length(self.data_digest);
            flags |= if self.data_digest { HAS_DATA_DIGEST } else { 0 };
        }
        let mut header = [0; 128];
        put(&mut header, 0, [kind, flags | u8::from(self.header_digest), SHORT_HEADER as u8, data_offset]);
        put(&mut header, 4, (length as u32).to_le_bytes());
        put(&mut header, COMMON_HEADER, fields);
        if self.header_digest {
            let digest = crc32c::crc32c(&header[..SHORT_HEADER]);
            put(&mut header, SHORT_HEADER, digest.to_le_bytes());
        }
        output.put(&header[..end]);
    }
}

fn transfer_fields(command: u16, tag: u16, length: usize) -> [u8; 16] {
    let mut fields = [0; 16];
    put(&mut fields, 0, command.to_le_bytes());
    put(&mut fields, 2, tag.to_le_bytes());
    put(&mut fields, 8, (length as u32).to_le_bytes());
    fields
}

impl Violation {
    /// Writes the termination request, which has no digests.
    pub(in crate::nvme) fn put(self, output: &mut Output) {
        let (status, information): (u16, u32) = match self {
            Self::HeaderField(offset) => (1, offset),
            Self::Sequence => (2, 0),
            Self::HeaderDigest(digest) => (3, digest),
            Self::OutOfRange => (4, 0),
            Self::LimitExceeded => (5, 0),
            Self::Unsupported(offset) => (6, offset),
        };
        let mut fields = [0; 16];
        put(&mut fields, 0, status.to_le_bytes());
        put(&mut fields, 2, information.to_le_bytes());
        Framing::default().put_header(output, [CONTROLLER_TERMINATION, 0], fields, 0);
    }
}
