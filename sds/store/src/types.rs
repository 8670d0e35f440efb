//! Plain data types of the store's interface.

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};
use pflex_proto::{
    ids::{ChunkId, LayerId, OperationId, PgId, SdcId, Sequence, Version, VolatilityId, VolumeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

/// Identifies a change by its position in this store's submission order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Ticket(pub u64);

/// Reports that every change of `pg` up to `through` is durable. Implies nothing about tickets of other PGs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Durable {
    /// The placement group whose changes the store reports as durable.
    pub pg: PgId,
    /// The ticket (submission number) up to which all of the PG's changes are durable.
    pub through: Ticket,
}

/// The queue and journal reserve that a change uses (safety rule S24). When the client share is full, replication still
/// has space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lane {
    /// The journal queue for clients' writes that this device orders as the primary.
    Client,
    /// The journal queue for replication, resync and the store's own maintenance.
    Replication,
}

/// A contiguous range of whole blocks in a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockRange {
    first: u16,
    count: u16,
}

impl BlockRange {
    /// All blocks of a chunk.
    pub const WHOLE: Self = Self { first: 0, count: BLOCKS_PER_CHUNK as u16 };

    /// Creates a range of blocks within a chunk; `None` if it is empty or extends beyond the chunk.
    pub const fn new(first: u16, count: u16) -> Option<Self> {
        if count == 0 || first as u32 + count as u32 > BLOCKS_PER_CHUNK {
            return None;
        }
        Some(Self { first, count })
    }

    /// Converts a byte range. Returns `None` unless it consists of whole blocks inside the chunk.
    pub const fn from_bytes(offset: u32, length: u32) -> Option<Self> {
        if !offset.is_multiple_of(BLOCK_SIZE) || !length.is_multiple_of(BLOCK_SIZE) {
            return None;
        }
        let first = offset / BLOCK_SIZE;
        let count = length / BLOCK_SIZE;
        if first >= BLOCKS_PER_CHUNK || count > BLOCKS_PER_CHUNK {
            return None;
        }
        Self::new(first as u16, count as u16)
    }

    /// Returns the smallest block range that covers these bytes, for read-modify-write (safety rule S15), or `None` if
    /// they exceed the chunk.
    pub const fn covering(offset: u32, length: u32) -> Option<Self> {
        let Some(end) = offset.checked_add(length) else { return None };
        let start = offset - offset % BLOCK_SIZE;
        Self::from_bytes(start, end.next_multiple_of(BLOCK_SIZE) - start)
    }

    /// Returns the index, within the chunk, of the range's first block.
    pub const fn first(self) -> u16 {
        self.first
    }

    /// The number of blocks in the range.
    pub const fn count(self) -> u16 {
        self.count
    }

    /// Returns the indices, within the chunk, of the range's blocks.
    pub fn blocks(self) -> std::ops::Range<u16> {
        self.first..self.first + self.count
    }

    /// Returns the block range's length in bytes.
    pub const fn bytes(self) -> usize {
        self.count as usize * BLOCK_SIZE as usize
    }

    /// Whether the block range covers the whole chunk.
    pub const fn is_whole(self) -> bool {
        self.count as u32 == BLOCKS_PER_CHUNK
    }
}

/// Contiguous blocks and their new content.
#[derive(Clone, Debug)]
pub struct Run {
    /// The contiguous blocks of the chunk that are written or zeroed.
    pub blocks: BlockRange,
    /// The blocks' new data; `None` means zeros.
    pub data: Option<Bytes>,
    /// The checksum of each block of `data`; empty for zeros.
    pub checksums: Vec<Checksum>,
}
pflex_checksum::equal_with_checksums!(Run { blocks, data });

impl Run {
    /// Creates a change that zeroes contiguous blocks, for TRIM and WRITE_ZEROES (safety rule S13).
    pub const fn zeros(blocks: BlockRange) -> Self {
        Self { blocks, data: None, checksums: Vec::new() }
    }

    /// Creates a change that writes `data` to contiguous blocks, and computes their CRC32C, which any device may store.
    pub fn data(blocks: BlockRange, data: Bytes) -> Self {
        let checksums = ChecksumKind::Crc32c.of_blocks(&data);
        Self { blocks, data: Some(data), checksums }
    }

    /// Whether the lengths of data and checksums match the run's block count. The store refuses a run where they do
    /// not.
    pub fn is_well_formed(&self) -> bool {
        match &self.data {
            None => self.checksums.is_empty(),
            Some(data) => data.len() == self.blocks.bytes() && self.checksums.len() == usize::from(self.blocks.count()),
        }
    }
}

/// Contiguous blocks of one snapshot layer and their new content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayerRun {
    /// The snapshot layer of the chunk that the blocks are written to.
    pub layer: LayerId,
    /// The contiguous blocks to write to the snapshot layer, with their data unless they are zeroed.
    pub run: Run,
    /// For a run without data: `true` records zero markers, which hide lower layers; `false` unmaps the blocks from
    /// this layer.
    pub is_zero_marker: bool,
}

/// The scope of operation ids, which are unique per (SDC, volume) (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Client {
    /// The client host that issues the writes, and within which their operation ids are unique per volume.
    pub sdc: SdcId,
    /// The volume that the client writes to.
    pub volume: VolumeId,
}

/// Records which write executed a client operation, so that retries are detected (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Operation {
    /// The client and volume of the executed write that is remembered to detect retries.
    pub client: Client,
    /// The client's id for the executed write, by which a retry is recognized.
    pub id: OperationId,
    /// The version of the write that executed the client operation.
    pub version: Version,
    /// The chunk that the operation wrote. When a chunk's writes are undone, their operation ids are dropped too.
    pub chunk: ChunkId,
}

