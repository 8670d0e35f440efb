//! The outputs that only coded PGs have. Data is opaque to the core, so the driver encodes and decodes.

use std::sync::Arc;

use pflex_erasure::{BlockBitmap, ShardPosition, StripeHeader, StripeId};
use pflex_proto::ids::{ChunkId, Epoch, Member};

use super::{
    message::ShardRequest,
    types::{CodedBlocks, StripeKey},
};
use crate::types::{ChunkRange, Extent, LiveLayer, Round};

/// An action of a coded PG. The event that answers it repeats its `id`.
#[derive(Clone, Debug, PartialEq)]
pub enum CodedEffect<D> {
    /// Read all data blocks of a live layer; answered by `LayerRead`.
    ReadLayer(Round, ChunkId, LiveLayer),
    /// Build a stripe in the pool's format (`Stripe::build`); answered by `Encoded`.
    Encode {
        /// The seal.
        id: Round,
        /// The new stripe's id.
        stripe: StripeId,
        /// Its blocks.
        blocks: BlockBitmap,
        /// Their data, in ascending order.
        data: D,
    },
    /// Complete a partial read (`pflex_erasure::assemble`); answered by `Assembled`.
    Assemble {
        /// The fetch.
        id: Round,
        /// What the result covers.
        layout: Layout,
        /// From the partial read.
        local: D,
        /// Its coded blocks, with what was fetched for them.
        stripes: Vec<(CodedBlocks, Vec<Piece<D>>)>,
    },
    /// Compute a whole shard (`pflex_erasure::rebuild_shard`); answered by `Assembled`.
    RebuildShard {
        /// The fetch.
        id: Round,
        /// The stripe's header.
        header: Arc<StripeHeader>,
        /// The shard to compute.
        position: ShardPosition,
        /// What was fetched.
        pieces: Vec<Piece<D>>,
    },
    /// Compare whole shards (`pflex_erasure::check_parity`); answered by `ParityChecked`.
    CheckParity(Round, Arc<StripeHeader>, Vec<Piece<D>>),
    /// Read the stripes of one chunk stack's row; answered by `RowRead`.
    ReadRow(Round, ChunkId),
    /// Read the rows of the PG's chunk stacks whose *shard* stacks are in this range; answered by `RowsListed`.
    ListRows(Round, ChunkRange),
    /// Execute a request as a holder; answered by `Served`.
    Serve(Caller, ShardRequest<D>),
    /// Report to the operator that a stripe in use cannot be read any more.
    Lost(StripeKey),
    /// Report as critical that a stripe's shards do not decode to the one that its header describes, and reseal it.
    Inconsistent(StripeKey),
    /// Like `Inconsistent`, but keep the stripe: a data shard may be the wrong one, and only its parity has the data.
    Undecided(StripeKey),
    /// Send `CodedEvent::Salvage` for each layer that names this stripe, of which bad sectors have cost some blocks.
    Salvage(StripeKey),
}

/// Whom a holder answers. The driver hands it back as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caller {
    pub(super) primary: Member,
    pub(super) epoch: Epoch,
    pub(super) id: Round,
}

/// What an assembled read covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    /// The bytes that a client reads.
    Read(Extent),
    /// The whole blocks around the bytes that a client writes (S15).
    Merge(Extent),
    /// The blocks to seal, in ascending order.
    Blocks(BlockBitmap),
    /// The coded blocks alone, in the order of the list.
    Coded,
}

/// Consecutive blocks of a shard, as a holder returned them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece<D> {
    /// The shard.
    pub position: ShardPosition,
    /// Of the first block, in blocks from the start of the shard.
    pub offset: u16,
    /// The blocks.
    pub data: D,
}
