//! The data-plane messages between an SDC and an SDS, and the handshake that all data-plane connections share.
//!
//! A connection belongs to one (peer, device): its first frame is [`Hello`], answered by [`HelloReply`] or [`Refusal`].
//! A client then opens a session per volume ([`OpenSession`], S9) and sends requests in it. The body of each such
//! request ends with a 16-byte MAC over header and body under the session key (see `auth::io_token`), and carries a
//! strictly increasing sequence number, so a captured request cannot be replayed. Replies may arrive in any order.

mod block_sums;
mod candidate_query;
mod diff_and_copy_requests;
mod flow_control;
mod replica_read;
mod zeros_query;

use pflex_checksum::{ChecksumKind, first_damaged};

pub use self::{
    block_sums::{BlockSums, XXH3_SINCE},
    candidate_query::{CANDIDATES_SINCE, CandidatesReply, CandidatesRequest, MAX_CANDIDATES},
    diff_and_copy_requests::{CHANGES_SINCE, ChangesRequest, CopyRequest, ExecutedWrite},
    flow_control::{FLOW_CONTROL_SINCE, Pause, Progress},
    replica_read::{REPLICA_READS_SINCE, REPLICAS_OF, ReplicaReadReply},
    zeros_query::{MAX_ZEROS_CHUNKS, ZEROS_SINCE, ZerosReply, ZerosRequest},
};
use crate::{
    codec::{CodecError, Reader, Wire},
    ids::{
        ChunkId, ClusterId, DeviceId, Epoch, Generation, Incarnation, LogTime, Member, OperationId, PgId, ProcessId,
        SdcId, SessionId, Version, VolatilityId, VolumeId,
    },
    pg_config::PgConfig,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE},
    wire_enum, wire_fields,
};

/// The newest data protocol version that this build supports. Version 2 adds trace contexts (`frame::TRACES_SINCE`); 3
/// adds [`ZerosRequest`] ([`ZEROS_SINCE`]) and, between replicas, writes into spare space; 4 adds layers between
/// replicas; 5 adds [`ChangesRequest`] and [`CopyRequest`]; 6 adds [`CandidatesRequest`] and, between replicas,
/// paged lists of chunks; 7 adds [`Pause`], [`Progress`] and [`WriteKind::BulkData`]; 8 adds digests
/// between replicas.
pub const PROTOCOL_VERSION: u16 = 8;
/// The first data protocol version in which replicas are compared by digests instead of checksums.
pub const DIGESTS_SINCE: u16 = 8;
/// The oldest data protocol version that this build supports.
pub const OLDEST_PROTOCOL_VERSION: u16 = 1;

/// Returns the newest version that both this build and a peer support, or `None` if there is none.
pub const fn common_version(oldest: u16, newest: u16) -> Option<u16> {
    let version = if newest < PROTOCOL_VERSION { newest } else { PROTOCOL_VERSION };
    if version < OLDEST_PROTOCOL_VERSION || version < oldest { None } else { Some(version) }
}

/// The initiator of a connection, and the connection's purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Peer {
    /// The data-plane connection carries a client's block IO.
    Sdc {
        /// The client that opens the connection.
        sdc: SdcId,
        /// The random id of the client process that opens the data-plane connection.
        process: ProcessId,
    },
    /// The data-plane connection carries replication and resync traffic from another replica.
    Replication(Member),
    /// The leases that secondaries grant their primary, on a connection of their own so that bulk data never delays one
    /// (S6).
    Lease(Member),
    /// A primary that copies blocks into the destination tree of a volume move.
    Move(Member),
}

impl Wire for Peer {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Sdc { sdc, process } => {
                out.push(1);
                sdc.encode(out);
                process.encode(out);
            }
            Self::Replication(member) => {
                out.push(2);
                member.encode(out);
            }
            Self::Lease(member) => {
                out.push(3);
                member.encode(out);
            }
            Self::Move(member) => {
                out.push(4);
                member.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        match reader.get::<u8>()? {
            1 => Ok(Self::Sdc { sdc: reader.get()?, process: reader.get()? }),
            2 => Ok(Self::Replication(reader.get()?)),
            3 => Ok(Self::Lease(reader.get()?)),
            4 => Ok(Self::Move(reader.get()?)),
            other => Err(CodecError::BadTag { what: "peer", value: other.into() }),
        }
    }
}

