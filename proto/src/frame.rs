//! The envelope of everything on the data plane: a fixed header, a small body, a raw payload.
//!
//! ```text
//!  0 magic        u32  "PFX1"
//!  4 version      u8   1
//!  5 kind         u8   FrameKind
//!  6 flags        u16  1: the body begins with a trace context; a receiver refuses what it does not know
//!  8 body_len     u32  bytes of the encoded message
//! 12 payload_len  u32  raw bytes after the body
//! 16 request_id   u64  a reply bears its request's; 0 where there is no reply
//! 24 body_crc     u32  CRC32C of the body
//! 28 header_crc   u32  CRC32C of bytes 0..28
//! ```
//!
//! The payload is covered by the block checksums in the body, so the frame does not checksum it again. A frame that
//! fails any check closes its connection, because the rest of the stream cannot be trusted.
//!
//! A trace context links a frame to the client request that caused it. It is sent only to peers that support
//! [`TRACES_SINCE`]. No MAC covers it, because it affects only telemetry.

use pflex_checksum::short_crc32c;

use crate::codec::{CodecError, Wire};

/// Bytes of a data-plane frame's header.
pub const HEADER_SIZE: usize = 32;
/// Maximum body size of a data-plane frame: enough for the chunk version list of a full placement group.
pub const MAX_BODY: u32 = 4 << 20;
/// Maximum payload size of a data-plane frame: one 1 MiB chunk.
pub const MAX_PAYLOAD: u32 = 1 << 20;
/// The frame format version. No other version exists, and none is accepted.
pub const FRAME_VERSION: u8 = 1;
const MAGIC: [u8; 4] = *b"PFX1";

/// An encoded trace context. Opaque here: the telemetry code encodes and decodes it.
pub type TraceBytes = [u8; 25];
/// The first data protocol version (`data::PROTOCOL_VERSION`) that supports trace contexts.
pub const TRACES_SINCE: u16 = 2;
/// Frame header flag: the body begins with a distributed tracing context ([`TraceBytes`]).
const HAS_TRACE: u16 = 1;

/// The message type of a frame's body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum FrameKind {
    /// `data::Hello`, the first frame of every connection.
    Hello = 1,
    /// The frame carries a `data::HelloReply`: the server accepts the connection.
    HelloReply = 2,
    /// The frame carries a `data::OpenSession`: a client opens an IO session for a volume.
    OpenSession = 3,
    /// The frame carries a `data::SessionOpened`: the server accepts a client's IO session.
    SessionOpened = 4,
    /// The frame carries a client's `data::ReadRequest`.
    Read = 5,
    /// The frame carries a `data::ReadReply`, with the data as payload.
    ReadReply = 6,
    /// The frame carries a client's `data::WriteRequest`, with the data as payload.
    Write = 7,
    /// The frame carries a `data::WriteReply`, which acknowledges a write.
    WriteReply = 8,
    /// The frame carries a `data::FlushRequest`: make a PG's acknowledged writes durable.
    Flush = 9,
    /// The frame carries a `data::FlushReply`: a PG's acknowledged writes are durable.
    FlushReply = 10,
    /// `data::Refusal`, the error reply to any request.
    Refusal = 11,
    /// The frame carries a `data::AllocationRequest`, which asks which blocks hold data.
    Allocation = 12,
    /// The frame carries a `data::AllocationReply`, a bitmap of the blocks that hold data.
    AllocationReply = 13,
    /// The frame carries a `ReadRequest` with a single-use IO token (`data::WithToken`).
    ReadWithToken = 14,
    /// The frame carries a `WriteRequest` with a single-use IO token (`data::WithToken`), and the data.
    WriteWithToken = 15,
    /// The frame carries an `AllocationRequest` with a single-use IO token (`data::WithToken`).
    AllocationWithToken = 16,
    /// The frame carries a query for all-zero chunks (`data::ZerosRequest`); needs `data::ZEROS_SINCE`.
    Zeros = 17,
    /// The frame carries a `data::ZerosReply`, a bitmap of the all-zero chunks.
    ZerosReply = 18,
    /// `data::ChangesRequest`, only to devices that speak `data::CHANGES_SINCE`; answered by an `AllocationReply`.
    Changes = 19,
    /// The frame carries a changed-block query (`ChangesRequest`) with a single-use IO token.
    ChangesWithToken = 20,
    /// `data::CandidatesRequest`, only to devices that speak `data::CANDIDATES_SINCE`.
    Candidates = 21,
    /// The frame carries a `CandidatesRequest` with a single-use IO token (`data::WithToken`).
    CandidatesWithToken = 22,
    /// The frame carries a `data::CandidatesReply`, the chunks of a range that may hold data or may have changed.
    CandidatesReply = 23,
    /// `data::Pause`, only to clients and devices that speak `data::FLOW_CONTROL_SINCE`.
    Pause = 24,
    /// A `data::ReadRequest` for the receiver's own replica, only to devices that speak `data::REPLICA_READS_SINCE`.
    ReplicaRead = 25,
    /// The same with a single-use IO token (`data::WithToken`).
    ReplicaReadWithToken = 26,
    /// The frame carries a `data::ReplicaReadReply`, with the data as payload.
    ReplicaReadReply = 27,
    /// A message between two replicas of a placement group; the SDS defines its format.
    Replication = 32,
    /// A lease request or grant between two SDSs; the SDS defines it.
    Lease = 33,
    /// The frame carries a volume move's blocks (`data::CopyRequest`); answered by a `WriteReply`.
    Copy = 34,
    /// `data::Progress`, only to devices that speak `data::FLOW_CONTROL_SINCE`.
    Progress = 35,
}

