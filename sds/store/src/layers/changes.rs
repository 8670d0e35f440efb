//! Writing and merging layers above 0.
//!
//! A change names a chunk by tree, layer and index. Version, state and write order belong to the whole chunk stack,
//! which has the id of its layer 0 chunk (layer rule L8). Merging does not change what any volume sees, so each replica
//! merges independently, with one record per chunk stack (L11).

use std::{borrow::Cow, ops::Bound};

use pflex_checksum::Checksum;
use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, ChunkIndex, LayerId, PgId, VtreeId},
    layer_tree::{LayerResolution, Merge, Tree, View},
};

use super::{BlockMapping, BlockSlot, overwrite::CONTIGUOUS_ABOVE, slot_allocator::UNIT_BLOCKS};
use crate::{
    Store,
    block_bitmap::BlockSet,
    chunk::{Chunk, Stable},
    chunk_table::{ChunkFilter, end_of_tree, just_before},
    erasure::{shard_stack::is_shard_stack, stripes::CodedRun},
    error::{ApplyError, RowError},
    journal::record::{Kind, LARGE_BLOCKS, Record, UpperChanges},
    types::{BlockRange, ChunkState, Fix, Lane, LayerRun, OrderedWrite, Run, Ticket},
};

/// The blocks of one live snapshot layer of a chunk, however far its layers are merged. It does not tell coded blocks
/// from local ones; [`Store::stripes_in_use`] does (E5).
#[derive(Clone, Debug)]
pub struct LayerSums {
    /// The live snapshot layer that the digest describes. A layer that the snapshot tree does not know yet keeps its
    /// own number.
    pub layer: LayerId,
    /// Bitmap of the chunk's blocks that have data in this snapshot layer.
    pub written: [u64; BLOCK_WORDS],
    /// Bitmap of the blocks that this snapshot layer marks as zeroed, hiding the data of lower layers.
    pub zeroed: [u64; BLOCK_WORDS],
    /// The checksum of each block that has data in this snapshot layer of the chunk.
    pub sums: Vec<Checksum>,
}

/// Returns the id of the chunk stack that contains `chunk`: the same id with layer 0.
pub(crate) const fn stack_of(chunk: ChunkId) -> ChunkId {
    ChunkId { layer: LayerId(0), ..chunk }
}

impl Record {
    /// Adds a run of blocks, for any snapshot layer, to the journal record.
    pub(crate) fn put(&mut self, change: LayerRun) {
        if change.layer == LayerId(0) {
            self.runs.push(change.run);
        } else {
            self.upper.get_or_insert_default().runs.push(change);
        }
    }

    /// Adds a run of blocks for `chunk`'s snapshot layer to the journal record. Zeros become zero markers only over
    /// lower-layer data (`below`); other blocks are just unmapped.
    pub(crate) fn write(&mut self, chunk: ChunkId, run: Run, below: &BlockSet) {
        let layer = chunk.layer;
        if layer == LayerId(0) {
            self.runs = vec![run];
            return;
        }
        let hides = |block| below.contains(block);
        let mut blocks = run.blocks.blocks().peekable();
        if run.data.is_some() || blocks.clone().all(hides) {
            return self.put(LayerRun { layer, run, is_zero_marker: true });
        }
        while let Some(first) = blocks.next() {
            let mut count = 1;
            while blocks.next_if(|block| hides(*block) == hides(first)).is_some() {
                count += 1;
            }
            let blocks = BlockRange::new(first, count).expect("a part of the run");
            self.put(LayerRun { layer, run: Run::zeros(blocks), is_zero_marker: hides(first) });
        }
    }
}