/// The first message on a data-plane connection, from the side that opens it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The oldest data protocol version that the side opening the connection supports.
    pub oldest: u16,
    /// The newest data protocol version that the side opening the connection supports.
    pub newest: u16,
    /// The cluster of the side opening the data-plane connection, which must match the server's.
    pub cluster: ClusterId,
    /// The storage device that the new data-plane connection is for.
    pub device: DeviceId,
    /// Who opens the data-plane connection, and for what purpose.
    pub peer: Peer,
}
wire_fields!(Hello { oldest, newest, cluster, device, peer });

/// A server's reply that accepts a data-plane connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HelloReply {
    /// The data protocol version negotiated in the connection's handshake.
    pub version: u16,
    /// The device's current incarnation, which increases each time that it is opened.
    pub incarnation: Incarnation,
}
wire_fields!(HelloReply { version, incarnation });

/// Opens or renews a client's IO session for one volume, with an IO token. Before it replies, the device retires all
/// sessions of this SDC and volume that have a lower generation (S9).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpenSession {
    /// The volume that the IO session is for.
    pub volume: VolumeId,
    /// Orders this client's IO sessions for the volume: opening a higher generation fences the lower ones.
    pub generation: Generation,
    /// The signed IO token with which the client opens the session, as `auth::io_token::Secret::sign` encodes it.
    pub token: Vec<u8>,
    /// For an IO token renewal, the session to replace: same volume, generation and connection. The old session stays
    /// valid until the first request in the new one, so no request is lost in between.
    pub renews: Option<SessionId>,
}
wire_fields!(OpenSession { volume, generation, token, renews });

/// The reply to a successful [`OpenSession`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionOpened {
    /// Identifies the newly opened IO session on this data-plane connection.
    pub session: SessionId,
    /// The server's input to the new IO session's key, so that no two sessions share a key.
    pub nonce: [u8; 16],
    /// The SDS's log time (the cluster clock by which IO tokens expire), for clock comparison.
    pub log_time: LogTime,
}
wire_fields!(SessionOpened { session, nonce, log_time });

/// Checksums of a request's or reply's bytes.
#[derive(Clone, Debug)]
pub enum Checksums {
    /// The checksum of each 4 KiB block, for block-aligned ranges.
    Blocks(BlockSums),
    /// One CRC32C of an IO's whole payload, used if the range is not block-aligned.
    Bytes(u32),
}

impl Wire for Checksums {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Blocks(blocks) => {
                out.push(1);
                blocks.encode(out);
            }
            Self::Bytes(crc) => {
                out.push(2);
                crc.encode(out);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        match reader.get::<u8>()? {
            1 => Ok(Self::Blocks(reader.get()?)),
            2 => Ok(Self::Bytes(reader.get()?)),
            other => Err(CodecError::BadTag { what: "checksums", value: other.into() }),
        }
    }
}

impl Checksums {
    /// Computes the checksums of `data`, which starts `offset` bytes into its chunk.
    pub fn compute(offset: u32, data: &[u8]) -> Self {
        if offset.is_multiple_of(BLOCK_SIZE) && data.len().is_multiple_of(BLOCK_SIZE as usize) {
            Self::Blocks(ChecksumKind::Xxh3.of_blocks(data))
        } else {
            Self::Bytes(crc32c::crc32c(data))
        }
    }

    /// Converts the checksums of `data` for a peer before [`XXH3_SINCE`]. That of a damaged block stays wrong.
    pub fn into_crc32c(mut self, data: &[u8]) -> Self {
        if let Self::Blocks(blocks) = &mut self {
            _ = ChecksumKind::Crc32c.convert_blocks(blocks, data);
        }
        self
    }

    /// Whether these checksums match `data` at `offset` in its chunk.
    pub fn verify(&self, offset: u32, data: &[u8]) -> bool {
        match self {
            Self::Bytes(crc) => crc32c::crc32c(data) == *crc,
            Self::Blocks(blocks) => {
                offset.is_multiple_of(BLOCK_SIZE)
                    && data.len() == blocks.len() * BLOCK_SIZE as usize
                    && first_damaged(blocks, data).is_none()
            }
        }
    }
}