impl FrameKind {
    const fn from_u8(value: u8) -> Option<Self> {
        Some(match value {
            1 => Self::Hello,
            2 => Self::HelloReply,
            3 => Self::OpenSession,
            4 => Self::SessionOpened,
            5 => Self::Read,
            6 => Self::ReadReply,
            7 => Self::Write,
            8 => Self::WriteReply,
            9 => Self::Flush,
            10 => Self::FlushReply,
            11 => Self::Refusal,
            12 => Self::Allocation,
            13 => Self::AllocationReply,
            14 => Self::ReadWithToken,
            15 => Self::WriteWithToken,
            16 => Self::AllocationWithToken,
            17 => Self::Zeros,
            18 => Self::ZerosReply,
            19 => Self::Changes,
            20 => Self::ChangesWithToken,
            21 => Self::Candidates,
            22 => Self::CandidatesWithToken,
            23 => Self::CandidatesReply,
            24 => Self::Pause,
            25 => Self::ReplicaRead,
            26 => Self::ReplicaReadWithToken,
            27 => Self::ReplicaReadReply,
            32 => Self::Replication,
            33 => Self::Lease,
            34 => Self::Copy,
            35 => Self::Progress,
            _ => return None,
        })
    }
}

/// Why a frame cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame's magic number is wrong: the peer speaks another protocol.
    #[error("not a pflex data-plane frame (magic {found:02x?})")]
    BadMagic {
        /// The first four bytes of the received frame, where the magic number should be.
        found: [u8; 4],
    },
    /// The received frame's header or body fails its checksum.
    #[error("corrupt data-plane frame: {part} checksum is {found:08x}, computed {computed:08x}")]
    BadChecksum {
        /// The part of the frame that fails its checksum: "header" or "body".
        part: &'static str,
        /// The checksum that the corrupt frame carries.
        found: u32,
        /// The checksum computed from the corrupt frame's bytes.
        computed: u32,
    },
    /// The frame format version is not supported.
    #[error("unsupported frame version {found}; this release supports {FRAME_VERSION}")]
    BadVersion {
        /// The unsupported format version in the received frame's header.
        found: u8,
    },
    /// The frame's header has a message kind or a flag that the receiver does not know.
    #[error("unknown frame kind {kind} or flags {flags:#x} on a data-plane connection")]
    Unknown {
        /// The message kind in the header of the unrecognized frame.
        kind: u8,
        /// The flags in the header of the unrecognized frame.
        flags: u16,
    },
    /// The frame's body or payload exceeds its size limit.
    #[error("frame {part} has {length} bytes, the limit is {limit}")]
    TooLarge {
        /// The part of the frame that exceeds its size limit: "body" or "payload".
        part: &'static str,
        /// The length that the frame's header claims for the oversized body or payload.
        length: u32,
        /// The size limit that the frame's body or payload exceeds.
        limit: u32,
    },
    /// The frame's body does not decode as the message type that its header names.
    #[error("malformed {kind:?} body in a data-plane frame")]
    BadBody {
        /// The message type of the frame whose body does not decode.
        kind: FrameKind,
        /// Why the frame's body does not decode.
        #[source]
        source: CodecError,
    },
}

/// The validated header of a data-plane frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FrameHeader {
    /// The message type of the frame's body.
    pub kind: FrameKind,
    /// Size in bytes of the frame's body, the encoded message.
    pub body_len: u32,
    /// Size in bytes of the raw data that follows the frame's body.
    pub payload_len: u32,
    /// Pairs a reply frame with its request on a data-plane connection.
    pub request_id: u64,
    has_trace: bool,
    body_crc: u32,
}