impl Store {
    /// Like [`Self::apply`], for a volume with layers whose head has `view`. Zeroing blocks that show no lower-layer
    /// data records no zero markers, so repeated TRIMs of unused space take no metadata.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn apply_through(&mut self, write: OrderedWrite, view: &View) -> Result<Ticket, ApplyError> {
        if write.run.data.is_some() || write.chunk.layer == LayerId(0) {
            return self.apply(write);
        }
        self.load(stack_of(write.chunk))?;
        let entry = self.chunks.cache.get(&stack_of(write.chunk));
        let below = entry.map(|entry| entry.with_pending().written_below(view, write.chunk.layer, write.chunk.index));
        let below = below.unwrap_or(BlockSet::EMPTY);
        self.apply_over(write, &below)
    }

    /// Like [`Self::fix_chunk`], for a chunk stack with layers. `above` holds the differing runs of layers above 0.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn fix_stack(&mut self, fix: Fix, above: Vec<LayerRun>) -> Result<Ticket, ApplyError> {
        self.fix_coded_stack(fix, above, Vec::new())
    }

    /// Like [`Self::fix_stack`], with the differing blocks that the primary has in stripes.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn fix_coded_stack(
        &mut self,
        fix: Fix,
        above: Vec<LayerRun>,
        coded: Vec<CodedRun>,
    ) -> Result<Ticket, ApplyError> {
        self.chunk_state(fix.pg, fix.chunk)?;
        let kind = if fix.version.is_some() { Kind::Fix } else { Kind::Remove };
        let mut record = Record::new(kind, fix.pg, fix.chunk);
        if let Some(version) = fix.version {
            record.version = version;
            record.runs = fix.runs;
            above.into_iter().for_each(|change| record.put(change));
            record.put_coded(coded)?;
        }
        record.operations.entries = fix.operations;
        self.submit(record, Lane::Replication)
    }

    /// Writes resync data to any snapshot layers of an unsynced chunk; see [`Self::write_blocks`].
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn write_layers(&mut self, pg: PgId, stack: ChunkId, runs: Vec<LayerRun>) -> Result<Ticket, ApplyError> {
        self.write_coded_layers(pg, stack, runs, Vec::new())
    }

    /// Like [`Self::write_layers`], with the blocks that the primary has in stripes.
    ///
    /// # Errors
    /// The store is unchanged on error.
    pub fn write_coded_layers(
        &mut self,
        pg: PgId,
        stack: ChunkId,
        runs: Vec<LayerRun>,
        coded: Vec<CodedRun>,
    ) -> Result<Ticket, ApplyError> {
        if self.chunk_state(pg, stack)? != ChunkState::Unsynced {
            return Err(ApplyError::WrongState { chunk: stack, needs: "unsynced" });
        }
        let mut record = Record::new(Kind::Blocks, pg, stack);
        runs.into_iter().for_each(|change| record.put(change));
        record.put_coded(coded)?;
        self.submit(record, Lane::Replication)
    }

    /// Whether these blocks of a chunk can be written without allocating space (safety rule S4). A coded block
    /// has no slot.
    pub fn is_allocated(&self, chunk: ChunkId, range: BlockRange) -> bool {
        if chunk.layer == LayerId(0) {
            return self.has_unit(chunk);
        }
        let Ok(Some(entry)) = self.row(stack_of(chunk)) else { return false };
        let layer = entry.visible().layers.as_ref().and_then(|layers| layers.find(chunk.layer));
        layer.is_some_and(|layer| range.blocks().all(|block| layer.find(block).is_some()))
    }

    /// Reserves `blocks` slots for layers above 0, leaving `keep` units free. Returns `false` if there is no space.
    /// Each write has its own reservation, released when the write is applied or abandoned (layer rule L14). Not
    /// persisted.
    pub fn reserve_blocks(&mut self, pg: PgId, blocks: usize, keep: usize) -> bool {
        let more = self.packed.units_needed(blocks).saturating_sub(self.space.for_slots);
        let own = self.packed.units_needed_without_grants(blocks) - self.packed.units_needed_without_grants(0);
        let takes_spare = own > 0 && self.space.available_with_grants() < own + keep;
        // Seals turn the seal reserve's units into free slots, which must be kept too (E18).
        let takes_reserve = self.space.pressure_units.is_some()
            && self.space.available_with_grants() * UNIT_BLOCKS + self.packed.unreserved()
                < keep * UNIT_BLOCKS + blocks;
        if takes_spare || takes_reserve || self.space.available() < more || self.is_metadata_full() {
            return false;
        }
        self.packed.reserve(pg, blocks);
        self.update_reserved_units();
        true
    }

    /// Releases `blocks` slots reserved by [`Self::reserve_blocks`], or all of the PG's if `None`.
    pub fn release_blocks(&mut self, pg: PgId, blocks: Option<usize>) {
        self.packed.release(pg, blocks);
        self.update_reserved_units();
    }

    /// Recomputes how many free 1 MiB units are held back for reserved 4 KiB slots that do not fit into the existing
    /// packed units.
    pub(crate) const fn update_reserved_units(&mut self) {
        self.space.for_slots = self.packed.units_needed(0);
        self.space.for_granted_slots = self.space.for_slots - self.packed.units_needed_without_grants(0);
    }

    /// Merges layers that `trees` treats as one, in up to `limit` chunk stacks after `after`. Returns the last stack
    /// examined, or `None` at the end. All servers must know the trees (layer rule L11). Skips unsynced stacks and
    /// those for which `is_excluded` is true. Stops early at a stack whose row is still being read.
    ///
    /// # Errors
    /// Only when the store is poisoned.
    pub fn merge_some<'a>(
        &mut self,
        trees: impl Fn(VtreeId) -> Option<&'a Tree>,
        is_excluded: impl Fn(PgId, ChunkId) -> bool,
        after: Option<ChunkId>,
        limit: usize,
    ) -> Result<Option<ChunkId>, ApplyError> {
        let mut last = after;
        let mut scanned = 0;
        let mut candidates = Vec::new();
        while scanned < limit {
            let from = last.map_or(Bound::Unbounded, Bound::Excluded);
            let mut rest = self.summaries((from, Bound::Unbounded), ChunkFilter::All).peekable();
            // Shard stacks come after all chunks, and no tree describes their layers.
            last = rest.peek().filter(|first| !is_shard_stack(first.id)).map(|first| end_of_tree(first.id.vtree));
            let Some(ChunkId { vtree, .. }) = last else { break };
            let Some(tree) = trees(vtree).filter(|tree| !tree.retired.is_empty()) else { continue };
            for summary in rest.take_while(|summary| summary.id.vtree == vtree).take(limit - scanned) {
                last = Some(summary.id);
                scanned += 1;
                let may_merge = summary.layers().is_none_or(|all| tree.next_merge(&all, summary.id.index).is_some());
                let dropping = self.pgs.get(&summary.pg).is_some_and(|pg| pg.dropping);
                let is_synced = matches!(summary.state, ChunkState::At(_));
                if may_merge && is_synced && !dropping && !is_excluded(summary.pg, summary.id) {
                    candidates.push((summary.id, tree));
                }
            }
        }
        let mut waiting = None;
        for (id, tree) in candidates {
            if !self.read_ahead(id) {
                waiting.get_or_insert(just_before(id));
            } else if !self.is_damaged(id) {
                self.merge_stack(id, tree)?;
            }
        }
        Ok(waiting.or(last))
    }

    /// Merges the layers of one synced chunk stack that `tree` treats as one; see [`Self::merge_some`].
    ///
    /// # Errors
    /// When the store is poisoned or the chunk's PG is being dropped.
    pub fn merge_stack(&mut self, id: ChunkId, tree: &Tree) -> Result<(), ApplyError> {
        // Loading marks a cached row as used, and a scan's rows must not displace those of clients.
        if self.chunks.cache.get(&id).is_none() {
            self.load(id)?;
        }
        let synced = self.chunks.cache.get(&id).filter(|entry| matches!(entry.state(), ChunkState::At(_)));
        let Some(entry) = synced.filter(|_| !is_shard_stack(id)) else { return Ok(()) };
        let merges = merges(tree, entry.visible(), id.index);
        // Postpone merging the base layer while changes are pending: a write may still move the chunk to another unit
        // (1 MiB extent). That merge also more than doubles the row, so it needs room in the metadata area.
        let must_wait = !entry.pending.is_empty() || self.is_metadata_full();
        let moves = merges.iter().any(|merge| merge.from == LayerId(0)) && must_wait;
        if merges.is_empty() || moves {
            return Ok(());
        }
        let mut record = Record::new(Kind::Blocks, entry.pg, id);
        record.upper = Some(Box::new(UpperChanges { merges, ..UpperChanges::default() }));
        self.submit(record, Lane::Replication).map(drop)
    }

    /// Returns the digests of a chunk's live snapshot layers, including pending changes.
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn sums(&self, stack: ChunkId, tree: &Tree) -> Result<Vec<LayerSums>, RowError> {
        let Some(entry) = self.row(stack)? else { return Ok(Vec::new()) };
        let all = merged(&entry, stack, tree);
        let live = |layer| live_number(tree, layer);
        let local =
            all.checksums.as_ref().map(|sums| all.written.iter().map(|block| sums[usize::from(block)]).collect());
        let (written, sums) = all.with_coded(LayerId(0), all.written, local.unwrap_or_default());
        let base =
            std::iter::once(LayerSums { layer: live(LayerId(0)), written: written.0, zeroed: [0; BLOCK_WORDS], sums });
        let above = all.layers.iter().flat_map(|layers| &layers.all).map(|layer| {
            let live = live(layer.number);
            // Replicas that merged at other times may have extra zero markers, so count only those that hide data. For
            // a layer that the tree does not know yet this cannot be decided, so count all.
            let mut zeroed = layer.zeroed;
            if !zeroed.is_empty() && tree.resolve(layer.number) != LayerResolution::Newer {
                zeroed.intersect(&all.written_below(&tree.view(live), layer.number, stack.index));
            }
            let sums = layer.mappings().iter().map(|held| held.checksum).collect();
            let (written, sums) = all.with_coded(layer.number, layer.written(), sums);
            LayerSums { layer: live, written: written.0, zeroed: zeroed.0, sums }
        });
        let has_entries = |sums: &LayerSums| (sums.written, sums.zeroed) != ([0; BLOCK_WORDS], [0; BLOCK_WORDS]);
        let mut sums: Vec<_> = base.chain(above).filter(has_entries).collect();
        sums.sort_unstable_by_key(|sums| sums.layer);
        Ok(sums)
    }

    /// Lists a chunk's snapshot layers in ascending order, including changes that are not durable yet.
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn layers_of(&self, stack: ChunkId) -> Result<Vec<LayerId>, RowError> {
        Ok(self.row(stack)?.map(|entry| entry.with_pending().layer_ids()).unwrap_or_default())
    }

    /// Returns the snapshot layer from which a volume with `view` reads a block, and the block's checksum; `None` if
    /// the block reads as zeros.
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn source_layer(
        &self,
        view: &View,
        stack: ChunkId,
        block: u16,
    ) -> Result<Option<(LayerId, Checksum)>, RowError> {
        Ok(self.row(stack)?.and_then(|entry| entry.with_pending().source_layer(view, stack.index, block)))
    }

    /// Assigns a 4 KiB slot on the device to each block that the journal record writes to a snapshot layer: its
    /// existing slot, or a free one. Whole granules get free ones if possible. Returns the newly allocated slots
    /// (safety rule S4).
    pub(crate) fn assign_slots(&mut self, record: &mut Record) -> Result<Vec<BlockSlot>, ApplyError> {
        let may_move = self.may_move(record) && record.runs.is_empty();
        let Some(above) = record.upper.as_mut().filter(|above| above.slots.is_empty()) else { return Ok(Vec::new()) };
        let no_space = ApplyError::NoSpace { device: self.superblock.uuid };
        let layers = self.chunks.cache.get(&record.chunk).and_then(|entry| entry.visible().layers.as_ref());
        let known = |layer| layers.and_then(|layers| layers.find(layer));
        let data = above.runs.iter().filter(|change| change.run.data.is_some());
        let mut slots: Vec<_> = data
            .flat_map(|change| {
                let layer = known(change.layer);
                change.run.blocks.blocks().map(move |block| layer?.find(block).map(BlockMapping::slot))
            })
            .collect();
        let missing = slots.iter().filter(|slot| slot.is_none()).count();
        let extra_units = self.packed.units_needed(missing).saturating_sub(self.space.for_slots);
        if missing > 0 && extra_units > self.space.available() {
            return Err(no_space);
        }
        // The units taken below may be ones held for slot reservations. The check above ensures that those reservations
        // still fit.
        self.space.for_slots = 0;
        while self.packed.count() < missing {
            // Allocate under a dummy chunk id, so that a unit reserved for the chunk's base layer is not consumed.
            let chunk = ChunkId { layer: LayerId(u32::MAX), ..record.chunk };
            let Some(unit) = self.space.allocate(record.pg, chunk) else {
                self.update_reserved_units();
                return Err(no_space);
            };
            self.packed.add(unit);
        }
        self.update_reserved_units();
        let is_new = missing == slots.len();
        let mut fresh = Vec::with_capacity(missing);
        // A run that is all new bypasses the journal as a whole, so it is not split.
        if let [change] = above.runs.as_slice()
            && let Some(middle) =
                change.run.granules().filter(|middle| may_move && (!is_new || middle.len() == missing))
        {
            // The two ends come first, because the granules may take the slots that were just set aside for them.
            for (_, slot) in slots.iter_mut().enumerate().filter(|(at, slot)| slot.is_none() && !middle.contains(at)) {
                *slot = self.packed.allocate();
                fresh.extend(*slot);
            }
            self.update_reserved_units();
            if let Some(granules) = self.allocate_granules(middle.len()) {
                #[cfg(test)]
                if !is_new {
                    crate::tests::reach(crate::tests::Path::MoveInLayer);
                }
                slots[middle.clone()].iter_mut().zip(&granules).for_each(|(slot, granule)| *slot = Some(*granule));
                fresh.extend(granules);
                let parts = change.run.split(middle).into_iter().map(|run| LayerRun { run, ..*change }).collect();
                above.runs = parts;
                above.is_fresh = true;
            }
        }
        if missing >= LARGE_BLOCKS && is_new && above.runs.len() == 1 && !above.is_fresh {
            let mut stretch = self.packed.allocate_contiguous(missing);
            if stretch.is_empty()
                && !self.space.is_below(CONTIGUOUS_ABOVE)
                && let Some(unit) = self.space.allocate_optional()
            {
                self.packed.add(unit);
                stretch = self.packed.allocate_contiguous(missing);
            }
            if !stretch.is_empty() {
                above.slots = stretch.clone();
                above.is_fresh = true;
                self.update_reserved_units();
                return Ok(stretch);
            }
        }
        for slot in slots {
            let slot = slot.or_else(|| {
                let slot = self.packed.allocate()?;
                fresh.push(slot);
                Some(slot)
            });
            above.slots.extend(slot);
        }
        self.update_reserved_units();
        Ok(fresh)
    }

    /// Frees the 4 KiB slots that were allocated for a write to a snapshot layer which was then refused.
    pub(crate) fn free_slots(&mut self, slots: Vec<BlockSlot>) {
        for slot in slots {
            if self.packed.deallocate(slot.unit, &slot.as_set()) {
                self.space.deallocate(slot.unit, false);
            }
        }
        self.update_reserved_units();
    }
}