/// The fields common to all IO requests: session, PG and epoch, chunk and byte range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoHeader {
    /// The IO session of this request, which must be open on the same connection.
    pub session: SessionId,
    /// The request's number, strictly increasing within its IO session to prevent replay.
    pub session_sequence: u64,
    /// The volume that the IO addresses.
    pub volume: VolumeId,
    /// The placement group of the chunk that the IO addresses.
    pub pg: PgId,
    /// The PG's epoch as the client knows it. A mismatch is refused with the current configuration (S9).
    pub epoch: Epoch,
    /// The chunk (1 MiB of a volume) that the IO addresses.
    pub chunk: ChunkId,
    /// The offset of the IO's first byte within the chunk.
    pub offset: u32,
    /// The IO's length in bytes: at least 1, and the range must lie within the chunk.
    pub length: u32,
}
wire_fields!(IoHeader { session, session_sequence, volume, pg, epoch, chunk, offset, length });

impl IoHeader {
    /// Whether the IO request's byte range is not empty and lies inside the chunk.
    pub const fn range_is_valid(&self) -> bool {
        self.length > 0 && self.length <= CHUNK_SIZE && self.offset <= CHUNK_SIZE - self.length
    }
}

/// The maximum accepted IO token size. Real tokens have about 200 bytes.
const MAX_TOKEN_BYTES: usize = 1024;

/// An IO request with its own single-use IO token, for a volume in per-io mode (S21).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WithToken<T> {
    /// The signed single-use IO token that authorizes exactly the accompanying request.
    pub token: Vec<u8>,
    /// The IO request itself, the same as without a single-use token.
    pub request: T,
}

impl<T: Wire> Wire for WithToken<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.token.encode(out);
        self.request.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { token: reader.list(MAX_TOKEN_BYTES)?, request: reader.get()? })
    }
}

/// Reads a range of a chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRequest {
    /// The IO session, and the chunk and byte range to read.
    pub io: IoHeader,
}
wire_fields!(ReadRequest { io });

/// The reply to a read. The data follows as payload, unless the range is a hole.
#[derive(Clone, Debug)]
pub struct ReadReply {
    /// The range that was read is unwritten or zeroed: the reply has no payload and stands for zeros.
    pub hole: bool,
    /// The checksums of the read reply's data; `Bytes(0)` for a hole.
    pub checksums: Checksums,
}
wire_fields!(ReadReply { hole, checksums });

/// Asks which blocks of a range of a chunk hold data. Admitted, ordered and answered like a read of that range: by the
/// primary, under its leases, after every overlapping write that was ordered.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AllocationRequest {
    /// The IO session, and the chunk and byte range to query for allocated blocks.
    pub io: IoHeader,
}
wire_fields!(AllocationRequest { io });

/// The number of 64-bit words in a bitmap with one bit per block of a chunk.
pub const BLOCK_WORDS: usize = BLOCKS_PER_CHUNK as usize / 64;

/// Which blocks of the range hold data; the others are holes, which read as zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AllocationReply {
    /// One bit per block of the chunk, least significant bit of the first word first. Bits outside the requested range
    /// are undefined.
    pub written: [u64; BLOCK_WORDS],
}

impl AllocationReply {
    /// Whether this block of the chunk holds data. `true` for an index beyond the chunk, so it is never taken for a
    /// hole.
    pub fn is_written(&self, block: u32) -> bool {
        self.written.get(block as usize / 64).is_none_or(|word| word >> (block % 64) & 1 == 1)
    }
}

impl Wire for AllocationReply {
    fn encode(&self, out: &mut Vec<u8>) {
        self.written.iter().for_each(|word| word.encode(out));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut written = [0; BLOCK_WORDS];
        for word in &mut written {
            *word = reader.get()?;
        }
        Ok(Self { written })
    }
}

/// What a write does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteKind {
    /// An ordinary write: the request's payload becomes the range's content.
    Data,
    /// A write of zeros, which may free the range's space.
    Zero,
    /// A write of zeros that must not free the range's space (NBD's NO_HOLE).
    ZeroNoHole,
    /// The range becomes zeros and its space is freed; whole blocks only.
    Trim,
    /// Like `Data`, for a part of a write above [`MAX_SMALL_WRITE_BYTES`].
    BulkData,
}
wire_enum!(WriteKind { Data = 1, Zero = 2, ZeroNoHole = 3, Trim = 4, BulkData = 5 });

