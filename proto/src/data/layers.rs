//! Requests about layers: in what a volume differs from a snapshot, and the blocks of a volume that is being moved.

use super::IoHeader;
use crate::{
    ids::{ChunkId, Epoch, OperationId, PgId, SdcId, VolumeId},
    wire_fields,
};

/// The first version of the data protocol whose speakers know [`ChangesRequest`].
pub const CHANGES_SINCE: u16 = 5;

/// Asks in which blocks of a range the volume differs from a snapshot. Admitted and answered like an
/// [`AllocationRequest`](super::AllocationRequest), with a bit for each block that differs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesRequest {
    /// Where.
    pub io: IoHeader,
    /// A frozen volume of the same tree.
    pub since: VolumeId,
}
wire_fields!(ChangesRequest { io, since });

/// Writes blocks of a closed layer into the tree that a volume moves to (L16). Answered when they are durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyRequest {
    /// The placement group of the chunk.
    pub pg: PgId,
    /// The configuration that the sender knows.
    pub epoch: Epoch,
    /// The new tree, the layer and the place.
    pub chunk: ChunkId,
    /// First byte in the chunk, at a block's edge.
    pub offset: u32,
    /// Bytes; whole blocks.
    pub length: u32,
    /// CRC32C of each block of the payload. Empty: the blocks are zeros, and there is no payload.
    pub checksums: Vec<u32>,
    /// The new tree is to remember this write as executed (L17).
    pub executed: Option<ExecutedWrite>,
}
wire_fields!(CopyRequest { pg, epoch, chunk, offset, length, checksums, executed });

/// A write that was executed in the old tree and that its client may still send again (S7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExecutedWrite {
    /// The client.
    pub sdc: SdcId,
    /// The volume.
    pub volume: VolumeId,
    /// Its id.
    pub operation: OperationId,
    /// The client sends nothing below this again.
    pub low_water: OperationId,
}
wire_fields!(ExecutedWrite { sdc, volume, operation, low_water });