impl Stable {
    fn layer_ids(&self) -> Vec<LayerId> {
        let base = (!self.base_data().is_empty()).then_some(LayerId(0));
        base.into_iter().chain(self.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number)).collect()
    }

    fn source_layer(&self, view: &View, index: ChunkIndex, block: u16) -> Option<(LayerId, Checksum)> {
        let sees = |layer| block < view.blocks(layer, index);
        for layer in self.layers.iter().flat_map(|layers| layers.all.iter().rev()).filter(|layer| sees(layer.number)) {
            if layer.has_entry(block) {
                return Some((layer.number, layer.find(block)?.checksum));
            }
            if let Some(checksum) = self.coded_checksum(layer.number, block) {
                return Some((layer.number, checksum));
            }
        }
        if let Some(checksum) = self.coded_checksum(LayerId(0), block).filter(|_| sees(LayerId(0))) {
            return Some((LayerId(0), checksum));
        }
        let here = self.written.contains(block) && sees(LayerId(0));
        Some((LayerId(0), self.checksums.as_ref().filter(|_| here)?[usize::from(block)]))
    }

    /// Returns the blocks with data that `view` would show if `layer` and all layers above it were empty.
    fn written_below(&self, view: &View, layer: LayerId, index: ChunkIndex) -> BlockSet {
        let seen = |layer| BlockRange::new(0, view.blocks(layer, index)).map_or(BlockSet::EMPTY, BlockSet::from_range);
        let mut below = self.base_data();
        below.intersect(&seen(LayerId(0)));
        let layers = self.layers.iter().flat_map(|layers| &layers.all);
        for lower in
            layers.take_while(|lower| lower.number < layer).filter(|lower| view.blocks(lower.number, index) > 0)
        {
            let mut written = lower.written();
            let mut zeroed = lower.zeroed;
            written.add(&self.coded_in(lower.number));
            written.intersect(&seen(lower.number));
            zeroed.intersect(&seen(lower.number));
            below.intersect(&zeroed.complement());
            below.add(&written);
        }
        below
    }
}

