//! A holder's shards. Each is a layer of a shard stack, with its blocks at their offsets.
//!
//! Every function takes the PG and the chunk that the stripe belongs to. Tickets become durable in the
//! [shard PG](shard_pg). A shard stack always has version zero: nothing compares it, and replay goes by record numbers.

use std::{ops::RangeBounds, sync::Arc};

use pflex_erasure::{BlockSize, Shard, ShardPosition, StripeHeader, StripeId, shard_digest};
use pflex_proto::ids::{ChunkId, LayerId, PgId};

use super::{
    shard_stack::{is_shard_stack, owner_tree, shard_pg, shard_stack_of},
    stripes::ShardLayer,
};
use crate::{
    ChunkFilter, Store,
    chunk::Chunk,
    error::{ApplyError, Poison, ReadError, RowError},
    journal::record::{Kind, Record},
    pending_read::Read,
    types::{BlockRange, Lane, LayerRun, Run, Ticket},
};

/// Limit on the shards in a row: four stripes in every layer of four times the average number of chunks.
pub(crate) const MAX_STACK_SHARDS: usize = if cfg!(test) { 200 } else { 1 << 14 };
/// A page of a listing ends with the stack that brings it to this many shards.
const PAGE_SHARDS: usize = if cfg!(test) { 100 } else { 4096 };

/// A shard that a holder has durably.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedShard {
    /// The chunk stack that the stripe belongs to.
    pub chunk: ChunkId,
    /// The shard's place in its stripe.
    pub position: ShardPosition,
    /// The stripe.
    pub header: Arc<StripeHeader>,
}

/// The content of consecutive shard stacks of a PG.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardPage {
    /// In the order of their shard stacks.
    pub shards: Vec<ListedShard>,
    /// The shard stacks whose rows cannot be read.
    pub damaged: Vec<ChunkId>,
    /// The last shard stack of the page, or `None` if the page covers the rest of the range.
    pub end: Option<ChunkId>,
}

impl Store {
    /// Stores a shard, leaving `keep` units free. One that is there already is written again, which repairs it and
    /// needs no space. The caller has checked the data against its checksums, and that the tree is not deleted.
    ///
    /// # Errors
    /// [`ApplyError::NoSpace`], [`ApplyError::DamagedShards`] and [`ApplyError::BadShard`], among others. The store is
    /// unchanged on error.
    pub fn put_shard(
        &mut self,
        pg: PgId,
        chunk: ChunkId,
        header: Arc<StripeHeader>,
        shard: Shard,
        keep: usize,
    ) -> Result<Ticket, ApplyError> {
        let Shard { position, data, checksums } = shard;
        let id = header.id();
        let bad = ApplyError::BadShard { chunk, id };
        let is_valid = header.block_size() == BlockSize::STANDARD
            && header.digest(position) == Some(shard_digest(&checksums))
            && !is_shard_stack(chunk);
        let Some(blocks) = BlockRange::new(0, header.width()).filter(|_| is_valid) else { return Err(bad) };
        if self.pgs.get(&pg).is_some_and(|pg| pg.dropping) {
            return Err(ApplyError::Dropping { pg });
        }
        let pg = shard_pg(pg);
        let stack = shard_stack_of(chunk);
        let shards = self.shards_to_change(pg, stack)?;
        let present = find(shards, chunk, id);
        let count = shards.len();
        if present.is_some_and(|present| present.position != position || present.header != header) {
            return Err(bad);
        }
        let taken = (1..).zip(shards).take_while(|(number, shard)| shard.layer == LayerId(*number)).count();
        let layer = present.map_or(LayerId(taken as u32 + 1), |present| present.layer);
        if present.is_none() {
            if count >= MAX_STACK_SHARDS || !self.reserve_blocks(pg, blocks.count().into(), keep) {
                return Err(ApplyError::NoSpace { device: self.superblock.uuid });
            }
            self.release_blocks(pg, None);
        }
        let mut record = Record::new(Kind::Write, pg, stack);
        record.put(LayerRun { layer, run: Run { blocks, data: Some(data), checksums }, is_zero_marker: true });
        let stripes = record.upper.get_or_insert_default().stripes.get_or_insert_default();
        stripes.shards.push(ShardLayer { layer, header, chunk: chunk.index, position });
        self.submit(record, Lane::Replication)
    }

    /// Reads the blocks at some offsets of a shard, or all of them. Returns the shard's position too, because any shard
    /// that exists is valid.
    ///
    /// # Errors
    /// [`ReadError::NoShard`] if the device lacks the shard or the offsets. Other errors leave that unknown.
    pub fn read_shard(
        &mut self,
        chunk: ChunkId,
        id: StripeId,
        offsets: Option<BlockRange>,
    ) -> Result<(ShardPosition, Read), ReadError> {
        let stack = shard_stack_of(chunk);
        let missing = || ReadError::NoShard { chunk, id };
        let shard = find(self.load_shards(stack)?, chunk, id).ok_or_else(missing)?;
        let layer = shard.layer;
        let position = shard.position;
        let offsets = offsets.or(BlockRange::new(0, shard.header.width()));
        let read = offsets.and_then(|offsets| self.read_of_layer(stack, layer, offsets));
        Ok((position, read.ok_or_else(missing)?))
    }

