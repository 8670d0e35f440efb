//! Coded writes, and the queries that sealing and the audit make of a replica's rows.

use pflex_erasure::Compression;
use pflex_proto::{
    ids::{ChunkId, LayerId, PgId, Sequence, Version, VolatilityId},
    layer_tree::Tree,
};

use super::{
    shard_stack::is_shard_stack,
    stripes::{CodedBlocks, CodedRun, coded_in},
};
use crate::{
    Store, Superblock,
    block_bitmap::BlockSet,
    chunk::Stable,
    error::{ApplyError, RowError},
    journal::record::{Kind, Record},
    layers::changes::{live_number, merged, stack_of},
    types::{BlockRange, Lane, Origin, Run, Ticket},
};

/// An ordered write of blocks whose bytes are in a stripe. The other fields are those of an
/// [`OrderedWrite`](crate::OrderedWrite).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CodedWrite {
    /// The placement group whose primary has ordered the write.
    pub pg: PgId,
    /// The chunk and the layer that the write changes.
    pub chunk: ChunkId,
    /// Must be higher than the chunk's current version.
    pub version: Version,
    /// The blocks. Their shards must be durable, because this write frees the replica's own copy (E1).
    pub coded: CodedBlocks,
    /// The client operation that caused the write; `None` for a seal.
    pub origin: Option<Origin>,
    /// The PG's commit watermark.
    pub watermark: Sequence,
    /// The PG's volatility id.
    pub volatility: VolatilityId,
    /// Whether the write uses the client or the replication share of the journal.
    pub lane: Lane,
}

impl Record {
    /// Adds coded blocks to a record that has all its other runs. They are applied last.
    pub(crate) fn put_coded(&mut self, runs: Vec<CodedRun>) -> Result<(), ApplyError> {
        if runs.is_empty() {
            return Ok(());
        }
        let in_base = coded_in(&runs, LayerId(0));
        let is_well_formed =
            runs.iter().all(|run| run.coded.is_well_formed()) && !self.base_blocks().intersects(&in_base);
        if !is_well_formed || is_shard_stack(self.chunk) {
            return Err(ApplyError::BadRun { chunk: self.chunk });
        }
        // Coded blocks leave layer 0's unit as zeroed blocks do, so the unit is freed with its last block.
        let in_base: Vec<_> = in_base.iter().collect();
        let ranges = in_base.chunk_by(|one, next| one + 1 == *next);
        self.runs.extend(ranges.filter_map(|blocks| BlockRange::new(blocks[0], blocks.len() as u16)).map(Run::zeros));
        self.add_coded(runs);
        Ok(())
    }

    /// Repeats the unchanged coded blocks of layer 0 in the record, which zeroes that whole layer and would lose them.
    pub(crate) fn keep_coded_base(&mut self, present: &Stable) {
        planted!(ForgetCodedBase => return);
        let kept = present.stripes_in(LayerId(0)).filter_map(|coded| coded.only(&self.base_blocks().complement()));
        let kept = kept.map(|coded| CodedRun { layer: LayerId(0), coded }).collect();
        self.add_coded(kept);
    }

    /// Returns the blocks of layer 0 that the record writes or zeroes.
    pub(crate) fn base_blocks(&self) -> BlockSet {
        let mut blocks = BlockSet::EMPTY;
        self.runs.iter().for_each(|run| blocks.add(&BlockSet::from_range(run.blocks)));
        blocks
    }

    fn add_coded(&mut self, runs: Vec<CodedRun>) {
        if !runs.is_empty() {
            self.upper.get_or_insert_default().stripes.get_or_insert_default().coded.extend(runs);
        }
    }
}