impl FrameHeader {
    /// Parses and checks a header.
    ///
    /// # Errors
    /// See [`FrameError`]; the connection must be closed.
    pub fn parse(bytes: &[u8; HEADER_SIZE]) -> Result<Self, FrameError> {
        let magic = four_bytes_at(bytes, 0);
        if magic != MAGIC {
            return Err(FrameError::BadMagic { found: magic });
        }
        let found = u32::from_le_bytes(four_bytes_at(bytes, 28));
        let computed = short_crc32c(&bytes[..28]);
        if found != computed {
            return Err(FrameError::BadChecksum { part: "header", found, computed });
        }
        if bytes[4] != FRAME_VERSION {
            return Err(FrameError::BadVersion { found: bytes[4] });
        }
        let flags = u16::from_le_bytes([bytes[6], bytes[7]]);
        let body_len = u32::from_le_bytes(four_bytes_at(bytes, 8));
        let has_trace = flags == HAS_TRACE && body_len as usize >= size_of::<TraceBytes>();
        let kind = FrameKind::from_u8(bytes[5]).filter(|_| flags == 0 || has_trace);
        let kind = kind.ok_or(FrameError::Unknown { kind: bytes[5], flags })?;
        let payload_len = u32::from_le_bytes(four_bytes_at(bytes, 12));
        for (part, length, limit) in [("body", body_len, MAX_BODY), ("payload", payload_len, MAX_PAYLOAD)] {
            if length > limit {
                return Err(FrameError::TooLarge { part, length, limit });
            }
        }
        let request_id = u64::from_le_bytes(bytes[16..24].try_into().expect("eight bytes"));
        Ok(Self {
            kind,
            body_len,
            payload_len,
            request_id,
            has_trace,
            body_crc: u32::from_le_bytes(four_bytes_at(bytes, 24)),
        })
    }

    /// Returns the number of bytes that follow the frame's header: body plus payload.
    pub const fn rest_len(&self) -> usize {
        self.body_len as usize + self.payload_len as usize
    }

    /// Checks the body's checksum.
    ///
    /// # Errors
    /// [`FrameError::BadChecksum`].
    pub fn check_body(&self, body: &[u8]) -> Result<(), FrameError> {
        let computed = short_crc32c(body);
        if computed != self.body_crc {
            return Err(FrameError::BadChecksum { part: "body", found: self.body_crc, computed });
        }
        Ok(())
    }

    /// Returns the trace context at the start of the body, if there is one. The message follows it.
    pub fn trace(&self, body: &[u8]) -> Option<TraceBytes> {
        body.first_chunk().copied().filter(|_| self.has_trace)
    }

    /// Checks and decodes the body.
    ///
    /// # Errors
    /// [`FrameError::BadChecksum`] or [`FrameError::BadBody`].
    pub fn decode<T: Wire>(&self, body: &[u8]) -> Result<T, FrameError> {
        self.check_body(body)?;
        let message = self.trace(body).map_or(body, |trace| &body[trace.len()..]);
        T::from_bytes(message).map_err(|source| FrameError::BadBody { kind: self.kind, source })
    }
}

fn four_bytes_at(bytes: &[u8; HEADER_SIZE], at: usize) -> [u8; 4] {
    bytes[at..at + 4].try_into().expect("four bytes")
}

/// Appends header and body to `out`; the caller sends `payload_len` raw bytes right after.
///
/// # Panics
/// When body or payload exceed their limits, which is a bug of the caller.
pub fn encode_frame(kind: FrameKind, request_id: u64, message: &impl Wire, payload_len: u32, out: &mut Vec<u8>) {
    encode_frame_with(kind, request_id, payload_len, out, |_, body| message.encode(body));
}

/// Like [`encode_frame`], but `write_body` appends the body. It receives the header's first 24 bytes with the body
/// length still zero (the bytes that a MAC covers; see `auth::io_token::SessionKey`), and the output buffer.
///
/// # Panics
/// As [`encode_frame`].
pub fn encode_frame_with(
    kind: FrameKind,
    request_id: u64,
    payload_len: u32,
    out: &mut Vec<u8>,
    write_body: impl FnOnce(&[u8; MAC_HEADER_SIZE], &mut Vec<u8>),
) {
    encode_traced_frame(kind, request_id, None, payload_len, out, write_body);
}

