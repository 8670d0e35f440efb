//! Protocol constants, named as in the NBD specification without the `NBD_` prefix. All integers are big-endian.

use crate::block::{ExportInfo, IoError};

/// `NBDMAGIC`: the first 8 bytes a server sends.
pub const INIT_MAGIC: u64 = 0x4e42_444d_4147_4943;
/// `IHAVEOPT`: follows `NBDMAGIC` in newstyle, and starts every option that a client sends.
pub const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
/// Starts every reply to an NBD handshake option.
pub const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
/// Starts every NBD request unless extended headers are negotiated.
pub const REQUEST_MAGIC: u32 = 0x2560_9513;
/// Starts a simple NBD reply.
pub const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// Starts each chunk of a structured NBD reply.
pub const STRUCTURED_REPLY_MAGIC: u32 = 0x668e_33ef;

/// Starts every NBD request once extended headers are negotiated.
pub const EXTENDED_REQUEST_MAGIC: u32 = 0x21e4_1c71;
/// Starts every NBD reply once extended headers are negotiated.
pub const EXTENDED_REPLY_MAGIC: u32 = 0x6e8a_278c;

/// NBD server handshake flag and matching client flag: fixed newstyle negotiation.
pub const FLAG_FIXED_NEWSTYLE: u16 = 1 << 0;
/// Server handshake flag and matching client flag: omit the 124 zero bytes after EXPORT_NAME.
pub const FLAG_NO_ZEROES: u16 = 1 << 1;

/// The codes of the options that a client can send in the NBD handshake.
pub mod option {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const STARTTLS: u32 = 5;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
    pub const EXTENDED_HEADERS: u32 = 11;
}

/// The types of replies to NBD handshake options; errors have the top bit set.
pub mod rep {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const META_CONTEXT: u32 = 4;
    pub const ERR_UNSUP: u32 = 0x8000_0001;
    pub const ERR_POLICY: u32 = 0x8000_0002;
    pub const ERR_INVALID: u32 = 0x8000_0003;
    pub const ERR_TLS_REQD: u32 = 0x8000_0005;
    pub const ERR_UNKNOWN: u32 = 0x8000_0006;
    pub const ERR_SHUTDOWN: u32 = 0x8000_0007;
    pub const ERR_TOO_BIG: u32 = 0x8000_0009;
    pub const ERR_EXT_HEADER_REQD: u32 = 0x8000_000a;
}

/// Types of information about an export in replies to the NBD options INFO and GO.
pub mod info {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const EXPORT: u16 = 0;
    pub const NAME: u16 = 1;
    pub const DESCRIPTION: u16 = 2;
    pub const BLOCK_SIZE: u16 = 3;
}

/// NBD transmission flags: the features that an export supports.
pub mod transmission {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const HAS_FLAGS: u16 = 1 << 0;
    pub const READ_ONLY: u16 = 1 << 1;
    pub const SEND_FLUSH: u16 = 1 << 2;
    pub const SEND_FUA: u16 = 1 << 3;
    pub const SEND_TRIM: u16 = 1 << 5;
    pub const SEND_WRITE_ZEROES: u16 = 1 << 6;
    pub const SEND_DF: u16 = 1 << 7;
    pub const CAN_MULTI_CONN: u16 = 1 << 8;
    pub const SEND_CACHE: u16 = 1 << 10;
    pub const SEND_FAST_ZERO: u16 = 1 << 11;
}

/// The command codes of NBD requests in the transmission phase.
pub mod command {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISC: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const CACHE: u16 = 5;
    pub const WRITE_ZEROES: u16 = 6;
    pub const BLOCK_STATUS: u16 = 7;
}

/// The flags that modify an NBD request.
pub mod command_flag {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const FUA: u16 = 1 << 0;
    pub const NO_HOLE: u16 = 1 << 1;
    pub const DF: u16 = 1 << 2;
    pub const REQ_ONE: u16 = 1 << 3;
    pub const FAST_ZERO: u16 = 1 << 4;
    pub const PAYLOAD_LEN: u16 = 1 << 5;
}

/// The chunk types of a structured NBD reply, and the flag that marks its last chunk.
pub mod chunk {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const FLAG_DONE: u16 = 1 << 0;
    pub const NONE: u16 = 0;
    pub const OFFSET_DATA: u16 = 1;
    pub const OFFSET_HOLE: u16 = 2;
    pub const BLOCK_STATUS: u16 = 5;
    pub const BLOCK_STATUS_EXT: u16 = 6;
    pub const ERROR: u16 = 0x8001;
}

/// The NBD metadata context that reports which parts of an export are allocated.
pub const BASE_ALLOCATION: &str = "base:allocation";
/// The id of the NBD metadata context `base:allocation` on every connection.
pub const BASE_ALLOCATION_ID: u32 = 1;
/// Prefix of the metadata context that reports blocks changed since a snapshot. The snapshot's name follows.
pub const SINCE: &str = "pflex:since:";
/// The id of `pflex:since:`, the NBD metadata context of blocks changed since a snapshot. One per connection at most.
pub const SINCE_ID: u32 = 2;
/// The flags of an extent in an NBD BLOCK_STATUS reply, for each metadata context.
pub mod state {
    #![allow(missing_docs, reason = "named as in the NBD specification")]
    pub const HOLE: u32 = 1 << 0;
    pub const ZERO: u32 = 1 << 1;
    /// Marks an extent as changed since the snapshot named in the NBD context `pflex:since:`, like qemu's dirty bit.
    pub const CHANGED: u32 = 1 << 0;
}

