//! The inputs that only coded PGs have.

use std::sync::Arc;

use pflex_checksum::Checksum;
use pflex_erasure::{BlockBitmap, ParityCheck, PositionSet, StripeHeader, StripeId};
use pflex_proto::ids::{ChunkId, LayerId};

use super::{
    effect::Caller,
    message::ShardReply,
    types::{CodedBlocks, StripeKey, StripeRow},
};
use crate::types::{Extent, ListCursor, RequestId, Round};

/// An input of a coded PG. Each `id` is that of the effect which the event answers.
#[derive(Clone, Debug)]
pub enum CodedEvent<D> {
    /// Seals a layer. `Effect::Reply` answers it like a write: with `Written` once the coded write has committed. Until
    /// then it is an unanswered request for L11 (E4), and after `OutcomeUnknown` until the epoch has ended.
    Seal {
        /// Identifies the seal in the reply.
        request: RequestId,
        /// The chunk stack.
        chunk: ChunkId,
        /// A live layer of its tree.
        layer: LayerId,
        /// Why it is sealed.
        reason: SealReason,
    },
    /// Like `Seal`, but takes only the blocks of a lost stripe that it still yields. `Cancelled` means that there is
    /// none. No other stripe can stand in for it: a matching checksum would not show that its block is the same.
    Salvage(RequestId, LayerId, StripeKey),
    /// Answers `Effect::Read` instead of `Event::ReadDone` if some of the blocks are coded.
    ReadDone(RequestId, ChunkId, Extent, PartialRead<D>),
    /// Answers `Effect::Merge` instead of `Event::Merged` if an edge block is coded.
    Merged(RequestId, ChunkId, Extent, PartialRead<D>),
    /// Answers `ReadLayer`.
    LayerRead {
        /// The seal.
        id: Round,
        /// The layer's data blocks, local and coded.
        blocks: BlockBitmap,
        /// `None` if a local block is unreadable. Without coded blocks, `local` is the data to encode.
        read: Option<PartialRead<D>>,
    },
    /// Answers `Encode`, with `None` if the stripe failed its checks (E16).
    Encoded(Round, Option<EncodedStripe<D>>),
    /// Answers `Assemble` and `RebuildShard`.
    Assembled(Round, Assembled<D>),
    /// Answers `CheckParity`.
    ParityChecked(Round, ParityCheck<D>),
    /// These stripes have left the row of a chunk stack, by any change. Must not be delivered after a PG split that
    /// moved the stack.
    Released(ChunkId, Vec<StripeId>),
    /// Answers `ReadRow`. An absent row names no stripes.
    RowRead(Round, StripeRow),
    /// Answers `ListRows`.
    RowsListed {
        /// The page.
        id: Round,
        /// The end of the requested range, or of a non-empty prefix of it.
        end: ListCursor,
        /// At least the rows that are damaged or name a stripe.
        rows: Vec<StripeRow>,
    },
    /// Answers `Serve`.
    Served(Caller, ShardReply<D>),
    /// Requests an audit, for a scrub or because a holder has a damaged shard stack.
    Audit {
        /// Every holder also reads its shards of the stripes in use. One that is absent does so when it returns.
        verify: bool,
    },
    /// Lets the primary audit one page, or check and rebuild one shard, in response to `Pg::wants_shard_permit`.
    Permit,
}

/// Why the policy seals a layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SealReason {
    /// The layer is old enough. The seal needs every holder.
    Age,
    /// The seal frees space on the PG's fullest holder, which is short of it. It may use the seal reserve (E18), and do
    /// without a holder (E9).
    Space,
}

/// What the store read of blocks of which some are coded. It is no data until the core has fetched those (E11).
#[derive(Clone, Debug)]
pub struct PartialRead<D> {
    /// The other blocks, and the client's bytes of a read-modify-write. `Assemble` hands it back as it is.
    pub local: D,
    /// The coded blocks, by stripe.
    pub coded: Vec<CodedBlocks>,
}

/// A stripe that is ready to be sent to its holders.
#[derive(Clone, Debug)]
pub struct EncodedStripe<D> {
    /// Has the requested id and blocks.
    pub header: Arc<StripeHeader>,
    /// The checksum of each block, in ascending order.
    pub checksums: Vec<Checksum>,
    /// All shards, in the order of their positions.
    pub shards: Vec<D>,
}

/// The result of checking and decoding fetched pieces (E10).
#[derive(Clone, Debug)]
pub enum Assembled<D> {
    /// The data or the shard, and for each stripe the positions whose pieces were wrong.
    Verified(D, Vec<PositionSet>),
    /// No choice of pieces matches the checksums of the stripe with this index.
    Mismatch(usize),
    /// A mismatch of `RebuildShard` although the pieces of k positions match their own digests.
    Inconsistent,
}
