//! The pages that a data thread sends, and what its decoder accepts of them.
//!
//! Tests use small pages, so that a few chunks and layers fill them. The decoder's limits shrink with them, so a sender
//! that exceeds one by a single entry fails.

use pflex_proto::sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK;

use crate::replication::limits;

/// The layers of a chunk stack that one message describes or copies.
pub(crate) const PAGE_LAYERS: usize = if cfg!(test) { 3 } else { limits::PAGE_LAYERS };
/// The blocks of those layers.
pub(crate) const PAGE_BLOCKS: usize = PAGE_LAYERS * BLOCKS_PER_CHUNK as usize;
/// The shard stacks in a page of a holder's list.
pub(crate) const PAGE_STACKS: usize = if cfg!(test) { 3 } else { limits::AUDIT_PAGE_STACKS };