/// The first data protocol version with [`WriteKind::BulkData`].
pub const BULK_DATA_SINCE: u16 = 7;
/// Writes up to this length, to volumes that already have data, may use half of the spare space. To delete a file on a
/// full pool, a file system must write its journal, partly to blocks that it has never used.
pub const MAX_SMALL_WRITE_BYTES: u32 = 256 << 10;

/// Writes a range of a chunk.
#[derive(Clone, Debug)]
pub struct WriteRequest {
    /// The IO session, and the chunk and byte range to write.
    pub io: IoHeader,
    /// The client's id for this write, the same in every retry so that it executes only once (S7).
    pub operation: OperationId,
    /// Every operation of this (SDC, volume) with a lower id is finished; the SDS may forget those ids.
    pub low_water: OperationId,
    /// Whether to write data, write zeros or trim.
    pub kind: WriteKind,
    /// Force unit access: acknowledge only when durable, whatever the pool's write policy.
    pub fua: bool,
    /// The checksums of the data to write; `Bytes(0)` for a write without a payload.
    pub checksums: Checksums,
}
wire_fields!(WriteRequest { io, operation, low_water, kind, fua, checksums });

/// Acknowledges a write: it is durable on every in-sync replica, or in their memory in a writeback pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteReply {
    /// The PG's volatility id, which changes whenever unflushed writes may have been lost from memory. If it has
    /// changed by the next FLUSH, a writeback pool may have lost this write (S14).
    pub volatility: VolatilityId,
    /// The epoch and sequence number that the primary assigned to the write.
    pub version: Version,
}
wire_fields!(WriteReply { volatility, version });

/// Makes everything acknowledged in one placement group durable (S14).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlushRequest {
    /// The IO session and the PG to flush; chunk, offset and length are zero.
    pub io: IoHeader,
    /// The PG's volatility id when the writes were acknowledged; it changes if unflushed writes may be lost.
    pub volatility: VolatilityId,
}
wire_fields!(FlushRequest { io, volatility });

/// Confirms that the writes acknowledged before a [`FlushRequest`] are durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlushReply {
    /// The volatility id from the flush request, under which the now durable writes were acknowledged.
    pub volatility: VolatilityId,
}
wire_fields!(FlushReply { volatility });

/// Why a request was refused. Nothing was executed, unless `may_have_run` is true for the code.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalCode {
    /// The peer belongs to another cluster, so the address is wrong. Fatal to the connection.
    WrongCluster,
    /// The connection did not reach the device or incarnation asked for. Fatal to the connection.
    WrongTarget,
    /// No common protocol version. Fatal to the connection.
    WrongVersion,
    /// No such IO session on this connection: open one.
    NoSession,
    /// The IO token or the MAC is invalid, or a sequence number was repeated.
    NotAuthentic,
    /// The IO token has expired, or was revoked by raising the volume's epoch: get a new token.
    TokenExpired,
    /// The IO token does not allow this: rights, range or volume.
    NotAllowed,
    /// This client has opened a newer IO session for the volume, which fences this one (S9).
    StaleGeneration,
    /// The request's PG epoch differs from the SDS's; `config` has the SDS's configuration.
    WrongEpoch,
    /// This replica is not the primary; `config` names the primary, if known.
    NotPrimary,
    /// The primary is still taking over the PG, waits for a lease, or lacks the cluster clock: retry shortly.
    NotReady,
    /// The server refuses the IO request because a resource limit is reached: retry with backoff.
    Busy,
    /// A replica has no space for the write.
    NoSpace,
    /// The range is outside the chunk or volume, or not block-aligned for a trim.
    BadRange,
    /// The data-plane request is malformed or inconsistent.
    BadRequest,
    /// The payload does not match its checksums; send it again.
    BadChecksum,
    /// A stored block is unreadable on every replica.
    Unreadable,
    /// The SDS is shutting down: look for another primary.
    ShuttingDown,
    /// The primary lost its role after ordering the write, so the outcome is unknown: resend the same operation.
    OutcomeUnknown,
    /// The writes to flush may have been lost from memory: the PG's volatility id has changed since (S14).
    LostMemory,
    /// The volume is in per-io mode, and the request brought no IO token of its own (S21).
    NoOperationToken,
}
wire_enum!(RefusalCode {
    WrongCluster = 1,
    WrongTarget = 2,
    WrongVersion = 3,
    NoSession = 4,
    NotAuthentic = 5,
    TokenExpired = 6,
    NotAllowed = 7,
    StaleGeneration = 8,
    WrongEpoch = 9,
    NotPrimary = 10,
    NotReady = 11,
    Busy = 12,
    NoSpace = 13,
    BadRange = 14,
    BadRequest = 15,
    BadChecksum = 16,
    Unreadable = 17,
    ShuttingDown = 18,
    OutcomeUnknown = 19,
    LostMemory = 20,
    NoOperationToken = 21,
});

