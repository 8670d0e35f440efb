//! What a primary asks of the holders of its PG, and their replies. A holder answers from its own disk (S24).

use std::{ops::Range, sync::Arc};

use pflex_erasure::{ShardPosition, StripeHeader};
use pflex_proto::ids::ChunkId;

use super::types::StripeKey;
use crate::types::{ListCursor, Round};

/// A message between a primary and a holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardMessage<D> {
    /// From the primary. It never uses an id twice.
    Request(Round, ShardRequest<D>),
    /// From the holder, with the id of the request.
    Reply(Round, ShardReply<D>),
}

/// A request to a holder. Changes take effect in the order of their arrival, and reads see only durable shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardRequest<D> {
    /// Store a shard, or replace a bad copy of it. `Done` follows when it is durable, in writeback pools too (E1).
    Put {
        /// The chunk stack whose blocks the stripe has.
        chunk: ChunkId,
        /// The stripe's header.
        header: Arc<StripeHeader>,
        /// The holder's position.
        position: ShardPosition,
        /// The whole shard.
        data: D,
        /// The shard may use the seal reserve (E18).
        may_use_reserve: bool,
    },
    /// Read the blocks at these offsets of a shard; answered by `Data`.
    Get(StripeKey, Range<u16>),
    /// Read a whole shard; answered by `Digest`.
    Verify(StripeKey),
    /// List the PG's shard stacks after this position; answered by `Page`.
    List(ListCursor),
    /// Delete those of these shards that exist. `Done` follows when that is durable.
    Delete(Vec<StripeKey>),
    /// Remove this shard stack if it is still damaged; answered by `Done`.
    Discard(ChunkId),
}

/// A holder's reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardReply<D> {
    /// The change is durable.
    Done,
    /// The requested blocks of the shard.
    Data(D),
    /// The digest of the shard as it was read.
    Digest(u32),
    /// The next shard stacks.
    Page(ShardPage),
    /// The request was not executed.
    Failed(ShardError),
}

/// Why a holder did not execute a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShardError {
    /// The holder is in another epoch or incarnation (E7), or cannot serve now. That says nothing of its shards (E11).
    Refused,
    /// The holder has no such shard.
    Missing,
    /// The shard's blocks are unreadable.
    Unreadable,
    /// The row of the shard stack is unreadable.
    DamagedStack,
    /// The holder has no space for the shard.
    NoSpace,
    /// The holder's map shows the tree as deleted.
    TreeDeleted,
}

/// A page of a holder's shard stacks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardPage {
    /// The page has all stacks from the requested position up to this later one.
    pub end: ListCursor,
    /// At most `limits::AUDIT_PAGE_STACKS`, with at most `limits::AUDIT_PAGE_SHARDS` together.
    pub stacks: Vec<ListedStack>,
}

/// A shard stack in a holder's list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedStack {
    /// The shard stack.
    pub stack: ChunkId,
    /// Its row is unreadable, so no shards are listed.
    pub is_damaged: bool,
    /// The chunk stack and the header of each durable shard.
    pub shards: Vec<(ChunkId, Arc<StripeHeader>)>,
}
