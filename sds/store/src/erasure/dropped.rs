//! Lists the stripes that changes take out of their rows, so that a primary can have their shards deleted (E6).

use pflex_erasure::StripeId;
use pflex_proto::ids::{ChunkId, PgId};

use crate::{
    Store,
    chunk::{Chunk, Stable},
};

/// Limit on the listed stripes: more than a device drops in one tick of the data thread.
pub(crate) const MAX_DROPPED: usize = if cfg!(test) { 64 } else { 1 << 14 };

/// A stripe that its chunk's row has stopped naming.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DroppedStripe {
    /// The chunk's placement group at that time.
    pub pg: PgId,
    /// The chunk stack.
    pub stack: ChunkId,
    /// The stripe.
    pub id: StripeId,
}

/// The stripes dropped since the list was last taken.
#[derive(Debug, Default)]
pub struct DroppedStripes {
    /// In the order of the changes.
    pub stripes: Vec<DroppedStripe>,
    /// More stripes were dropped than the list holds, so only an audit finds their shards.
    pub is_incomplete: bool,
}

impl DroppedStripes {
    /// Adds each stripe of `before` that the chunk no longer names.
    pub(crate) fn add(&mut self, stack: ChunkId, chunk: &Chunk, before: Vec<StripeId>) {
        let after = chunk.visible().stripe_ids();
        for id in before.into_iter().filter(|id| after.binary_search(id).is_err()) {
            if self.stripes.len() < MAX_DROPPED {
                self.stripes.push(DroppedStripe { pg: chunk.pg, stack, id });
            } else {
                self.is_incomplete = true;
            }
        }
    }
}

impl Stable {
    /// Lists the stripes of the coded blocks, in ascending order.
    pub(crate) fn stripe_ids(&self) -> Vec<StripeId> {
        let mut ids: Vec<_> = self.coded().iter().map(|run| run.coded.header.id()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

impl Store {
    /// Returns the stripes that writes, merges and fixes have dropped since the last call. Those changes may not be
    /// durable or committed yet. The stripes of a chunk that is removed as a whole may be missing.
    pub fn take_dropped_stripes(&mut self) -> DroppedStripes {
        std::mem::take(&mut self.chunks.dropped)
    }
}