impl RefusalCode {
    /// Whether a write refused with this code may have executed, or may still execute.
    pub const fn may_have_run(self) -> bool {
        matches!(self, Self::OutcomeUnknown)
    }
}

/// A server's error reply to a data-plane request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The machine-readable reason why the server refused the data-plane request.
    pub code: RefusalCode,
    /// The SDS's PG configuration, if the request had the wrong epoch or primary.
    pub config: Option<PgConfig>,
    /// The human-readable reason why the server refused the data-plane request.
    pub why: String,
}
wire_fields!(Refusal { code, config, why });

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_releases_speak_the_newest_version_that_both_know() {
        assert_eq!(
            [(1, 1), (1, 2), (2, 2), (1, 9), (3, 9)].map(|(oldest, newest)| common_version(oldest, newest)),
            [Some(1), Some(2), Some(2), Some(8), Some(8)]
        );
        assert_eq!((common_version(9, 10), common_version(0, 0)), (None, None));
    }

    #[test]
    fn checksums_follow_alignment() {
        let data = vec![7_u8; 8192];
        assert!(matches!(Checksums::compute(4096, &data), Checksums::Blocks(b) if b.len() == 2));
        assert!(matches!(Checksums::compute(1, &data), Checksums::Bytes(_)));
        for offset in [0, 1] {
            let sums = Checksums::compute(offset, &data);
            assert!(sums.verify(offset, &data));
            let mut bad = data.clone();
            bad[5000] ^= 1;
            assert!(!sums.verify(offset, &bad));
            assert!(!sums.verify(offset, &data[..4096]));
        }
    }

    #[test]
    fn ranges_stay_inside_their_chunk() {
        let io = |offset, length| IoHeader {
            session: SessionId(1),
            session_sequence: 1,
            volume: VolumeId(1),
            pg: PgId::default(),
            epoch: Epoch(1),
            chunk: ChunkId::default(),
            offset,
            length,
        };
        assert!(io(0, CHUNK_SIZE).range_is_valid());
        assert!(io(CHUNK_SIZE - 1, 1).range_is_valid());
        for (offset, length) in [(0, 0), (1, CHUNK_SIZE), (CHUNK_SIZE, 1), (u32::MAX, 1), (1, u32::MAX)] {
            assert!(!io(offset, length).range_is_valid(), "{offset}+{length}");
        }
    }

    #[test]
    fn an_allocation_reply_round_trips_and_reports_each_block() {
        let mut reply = AllocationReply { written: [0; BLOCK_WORDS] };
        reply.written[1] = 1 << 3;
        let back = AllocationReply::from_bytes(&reply.to_bytes()).unwrap();
        assert_eq!(back, reply);
        let written: Vec<_> = (0..BLOCKS_PER_CHUNK).filter(|block| back.is_written(*block)).collect();
        assert_eq!(written, [67]);
        assert!(back.is_written(BLOCKS_PER_CHUNK), "beyond the chunk is never a hole");
    }

    #[test]
    fn a_refusal_round_trips_with_its_configuration() {
        let config = PgConfig {
            pg: PgId::default(),
            epoch: Epoch(4),
            primary: Some(DeviceId(2)),
            in_sync: vec![Member { device: DeviceId(2), sds: crate::ids::SdsId(1), incarnation: Incarnation(3) }],
            replicas: vec![DeviceId(2), DeviceId(5)],
            volatility: VolatilityId(1),
            forced: false,
            to_activate: true,
            coding: None,
        };
        let refusal = Refusal { code: RefusalCode::WrongEpoch, config: Some(config), why: "epoch 3 is over".into() };
        assert_eq!(Refusal::from_bytes(&refusal.to_bytes()), Ok(refusal));
    }
}