/// A copy of a PG's table of executed client operations, which detects retries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OperationSnapshot {
    /// The PG's executed client writes that may still be resent, and must not execute twice.
    pub entries: Vec<Operation>,
    /// Each client's low-water mark: it never resends an operation with a lower id.
    pub low_waters: Vec<(Client, OperationId)>,
}

/// The client operation that caused a write (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The client that sent the write, and the volume that it addressed.
    pub client: Client,
    /// The client's id for the write, which is the same on every resend.
    pub operation: OperationId,
    /// The client will never resend an operation below this id, so the store forgets those operations.
    pub low_water: OperationId,
}

/// A write to which the primary has assigned a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OrderedWrite {
    /// The placement group whose primary has ordered the write.
    pub pg: PgId,
    /// The chunk that the write changes.
    pub chunk: ChunkId,
    /// The version that the primary assigned to the write; must be higher than the chunk's current one.
    pub version: Version,
    /// The blocks that the write changes, and their new content.
    pub run: Run,
    /// The client operation that caused the write.
    pub origin: Origin,
    /// The PG's commit watermark, persisted with the write: in-sync replicas are identical up to this sequence (safety
    /// rule S1).
    pub watermark: Sequence,
    /// The PG's volatility id, which changes when unflushed writes may have been lost. Persisted with the write and its
    /// watermark (safety rule S14).
    pub volatility: VolatilityId,
    /// Whether the write uses the client or the replication share of the journal.
    pub lane: Lane,
}

/// Makes a chunk of an in-sync replica equal to the primary's in one atomic step (safety rule S1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fix {
    /// The placement group of the chunk that is being made equal to the primary's.
    pub pg: PgId,
    /// The chunk to make equal to the primary's; created if this replica lacks it.
    pub chunk: ChunkId,
    /// The primary's version, which may be lower than the local one. `None` removes the chunk.
    pub version: Option<Version>,
    /// The blocks that differ from the primary's, with its content, in ascending order.
    pub runs: Vec<Run>,
    /// All of the primary's operation ids for this chunk; they replace the local ones.
    pub operations: Vec<Operation>,
}

/// The state of a chunk in the local replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ChunkState {
    /// The local replica does not have the chunk.
    #[default]
    Absent,
    /// The chunk is being resynced and matches no version (safety rule S10).
    Unsynced,
    /// The chunk is synced and has this version.
    At(Version),
}

impl ChunkState {
    pub(super) const fn of(exists: bool, unsynced: bool, version: Version) -> Self {
        match (exists, unsynced) {
            (false, _) => Self::Absent,
            (true, true) => Self::Unsynced,
            (true, false) => Self::At(version),
        }
    }

    /// Returns the chunk's version; `None` for an absent or unsynced chunk.
    pub(super) const fn version(self) -> Option<Version> {
        match self {
            Self::Absent | Self::Unsynced => None,
            Self::At(version) => Some(version),
        }
    }
}

/// A chunk and its version, as listed for comparing replicas.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ChunkEntry {
    /// The chunk whose version is listed for comparing replicas.
    pub chunk: ChunkId,
    /// The chunk's version. `None` means *unsynced*, which matches no version (safety rule S10).
    pub version: Option<Version>,
}

/// The data, checksums and chunk version that a read from a device's store returns.
#[derive(Clone, Debug)]
pub struct ReadData {
    /// The bytes that were read from the chunk.
    pub data: Bytes,
    /// The checksum of each block that was read; for a hole, that of a block of zeros.
    pub checksums: Vec<Checksum>,
    /// The chunk's version when the read was issued, or `None` if it is unsynced or absent.
    pub version: Option<Version>,
}
pflex_checksum::equal_with_checksums!(ReadData { data, version });

/// All checksums of a chunk.
#[derive(Clone, Debug)]
pub struct Checksums {
    /// The chunk version that these block checksums belong to, or `None` while the chunk is being resynced.
    pub version: Option<Version>,
    /// The checksum of each of the chunk's blocks, that of zeros for holes.
    pub blocks: Vec<Checksum>,
}

/// A PG's stored state, as reported when the device is opened.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgReport {
    /// The placement group whose stored state is reported.
    pub pg: PgId,
    /// The PG's last persisted commit watermark, up to which its in-sync replicas are identical: possibly old, never
    /// too high.
    pub watermark: Sequence,
    /// The PG's last persisted volatility id, which changes when unflushed writes may have been lost.
    pub volatility: VolatilityId,
    /// The highest write version ever applied to this replica, so that none is assigned twice (safety rule S4).
    pub highest: Version,
    /// The PG's executed client operations, by which retries are detected.
    pub operations: OperationSnapshot,
    /// The number of the PG's chunks, tombstones included.
    pub chunks: u64,
    /// How many of the PG's chunks are in the middle of a resync.
    pub unsynced: u64,
}

/// Overlays `bytes` on `old` for read-modify-write (safety rule S15). Returns the new blocks and their checksums, or
/// `None` if `bytes` does not fit.
pub fn patch_blocks(kind: ChecksumKind, old: &[u8], offset: usize, bytes: &[u8]) -> Option<(Bytes, Vec<Checksum>)> {
    let mut new = old.to_vec();
    new.get_mut(offset..offset.checked_add(bytes.len())?)?.copy_from_slice(bytes);
    let checksums = kind.of_blocks(&new);
    Some((Bytes::from(new), checksums))
}

/// The checksums with which `count` holes are read.
pub fn zero_checksums(count: usize) -> Vec<Checksum> {
    vec![ChecksumKind::Crc32c.of_zeros(); count]
}
