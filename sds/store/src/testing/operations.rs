//! Operations of the store that only tests use.

use pflex_erasure::{ShardPosition, StripeId, shard_digest};
use pflex_proto::ids::{ChunkId, OperationId, PgId, Sequence, Version, VtreeId};

use crate::{
    ApplyError, ChunkFilter, ChunkSummary, Client, Fix, ReadError, Store, Ticket, erasure::shards::find, shard_stack_of,
};

impl Store {
    /// Removes all chunks of a deleted volume tree from a PG, without tombstones. Returns the last ticket, or `None` if
    /// there were no chunks. Leaves shards to [`Self::trim_tree`].
    ///
    /// # Errors
    /// Only when the store is poisoned or the PG is being dropped.
    pub fn trim_volume(&mut self, pg: PgId, vtree: VtreeId) -> Result<Option<Ticket>, ApplyError> {
        let of_tree = self.summaries_of_tree(ChunkId { vtree, ..ChunkId::default() }, ChunkFilter::Pg(pg));
        let chunks: Vec<_> = of_tree.map(|summary| summary.id).collect();
        self.remove_chunks(pg, &chunks)
    }

    /// Purges tombstones with a sequence up to `through`. Every replica of the PG must be past that sequence; a lagging
    /// replica would otherwise keep the old chunk.
    ///
    /// # Errors
    /// Only when the store is poisoned or the PG is being dropped.
    pub fn forget_tombstones(&mut self, pg: PgId, through: Sequence) -> Result<Option<Ticket>, ApplyError> {
        let is_tombstone = |summary: &ChunkSummary| {
            let is_idle = || self.chunks.cache.get(&summary.id).is_none_or(|entry| entry.pending.is_empty());
            let is_old = summary.state.version().is_some_and(|version| version.sequence <= through);
            !summary.has_unit() && summary.is_plain() && is_old && is_idle()
        };
        let of_pg = self.summaries(.., ChunkFilter::Pg(pg)).filter(is_tombstone);
        let chunks: Vec<_> = of_pg.map(|summary| summary.id).collect();
        let mut last = None;
        for chunk in chunks {
            // The chunk's operation ids are still needed to detect retries (safety rule S7).
            let operations =
                self.operations(pg).entries.into_iter().filter(|operation| operation.chunk == chunk).collect();
            last = Some(self.fix_chunk(Fix { pg, chunk, version: None, runs: Vec::new(), operations })?);
        }
        Ok(last)
    }

    /// Returns the version and chunk of the write that executed an operation, if it is known (safety rule S7).
    pub fn find_operation(&self, pg: PgId, client: Client, id: OperationId) -> Option<(Version, ChunkId)> {
        self.pgs.get(&pg)?.visible.find(client, id)
    }

    /// Reads a whole shard, and returns its position and the digest of what was read.
    ///
    /// # Errors
    /// As [`Self::read_shard`], or that of the read.
    pub fn verify_shard(
        &mut self,
        chunk: ChunkId,
        id: StripeId,
    ) -> impl Future<Output = Result<(ShardPosition, u32), ReadError>> + use<> {
        let started = self.read_shard(chunk, id, None);
        async move {
            let (position, read) = started?;
            Ok((position, shard_digest(&read.await?.checksums)))
        }
    }

    /// Has all changes checkpointed, and then returns the device offset of a block of a shard.
    pub fn place_of_shard_block(&mut self, chunk: ChunkId, id: StripeId, offset: u16) -> Option<u64> {
        while !self.dirty.is_empty() {
            super::checkpoint(self);
        }
        let stack = shard_stack_of(chunk);
        let layer = find(self.load_shards(stack).ok()?, chunk, id)?.layer;
        let layers = self.chunks.cache.get(&stack)?.visible().layers.as_ref()?;
        Some(self.offset_of(layers.find(layer)?.find(offset)?.slot()))
    }
}