/// Returns a chunk's state after its pending changes and all merges that `tree` allows.
pub(crate) fn merged<'a>(entry: &'a Chunk, stack: ChunkId, tree: &Tree) -> Cow<'a, Stable> {
    let mut all = entry.with_pending();
    let merges = merges(tree, &all, stack.index);
    if !merges.is_empty() {
        let mut record = Record::new(Kind::Blocks, entry.pg, stack);
        record.upper = Some(Box::new(UpperChanges { merges, ..UpperChanges::default() }));
        all.to_mut().apply(&record, None, 0, &mut Vec::new());
    }
    all
}

/// Returns the live layer that a stored one counts as, or else its own number.
pub(crate) fn live_number(tree: &Tree, layer: LayerId) -> LayerId {
    match tree.resolve(layer) {
        LayerResolution::Live(live) => live,
        LayerResolution::Unreferenced | LayerResolution::Newer => layer,
    }
}

/// Returns all merges of snapshot layers that `tree` allows in this chunk, in order.
fn merges(tree: &Tree, stable: &Stable, index: ChunkIndex) -> Vec<Merge> {
    let mut present = stable.layer_ids();
    let mut merges = Vec::new();
    while let Some(merge) = tree.next_merge(&present, index) {
        present.retain(|layer| *layer != merge.from);
        if let Some(into) = merge.into
            && let Err(at) = present.binary_search(&into)
        {
            present.insert(at, into);
        }
        merges.push(merge);
    }
    merges
}
