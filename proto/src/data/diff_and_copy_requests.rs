//! Requests about layers: changed-block queries against a snapshot, and copying the blocks of a volume move.

use pflex_checksum::Checksum;

use super::IoHeader;
use crate::{
    ids::{ChunkId, Epoch, OperationId, PgId, SdcId, VolumeId},
    wire_fields,
};

/// The first data protocol version that supports [`ChangesRequest`].
pub const CHANGES_SINCE: u16 = 5;

/// Asks in which blocks of a range the volume differs from a snapshot. Admitted and answered like an
/// [`AllocationRequest`](super::AllocationRequest), with a bit for each block that differs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesRequest {
    /// The IO session, and the chunk and byte range to query for changed blocks.
    pub io: IoHeader,
    /// The snapshot to compare with: a read-only one in the volume's snapshot tree.
    pub since: VolumeId,
}
wire_fields!(ChangesRequest { io, since });

/// Writes blocks of a closed (immutable) snapshot layer into the destination snapshot tree of a volume move (layer rule
/// L16). Answered when they are durable.
#[derive(Clone, Debug)]
pub struct CopyRequest {
    /// The placement group of the chunk that a volume move copies blocks into.
    pub pg: PgId,
    /// The destination PG's configuration epoch, as the sender of a volume move's blocks knows it.
    pub epoch: Epoch,
    /// The chunk that a volume move copies into: destination snapshot tree, layer and chunk index.
    pub chunk: ChunkId,
    /// The block-aligned offset, within the chunk, of the data that a volume move copies.
    pub offset: u32,
    /// The length in bytes of the data that a volume move copies; a whole number of blocks.
    pub length: u32,
    /// The checksum of each block of the payload. Empty: the blocks are zeros, and there is no payload.
    pub checksums: Vec<Checksum>,
    /// A client write that the destination PG must record as executed, to deduplicate retries (layer rule L17).
    pub executed: Option<ExecutedWrite>,
}
wire_fields!(CopyRequest { pg, epoch, chunk, offset, length, checksums, executed });

/// A write that was executed in the source tree, and that its client may still retry (safety rule S7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExecutedWrite {
    /// The client that sent the write.
    pub sdc: SdcId,
    /// The volume that the already executed client write addressed.
    pub volume: VolumeId,
    /// The operation id of an already executed client write, by which a retry is detected.
    pub operation: OperationId,
    /// The client's low-water mark: it never retries an operation with a lower id.
    pub low_water: OperationId,
}
wire_fields!(ExecutedWrite { sdc, volume, operation, low_water });