/// The negotiated message format of the NBD transmission phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// The NBD connection uses only simple replies: one header, followed by the data of a read.
    #[default]
    Simple,
    /// The NBD connection uses structured replies to READ and BLOCK_STATUS, and for errors.
    Structured,
    /// NBD extended headers: 32 bytes in both directions, and every reply consists of structured chunks.
    Extended,
}

/// The smallest write that needs no read-modify-write: one checksum block.
pub const PREFERRED_BLOCK_SIZE: u32 = pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
/// The largest payload of a read or write: the size that the specification asks every server to accept.
pub const MAXIMUM_PAYLOAD: u32 = 32 << 20;
/// The longest option that is parsed: many times the longest name (4,096 bytes) plus a list of info requests.
pub const MAXIMUM_OPTION_LENGTH: u32 = 64 << 10;
/// The longest option that is skipped and refused. A longer one closes the connection, since reconnecting is cheaper.
pub const MAXIMUM_SKIPPED_OPTION: u32 = 1 << 20;
/// Maximum extents per BLOCK_STATUS reply: 256 KiB in extended form. The specification allows 2^20, but clients request
/// the rest anyway.
pub const MAXIMUM_EXTENTS: usize = 16 << 10;
/// The longest string, such as an export name, that the NBD specification allows.
pub const MAXIMUM_STRING: usize = 4096;

/// The error numbers of NBD replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum ErrorCode {
    /// A write to a read-only export, or an operation that the cluster denies.
    Eperm = 1,
    /// The NBD error for an IO that the export's backend could not complete.
    Eio = 5,
    /// The NBD request is malformed or out of range.
    Einval = 22,
    /// The NBD error for a full pool, or for a write beyond the end of the export.
    Enospc = 28,
    /// The NBD error for a read longer than the maximum payload.
    Eoverflow = 75,
    /// The NBD error for a write-zeroes request with the FAST_ZERO flag that would not be fast.
    Enotsup = 95,
    /// The export was withdrawn. Not sent on process shutdown, which just closes the connection: see `connection`.
    Eshutdown = 108,
}

impl ErrorCode {
    /// Returns a human-readable description of the NBD error number.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Eperm => "not permitted",
            Self::Eio => "the device failed",
            Self::Einval => "the request is malformed or out of range",
            Self::Enospc => "no space left, or a write beyond the end of the export",
            Self::Eoverflow => "the request exceeds the maximum payload size",
            Self::Enotsup => "fast zeroing is not possible",
            Self::Eshutdown => "the NBD export is no longer available",
        }
    }
}

impl From<&IoError> for ErrorCode {
    fn from(error: &IoError) -> Self {
        match error {
            IoError::ReadOnly | IoError::NotAllowed(_) => Self::Eperm,
            IoError::Invalid(_) => Self::Einval,
            IoError::NoSpace => Self::Enospc,
            IoError::NotSupported(_) => Self::Enotsup,
            IoError::ShuttingDown | IoError::Unmapped(_) => Self::Eshutdown,
            IoError::Failed(_) | IoError::UnflushedWritesLost(_) => Self::Eio,
        }
    }
}

/// Returns the transmission flags of an export. CAN_MULTI_CONN is set because the SDC has no cache, so every connection
/// sees what another one has flushed.
pub fn transmission_flags(info: &ExportInfo, mode: Mode) -> u16 {
    use transmission::{
        CAN_MULTI_CONN, HAS_FLAGS, READ_ONLY, SEND_CACHE, SEND_DF, SEND_FAST_ZERO, SEND_FLUSH, SEND_FUA, SEND_TRIM,
        SEND_WRITE_ZEROES,
    };
    let mut flags = HAS_FLAGS | SEND_FLUSH | SEND_FUA | CAN_MULTI_CONN | SEND_CACHE;
    if info.read_only {
        flags |= READ_ONLY;
    } else {
        flags |= SEND_TRIM | SEND_WRITE_ZEROES | SEND_FAST_ZERO;
    }
    if mode == Mode::Simple { flags } else { flags | SEND_DF }
}

/// A protocol violation by an NBD client, which closes its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The NBD client sent handshake flags that this server did not offer.
    #[error("unsupported client flags {0:#x}")]
    ClientFlags(u32),
    /// An NBD handshake option does not start with the option magic number.
    #[error("invalid option magic {0:#018x}")]
    OptionMagic(u64),
    /// An NBD handshake option is too long even to skip.
    #[error("option {option} has {length} bytes, the limit is {MAXIMUM_SKIPPED_OPTION}")]
    OptionLength {
        /// The code of the NBD handshake option that is too long.
        option: u32,
        /// The excessive length that the NBD handshake option claims.
        length: u32,
    },
    /// The NBD client sent EXPORT_NAME, which has no error reply, for an export that cannot be opened.
    #[error("EXPORT_NAME for an export that cannot be opened, or with extended headers")]
    ExportName,
    /// Plaintext bytes followed STARTTLS. They may have been injected, since the TLS handshake does not authenticate
    /// them.
    #[error("plaintext data followed STARTTLS before the TLS handshake")]
    PlaintextBeforeTls,
    /// The NBD client sent EXPORT_NAME, which has no error reply, before the mandatory STARTTLS.
    #[error("EXPORT_NAME before STARTTLS, but TLS is required")]
    TlsRequired,
    /// An NBD request does not start with the request magic number: the stream is desynchronised.
    #[error("invalid request magic {0:#010x}")]
    RequestMagic(u32),
    /// An NBD request claims a payload above the maximum size.
    #[error("a payload of {0} bytes, the limit is {MAXIMUM_PAYLOAD}")]
    PayloadLength(u64),
    /// The NBD client closed its side of the connection in the middle of a message.
    #[error("the connection closed in the middle of a message")]
    Truncated,
}