impl Store {
    /// Like [`Self::apply`], but the blocks become coded, and the slots that the layer has for them are freed. Needs no
    /// space. Blocks that are still stored in a retired layer are freed by the next merge.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn apply_coded(&mut self, write: CodedWrite) -> Result<Ticket, ApplyError> {
        self.check_order(Kind::Write, write.pg, write.chunk, write.version)?;
        let mut record = Record::new(Kind::Write, write.pg, stack_of(write.chunk));
        record.version = write.version;
        record.watermark = write.watermark;
        record.volatility = write.volatility;
        record.put_coded(vec![CodedRun { layer: write.chunk.layer, coded: write.coded }])?;
        if let Some(origin) = write.origin {
            // A seal replaces mappings and must work on a full device (E18), but this write may add to the rows.
            if self.is_metadata_exhausted() {
                return Err(ApplyError::NoSpace { device: self.superblock.uuid });
            }
            record.set_origin(origin);
        }
        self.submit(record, write.lane)
    }

    /// Lists the coded blocks that a chunk's row names, including pending changes, by the layers that store them. Only
    /// a stripe that is not among them may be deleted (E8).
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn named_stripes(&self, stack: ChunkId) -> Result<Vec<CodedRun>, RowError> {
        Ok(self.row(stack)?.map(|entry| entry.visible().coded().to_vec()).unwrap_or_default())
    }

    /// Lists the coded blocks of the layers in [`Self::sums`], by layer and stripe. These are the stripes in use (E8).
    /// Replicas with the same locations have the same list, however far each has got with merging (E5).
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn stripes_in_use(&self, stack: ChunkId, tree: &Tree) -> Result<Vec<CodedRun>, RowError> {
        let Some(entry) = self.row(stack)?.filter(|entry| !entry.visible().coded().is_empty()) else {
            return Ok(Vec::new());
        };
        let mut runs = merged(&entry, stack, tree).coded().to_vec();
        runs.iter_mut().for_each(|run| run.layer = live_number(tree, run.layer));
        runs.sort_by_key(|run| run.layer);
        Ok(runs)
    }

    /// Returns how many blocks a write would add to the sealed size of a layer (E17): those that it lacks, or has in a
    /// compressed stripe. That is all of them if the row cannot be read.
    pub fn added_blocks(&self, chunk: ChunkId, range: BlockRange) -> usize {
        self.count_missing(chunk, range, |coded| coded.header.compression() == Compression::None)
    }

    /// Returns whether a layer has data for all of `range`, local or coded.
    pub fn has_blocks(&self, chunk: ChunkId, range: BlockRange) -> bool {
        self.count_missing(chunk, range, |_| true) == 0
    }

    /// Counts the blocks that a layer has neither locally nor in a stripe that `counts`.
    fn count_missing(&self, chunk: ChunkId, range: BlockRange, counts: fn(&CodedBlocks) -> bool) -> usize {
        let Ok(Some(entry)) = self.row(stack_of(chunk)) else { return range.count().into() };
        let all = entry.with_pending();
        let layer = all.layers.as_ref().and_then(|layers| layers.find(chunk.layer));
        let is_local = |block| match layer {
            Some(layer) => layer.find(block).is_some(),
            None => chunk.layer == LayerId(0) && all.written.contains(block),
        };
        let is_coded = |block| all.stripes_in(chunk.layer).any(|coded| counts(coded) && coded.as_set().contains(block));
        range.blocks().filter(|block| !is_local(*block) && !is_coded(*block)).count()
    }

    /// Upgrades the superblock before the first coded block or shard, so that earlier builds refuse the device instead
    /// of reading zeros. Blocks like [`Self::mark_registered`], once per device.
    pub(crate) fn allow_coding(&mut self) -> Result<(), ApplyError> {
        if !self.superblock.self_contained {
            return Err(ApplyError::NotSelfContained { device: self.superblock.uuid });
        }
        if !self.superblock.coded
            && let Err(error) = self.change_superblock(Superblock { coded: true, ..self.superblock })
        {
            return Err(self.poisoned_by("writing the superblock", error).into());
        }
        Ok(())
    }
}