/// Like [`encode_frame_with`], with a trace context if there is one. Only for peers that speak [`TRACES_SINCE`].
///
/// # Panics
/// As [`encode_frame`].
pub fn encode_traced_frame(
    kind: FrameKind,
    request_id: u64,
    trace: Option<TraceBytes>,
    payload_len: u32,
    out: &mut Vec<u8>,
    write_body: impl FnOnce(&[u8; MAC_HEADER_SIZE], &mut Vec<u8>),
) {
    assert!(payload_len <= MAX_PAYLOAD, "a payload is one chunk at most");
    let start = out.len();
    let mut header = [0_u8; HEADER_SIZE];
    header[..4].copy_from_slice(&MAGIC);
    header[4] = FRAME_VERSION;
    header[5] = kind as u8;
    if trace.is_some() {
        header[6..8].copy_from_slice(&HAS_TRACE.to_le_bytes());
    }
    header[12..16].copy_from_slice(&payload_len.to_le_bytes());
    header[16..24].copy_from_slice(&request_id.to_le_bytes());
    out.extend_from_slice(&header);
    out.extend_from_slice(trace.as_ref().map_or(&[], |trace| trace.as_slice()));
    write_body(&header[..MAC_HEADER_SIZE].try_into().expect("24 of 32 bytes"), out);
    let body = start + HEADER_SIZE;
    let body_len = u32::try_from(out.len() - body).expect("bodies are far below 4 GiB");
    assert!(body_len <= MAX_BODY, "a body of {body_len} bytes");
    header[8..12].copy_from_slice(&body_len.to_le_bytes());
    header[24..28].copy_from_slice(&short_crc32c(&out[body..]).to_le_bytes());
    let header_crc = short_crc32c(&header[..28]);
    header[28..].copy_from_slice(&header_crc.to_le_bytes());
    out[start..body].copy_from_slice(&header);
}

/// The number of leading frame header bytes that an IO request's MAC covers.
pub const MAC_HEADER_SIZE: usize = 24;

/// Returns the header bytes that a received request's MAC covers. The body length is zeroed, because the sender
/// computes the MAC before the body is complete. The MAC covers the whole body, and so implicitly its length.
pub fn mac_header(header: &[u8; HEADER_SIZE]) -> [u8; MAC_HEADER_SIZE] {
    let mut part: [u8; MAC_HEADER_SIZE] = header[..MAC_HEADER_SIZE].try_into().expect("24 of 32 bytes");
    part[8..12].fill(0);
    part
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame() -> Vec<u8> {
        let mut out = Vec::new();
        encode_frame(FrameKind::Read, 7, &42_u64, 5, &mut out);
        out
    }

    fn header_of(bytes: &[u8]) -> [u8; HEADER_SIZE] {
        bytes[..HEADER_SIZE].try_into().unwrap()
    }

    #[test]
    fn a_frame_is_read_as_written() {
        let bytes = frame();
        let header = FrameHeader::parse(&header_of(&bytes)).unwrap();
        assert_eq!((header.kind, header.request_id, header.payload_len, header.body_len), (FrameKind::Read, 7, 5, 8));
        assert_eq!(header.decode::<u64>(&bytes[HEADER_SIZE..]), Ok(42));
    }

    #[test]
    fn a_trace_context_precedes_the_message() {
        let trace = [7; 25];
        let mut bytes = Vec::new();
        encode_traced_frame(FrameKind::Read, 7, Some(trace), 0, &mut bytes, |_, body| 42_u64.encode(body));
        let header = FrameHeader::parse(&header_of(&bytes)).unwrap();
        let body = &bytes[HEADER_SIZE..];
        assert_eq!((header.body_len, header.trace(body), header.decode::<u64>(body)), (33, Some(trace), Ok(42)));
        let plain = frame();
        assert_eq!(FrameHeader::parse(&header_of(&plain)).unwrap().trace(&plain[HEADER_SIZE..]), None);

        let mut short = Vec::new();
        encode_traced_frame(FrameKind::Read, 7, Some(trace), 0, &mut short, |_, body| body.truncate(HEADER_SIZE + 24));
        let refused = FrameHeader::parse(&header_of(&short));
        assert!(matches!(refused, Err(FrameError::Unknown { flags: HAS_TRACE, .. })), "{refused:?}");
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let bytes = frame();
        assert!(bytes.len() > HEADER_SIZE);
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let read = FrameHeader::parse(&header_of(&bad)).and_then(|h| h.decode::<u64>(&bad[HEADER_SIZE..]));
            assert!(read.is_err(), "bit {bit}");
        }
    }

    proptest! {
        #![proptest_config(crate::test_seed::proptest_config())]

        #[test]
        fn garbage_is_an_error(bytes: [u8; HEADER_SIZE]) {
            prop_assert!(FrameHeader::parse(&bytes).is_err());
        }
    }
}