    /// Deletes a shard, if the device has it. It is durably gone with the returned ticket, or already if there is none.
    ///
    /// # Errors
    /// [`ApplyError::DamagedShards`], among others. The store is unchanged on error.
    pub fn delete_shard(&mut self, pg: PgId, chunk: ChunkId, id: StripeId) -> Result<Option<Ticket>, ApplyError> {
        let pg = shard_pg(pg);
        let stack = shard_stack_of(chunk);
        let shards = self.shards_to_change(pg, stack)?;
        let Some(layer) = find(shards, chunk, id).map(|shard| shard.layer) else { return Ok(self.newest_pending(pg)) };
        let mut record = Record::new(Kind::Remove, pg, stack);
        if shards.len() > 1 {
            record.kind = Kind::Blocks;
            record.put(LayerRun { layer, run: Run::zeros(BlockRange::WHOLE), is_zero_marker: false });
        }
        self.submit(record, Lane::Replication).map(Some)
    }

    /// Discards a shard stack with all its shards, unless its row is readable by now. Returns a ticket like
    /// [`Self::delete_shard`].
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn discard_damaged_shards(&mut self, pg: PgId, stack: ChunkId) -> Result<Option<Ticket>, ApplyError> {
        let pg = shard_pg(pg);
        self.chunk_state(pg, stack)?;
        if !is_shard_stack(stack) || !self.is_damaged(stack) {
            return Ok(self.newest_pending(pg));
        }
        self.submit(Record::new(Kind::Remove, pg, stack), Lane::Replication).map(Some)
    }

    /// Iterates in order over a PG's shard stacks in `range`. Needs no IO.
    pub fn shard_stacks(&self, pg: PgId, range: impl RangeBounds<ChunkId>) -> impl Iterator<Item = ChunkId> {
        self.summaries(range, ChunkFilter::Pg(shard_pg(pg))).map(|summary| summary.id)
    }

    /// Lists the shards of up to `limit` of [`Self::shard_stacks`], but at least one. The caller should have read their
    /// rows ahead. Omits a shard that is not durable yet, or is being deleted (E2).
    ///
    /// # Errors
    /// When the device is out of service.
    pub fn list_shards(&self, pg: PgId, range: impl RangeBounds<ChunkId>, limit: usize) -> Result<ShardPage, Poison> {
        if let Some(poison) = self.poison() {
            return Err(poison.clone());
        }
        let mut page = ShardPage::default();
        let mut last = None;
        for (listed, stack) in self.shard_stacks(pg, range).enumerate() {
            if last.is_some() && (listed >= limit || page.shards.len() >= PAGE_SHARDS) {
                page.end = last;
                break;
            }
            last = Some(stack);
            let list = |shard: &ShardLayer| ListedShard {
                chunk: ChunkId { vtree: owner_tree(stack.vtree), layer: LayerId(0), index: shard.chunk },
                position: shard.position,
                header: Arc::clone(&shard.header),
            };
            match self.row(stack) {
                Ok(Some(row)) => page.shards.extend(durable_shards(&row).map(list)),
                Ok(None) => {}
                Err(RowError::Damaged { .. }) => page.damaged.push(stack),
                Err(RowError::Poisoned(poison)) => return Err(poison),
            }
        }
        Ok(page)
    }

    /// Returns the shards of a shard stack, including pending changes.
    pub(crate) fn load_shards(&mut self, stack: ChunkId) -> Result<&[ShardLayer], RowError> {
        self.load(stack)?;
        Ok(self.chunks.cache.get(&stack).map(|entry| entry.visible().shards()).unwrap_or_default())
    }

    fn shards_to_change(&mut self, pg: PgId, stack: ChunkId) -> Result<&[ShardLayer], ApplyError> {
        self.chunk_state(pg, stack)?;
        self.load_shards(stack).map_err(|error| match error {
            RowError::Damaged { .. } => ApplyError::DamagedShards { stack },
            RowError::Poisoned(poison) => poison.into(),
        })
    }

    /// An earlier deletion may still be on its way to the journal.
    fn newest_pending(&self, pg: PgId) -> Option<Ticket> {
        self.pgs.get(&pg)?.newest()
    }
}

pub(crate) fn find(shards: &[ShardLayer], chunk: ChunkId, id: StripeId) -> Option<&ShardLayer> {
    shards.iter().find(|shard| shard.chunk == chunk.index && shard.header.id() == id)
}

/// Iterates over the shards that a stack has after a power loss, whichever of its pending changes survive.
fn durable_shards(stack: &Chunk) -> impl Iterator<Item = &ShardLayer> {
    let deletes = |record: &Record, layer| {
        let mut changes = record.upper.iter().flat_map(|above| &above.runs);
        record.drops_content() || changes.any(|change| change.layer == layer && change.run.data.is_none())
    };
    let shards = stack.stable.shards();
    planted!(ListPendingShards => let shards = stack.visible().shards());
    shards.iter().filter(move |shard| !stack.pending.iter().any(|pending| deletes(&pending.record, shard.layer)))
}
