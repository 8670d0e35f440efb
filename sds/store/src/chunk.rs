//! A chunk in memory: its durable state (`stable`) and the changes on top that are not durable yet (`pending`).
//!
//! Reads see both. A checkpoint captures only the durable state, so it never overwrites referenced bytes with data that
//! the journal could still lose (safety rule S13). The same code (`Stable::apply`) applies a record to `stable` after
//! its journal write completes and during replay.

use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{ChunkId, ChunkIndex, LayerId, PgId, Version, VtreeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

use super::{
    block_bitmap::{BlockSet, zeros},
    journal::record::{Kind, Record, UnitId, UpperChanges},
    layers::{BlockMapping, BlockSlot, Layers, extent_map::Extent, free_slot},
    types::{BlockRange, ChunkState, Ticket},
};

/// A durable block whose newest bytes are in the journal and in memory, but not yet checkpointed to the data area.
#[derive(Clone, Debug)]
pub(super) struct DirtyBlock {
    pub(super) data: Bytes,
    /// Number of the journal record that wrote the block. A checkpoint uses it to detect that the block was rewritten.
    pub(super) record: u64,
}

/// The durable state of a chunk and its snapshot layers, which would survive a crash.
#[derive(Clone, Debug, Default)]
pub(super) struct Stable {
    /// Whether the chunk exists: false until its first journal record, and again after its removal.
    pub(super) exists: bool,
    pub(super) version: Version,
    /// The chunk is being resynced and matches no version, regardless of `version` (safety rule S10).
    pub(super) unsynced: bool,
    pub(super) unit: Option<UnitId>,
    /// Where layer 0 is if it is scattered, and so has no `unit`; otherwise empty.
    pub(super) extents: Box<[Extent]>,
    /// The chunk's blocks that were written; the others read as zeros.
    pub(super) written: BlockSet,
    /// Checksums of the chunk's written blocks; `None` if no block was written.
    pub(super) checksums: Option<Box<[Checksum; BLOCKS_PER_CHUNK as usize]>>,
    pub(super) overlay: BTreeMap<u16, DirtyBlock>,
    /// Number of the last journal record applied to the chunk. Replay skips records up to this number.
    pub(super) record: u64,
    /// The snapshot layers above the base layer 0, if any. `unit`, `written`, `checksums` and `overlay` describe layer
    /// 0, except for its coded blocks, which are here too.
    pub(super) layers: Option<Box<Layers>>,
}

/// A unit (1 MiB extent) that a chunk released, and whether to discard it so that the file system gets the space back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Freed {
    pub(super) unit: UnitId,
    pub(super) discard: bool,
    /// The released 4 KiB slots of a unit (1 MiB extent) that many chunks share; `None` means the whole unit. Boxed
    /// because trimming a volume frees hundreds of thousands of whole units.
    pub(super) slots: Option<Box<BlockSet>>,
}

impl Stable {
    /// Applies a durable journal record to the chunk. `placed` is the unit (1 MiB extent) to which its data was written
    /// directly, bypassing the journal.
    pub(super) fn apply(&mut self, record: &Record, placed: Option<UnitId>, number: u64, freed: &mut Vec<Freed>) {
        self.exists = true;
        self.record = number;
        match record.kind {
            Kind::Write | Kind::Fix | Kind::Blocks => {
                self.apply_runs(record, placed, number, freed);
                if record.kind != Kind::Blocks {
                    self.version = record.version;
                    self.unsynced = false;
                }
            }
            Kind::MarkUnsynced => self.unsynced = true,
            Kind::SetVersion => (self.version, self.unsynced) = (record.version, false),
            Kind::Remove | Kind::Replace => {
                self.free(freed);
                if let Some(mut layers) = self.layers.take() {
                    layers.free(freed);
                }
                *self = Self { record: number, ..Self::default() };
                if record.kind == Kind::Replace {
                    self.exists = true;
                    self.version = record.version;
                    self.unsynced = record.runs.is_empty();
                    self.apply_runs(record, placed, number, freed);
                }
            }
            Kind::ReplaceOperations | Kind::DropPg => {}
        }
        if let Some(above) = &record.upper {
            self.apply_upper(above, placed.is_some(), number, freed);
        }
        if let Some(layers) = &mut self.layers {
            layers.prune_stripes();
        }
        // While the chunk is being resynced, keep the zero markers of its snapshot layers: the lower-layer data that
        // they hide may still arrive.
        let whole = !self.unsynced;
        planted!(PruneUnsynced => let whole = true);
        if whole && let Some(layers) = &mut self.layers {
            layers.prune(&self.written);
            self.layers.take_if(|layers| layers.all.is_empty() && layers.stripes.is_none());
        }
    }

    fn apply_upper(&mut self, above: &UpperChanges, placed: bool, number: u64, freed: &mut Vec<Freed>) {
        let mut layers = self.layers.take().unwrap_or_default();
        for merge in &above.merges {
            if merge.from == LayerId(0) {
                self.convert_to_packed(&mut layers, freed);
            }
            layers.merge(merge, freed);
        }
        layers.write(above, placed, number, freed);
        self.layers = Some(layers);
    }

    /// Turns layer 0 into a layer like the others, so that it can be merged. No block moves: its unit becomes a packed
    /// one, and unused slots are freed.
    fn convert_to_packed(&mut self, layers: &mut Layers, freed: &mut Vec<Freed>) {
        #[cfg(test)]
        if self.is_scattered() {
            super::tests::reach(super::tests::Path::MergeScattered);
        }
        let Some(checksums) = self.checksums.take().filter(|_| self.has_base()) else { return };
        let slots = self.take_base_slots();
        let written = std::mem::take(&mut self.written);
        let mut mappings = Vec::new();
        for (block, (slot, checksum)) in (0..=u8::MAX).zip(slots.iter().zip(*checksums)) {
            if written.contains(block.into()) {
                mappings.push(BlockMapping { unit: slot.unit, checksum, block, at: slot.at });
            } else {
                free_slot(*slot, freed);
            }
        }
        let overlay = std::mem::take(&mut self.overlay).into_iter();
        layers.adopt_base(mappings, overlay.map(|(block, dirty)| (slots[usize::from(block)], dirty)));
    }

    fn apply_runs(&mut self, record: &Record, placed: Option<UnitId>, number: u64, freed: &mut Vec<Freed>) {
        if let Some(layers) = self.layers.as_mut().filter(|layers| layers.stripes.is_some()) {
            layers.remove_coded(LayerId(0), &record.base_blocks());
        }
        if let Some(moved) = &record.moved {
            self.move_base(moved, freed);
        } else if let Some(unit) = placed
            && self.unit != Some(unit)
            && !record.runs.is_empty()
        {
            // The whole chunk was written to a fresh unit (1 MiB extent). The old space is reused soon, so a discard is
            // not worthwhile.
            self.free_base(false, freed);
            self.unit = Some(unit);
        }
        for run in &record.runs {
            let Some(data) = &run.data else {
                if run.blocks.is_whole() {
                    self.free(freed);
                    continue;
                }
                for block in run.blocks.blocks() {
                    self.written.remove(block);
                    self.overlay.remove(&block);
                }
                continue;
            };
            if !self.has_base() {
                self.unit = record.unit;
            }
            let is_placed = placed.is_some() && run.is_large();
            planted!(ForgetJournaledEnds => let is_placed = placed.is_some());
            let checksums =
                self.checksums.get_or_insert_with(|| Box::new([Checksum::default(); BLOCKS_PER_CHUNK as usize]));
            for (index, (block, checksum)) in run.blocks.blocks().zip(&run.checksums).enumerate() {
                checksums[usize::from(block)] = *checksum;
                self.written.insert(block);
                if is_placed {
                    self.overlay.remove(&block);
                } else {
                    self.overlay.insert(block, DirtyBlock { data: block_of(data, index), record: number });
                }
            }
        }
    }

    fn free(&mut self, freed: &mut Vec<Freed>) {
        self.free_base(true, freed);
        self.written = BlockSet::default();
        self.checksums = None;
        self.overlay.clear();
    }

    /// Encodes the chunk's row: format u8, pg 8, version 16, unsynced u8, unit u32, record u64,
    /// written 32 bytes, then the checksums of the written blocks. Format 2 appends [`Layers::encode`].
    /// Formats 3 and 4 are 1 and 2 with [`Extent::encode_all`] after the checksums. Formats 6 and 8 are 2 and 4
    /// with [`Stripes`](super::erasure::stripes::Stripes) at the end.
    pub(super) fn encode_row(&self, pg: PgId) -> Vec<u8> {
        let mut out = Vec::with_capacity(70 + 4 * BLOCKS_PER_CHUNK as usize);
        let format = if self.layers.is_some() { LAYERED_ROW_FORMAT } else { ROW_FORMAT };
        let format = format + if self.stripes().is_some() { WITH_STRIPES } else { 0 };
        out.push(format + if self.is_scattered() { SCATTERED } else { 0 });
        pg.encode(&mut out);
        self.version.encode(&mut out);
        out.push(u8::from(self.unsynced));
        self.unit.map_or(u32::MAX, |unit| unit.0).encode(&mut out);
        self.record.encode(&mut out);
        self.written.0.iter().for_each(|word| word.encode(&mut out));
        if let Some(checksums) = &self.checksums {
            // Most chunks are full, and a checkpoint encodes hundreds in one turn of the event loop.
            if self.written.len() == checksums.len() {
                out.extend_from_slice(checksums.map(Checksum::to_le_bytes).as_flattened());
            } else {
                self.written.iter().for_each(|block| checksums[usize::from(block)].encode(&mut out));
            }
        }
        if self.is_scattered() {
            Extent::encode_all(&self.extents, &mut out);
        }
        if let Some(layers) = &self.layers {
            layers.encode(&mut out);
        }
        if let Some(stripes) = self.stripes() {
            stripes.encode(&mut out);
        }
        out
    }

    pub(super) fn decode_row(row: &[u8]) -> Result<(PgId, Self), CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        let has_stripes =
            [LAYERED_ROW_FORMAT, LAYERED_ROW_FORMAT + SCATTERED].contains(&format.wrapping_sub(WITH_STRIPES));
        let format = if has_stripes { format - WITH_STRIPES } else { format };
        if !(ROW_FORMAT..=LAYERED_ROW_FORMAT + SCATTERED).contains(&format) {
            return Err(CodecError::BadTag { what: "chunk row format", value: format.into() });
        }
        let pg = reader.get()?;
        let version = reader.get()?;
        let unsynced = reader.get::<u8>()? == 1;
        let unit: u32 = reader.get()?;
        let record = reader.get()?;
        let mut written = BlockSet::default();
        for word in &mut written.0 {
            *word = reader.get()?;
        }
        let mut checksums = None;
        if !written.is_empty() {
            let mut all = Box::new([Checksum::default(); BLOCKS_PER_CHUNK as usize]);
            let stored = reader.take(4 * written.len())?.as_chunks().0.iter().copied().map(Checksum::from_le_bytes);
            if written.len() == all.len() {
                all.iter_mut().zip(stored).for_each(|(checksum, stored)| *checksum = stored);
            } else {
                written.iter().zip(stored).for_each(|(block, stored)| all[usize::from(block)] = stored);
            }
            checksums = Some(all);
        }
        let (format, extents) = match format {
            ..=LAYERED_ROW_FORMAT => (format, Box::default()),
            _ => (format - SCATTERED, Extent::decode_all(&mut reader, BLOCKS_PER_CHUNK as usize)?.into()),
        };
        let mut layers = if format == LAYERED_ROW_FORMAT { Some(Box::new(Layers::decode(&mut reader)?)) } else { None };
        if has_stripes && let Some(layers) = &mut layers {
            layers.stripes = Some(Box::new(reader.get()?));
        }
        reader.finish()?;
        let unit = (unit != u32::MAX).then_some(UnitId(unit));
        let overlay = BTreeMap::new();
        Ok((pg, Self { exists: true, version, unsynced, unit, extents, written, checksums, overlay, record, layers }))
    }

    pub(super) const fn state(&self) -> ChunkState {
        ChunkState::of(self.exists, self.unsynced, self.version)
    }

    /// Lists the chunk's slots in packed units, by layer and block.
    pub(super) fn slots(&self) -> Vec<BlockSlot> {
        let layers = self.layers.iter().flat_map(|layers| &layers.all);
        let base = self.extents.iter().copied().flat_map(Extent::slots);
        base.chain(layers.flat_map(|layer| layer.mappings()).map(BlockMapping::slot)).collect()
    }

    /// Returns where each base layer block in `range` is: in memory, on disk, or a hole. A coded one is a hole.
    pub(super) fn sources(&self, range: BlockRange) -> Vec<BlockSource> {
        let checksum = |block: u16| self.checksums.as_ref().map_or(Checksum::default(), |all| all[usize::from(block)]);
        range
            .blocks()
            .map(|block| match self.overlay.get(&block) {
                Some(dirty) => BlockSource::Memory { data: dirty.data.clone(), checksum: checksum(block) },
                None if self.written.contains(block) => BlockSource::Disk { checksum: checksum(block) },
                None => BlockSource::Hole,
            })
            .collect()
    }
}

const ROW_FORMAT: u8 = 1;
const LAYERED_ROW_FORMAT: u8 = 2;
/// Added to the format of a row that has extents.
const SCATTERED: u8 = 2;
/// Added to the format of a layered row that has coded blocks or shards.
const WITH_STRIPES: u8 = 4;

pub(super) fn block_of(data: &Bytes, index: usize) -> Bytes {
    let block = BLOCK_SIZE as usize;
    data.slice(index * block..(index + 1) * block)
}

/// A change to a chunk that readers already see but that is not durable in the journal yet.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) ticket: Ticket,
    pub(super) record: Arc<Record>,
}

/// A chunk and its snapshot layers in memory: durable state plus pending changes.
#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) pg: PgId,
    pub(super) stable: Stable,
    /// Changes in submission order, which is also the order in which they are applied to `stable`.
    pub(super) pending: VecDeque<Pending>,
    /// Whether the chunk has a unit (1 MiB extent) allocated once all pending changes are applied.
    pub(super) claimed: bool,
    /// A direct write to the data area is in flight; later changes of this chunk wait in `blocked`.
    pub(super) placing: bool,
    pub(super) blocked: VecDeque<super::write_pipeline::Work>,
    /// The chunk's durable state (`stable`) with all pending changes applied. Kept only while a chunk with snapshot
    /// layers has pending changes.
    visible: Option<Box<Stable>>,
}

/// Where a read finds a block's bytes: in memory, on disk, or nowhere (a hole).
#[derive(Clone, Debug)]
pub(super) enum BlockSource {
    /// The block was never written, or was zeroed.
    Hole,
    /// The block's newest bytes are in memory.
    Memory { data: Bytes, checksum: Checksum },
    /// The block is on disk.
    Disk { checksum: Checksum },
}

impl BlockSource {
    pub(super) fn checksum(&self) -> Checksum {
        match self {
            Self::Hole => ChecksumKind::Crc32c.of_zeros(),
            Self::Memory { checksum, .. } | Self::Disk { checksum } => *checksum,
        }
    }
}

impl Chunk {
    pub(super) fn new(pg: PgId, stable: Stable) -> Self {
        let claimed = stable.has_base();
        Self { pg, stable, pending: VecDeque::new(), claimed, placing: false, blocked: VecDeque::new(), visible: None }
    }

    /// Appends a pending change, which makes it visible to reads.
    pub(super) fn push_pending(&mut self, pending: Pending) {
        if self.visible.is_none() && (self.stable.layers.is_some() || pending.record.upper.is_some()) {
            let mut shown = self.stable.clone();
            self.pending.iter().for_each(|earlier| shown.apply(&earlier.record, None, 0, &mut Vec::new()));
            self.visible = Some(Box::new(shown));
        }
        if let Some(shown) = &mut self.visible {
            shown.apply(&pending.record, None, 0, &mut Vec::new());
        }
        self.pending.push_back(pending);
    }

    /// Applies the oldest pending change, which has become durable, to `stable`. Returns its ticket.
    pub(super) fn apply_oldest(
        &mut self,
        placed: Option<UnitId>,
        number: u64,
        freed: &mut Vec<Freed>,
    ) -> Option<Ticket> {
        let Pending { ticket, record } = self.pending.pop_front()?;
        self.stable.apply(&record, placed, number, freed);
        if self.pending.is_empty() {
            self.visible = None;
        }
        Some(ticket)
    }

    /// Returns the chunk's state including pending changes if it has snapshot layers, and otherwise only its durable
    /// state.
    pub(super) fn visible(&self) -> &Stable {
        self.visible.as_deref().unwrap_or(&self.stable)
    }

    /// Returns the chunk's state including pending changes.
    pub(super) fn state(&self) -> ChunkState {
        let mut exists = self.stable.exists;
        let mut version = self.stable.version;
        let mut unsynced = self.stable.unsynced;
        for pending in &self.pending {
            match pending.record.kind {
                Kind::Write | Kind::Fix | Kind::SetVersion => {
                    exists = true;
                    version = pending.record.version;
                    unsynced = false;
                }
                Kind::MarkUnsynced => (exists, unsynced) = (true, true),
                Kind::Replace => {
                    exists = true;
                    version = pending.record.version;
                    unsynced = pending.record.runs.is_empty();
                }
                Kind::Remove => {
                    exists = false;
                    version = Version::ZERO;
                    unsynced = false;
                }
                Kind::Blocks | Kind::ReplaceOperations | Kind::DropPg => {}
            }
        }
        ChunkState::of(exists, unsynced, version)
    }

    /// Returns where each base layer block in `range` is (memory, disk or hole), including pending changes.
    pub(super) fn sources(&self, range: BlockRange) -> Vec<BlockSource> {
        if let Some(shown) = &self.visible {
            return shown.sources(range);
        }
        let mut sources = self.stable.sources(range);
        for pending in &self.pending {
            if pending.record.drops_content() {
                sources.fill(BlockSource::Hole);
            }
            for run in &pending.record.runs {
                let overlap =
                    range.blocks().start.max(run.blocks.first())..range.blocks().end.min(run.blocks.blocks().end);
                for block in overlap {
                    let index = usize::from(block - run.blocks.first());
                    sources[usize::from(block - range.first())] = match &run.data {
                        None => BlockSource::Hole,
                        Some(data) => {
                            BlockSource::Memory { data: block_of(data, index), checksum: run.checksums[index] }
                        }
                    };
                }
            }
        }
        sources
    }

    /// Whether `record`, applied after all pending changes, zeroes the last local blocks without covering the whole
    /// chunk.
    pub(super) fn is_emptied_by(&self, record: &Record) -> bool {
        if !self.claimed || record.runs.is_empty() || record.has_data() || record.empties_chunk() {
            return false;
        }
        let zeroed = |block: u16| record.runs.iter().any(|run| run.blocks.blocks().contains(&block));
        let sources = self.sources(BlockRange::WHOLE).into_iter();
        (0..).zip(sources).all(|(block, source)| matches!(source, BlockSource::Hole) || zeroed(block))
    }

    /// Frees the spare capacity of queues and maps, because most cached chunks are idle.
    pub(super) fn shrink_to_fit(&mut self) {
        if self.stable.overlay.is_empty() {
            // Replace the map: an emptied `BTreeMap` keeps a node of half a kilobyte.
            self.stable.overlay = BTreeMap::new();
        }
        if let Some(layers) = &mut self.stable.layers {
            layers.shrink_to_fit();
        }
        if self.pending.is_empty() && self.blocked.is_empty() {
            self.pending.shrink_to_fit();
            self.blocked.shrink_to_fit();
        }
    }

    /// Returns the chunk's state with all pending changes applied.
    pub(super) fn with_pending(&self) -> Cow<'_, Stable> {
        if self.visible.is_some() || self.pending.is_empty() {
            return Cow::Borrowed(self.visible());
        }
        let mut all = self.stable.clone();
        self.pending.iter().for_each(|pending| all.apply(&pending.record, None, 0, &mut Vec::new()));
        Cow::Owned(all)
    }

    /// Whether the chunk was removed and has no pending changes, so that its entry can be dropped.
    pub(super) fn is_removed(&self) -> bool {
        !self.stable.exists && self.pending.is_empty()
    }
}

/// Concatenates the blocks' bytes. Holes and blocks that are on disk come out as zeros.
pub(super) fn assemble(sources: &[BlockSource]) -> Bytes {
    match sources {
        [BlockSource::Memory { data, .. }] => data.clone(),
        all if all.iter().all(|source| matches!(source, BlockSource::Hole)) => zeros(all.len() * BLOCK_SIZE as usize),
        all => {
            let mut out = Vec::with_capacity(all.len() * BLOCK_SIZE as usize);
            for source in all {
                match source {
                    BlockSource::Memory { data, .. } => out.extend_from_slice(data),
                    BlockSource::Hole | BlockSource::Disk { .. } => out.resize(out.len() + BLOCK_SIZE as usize, 0),
                }
            }
            Bytes::from(out)
        }
    }
}

/// Encodes a chunk's key in the metadata database, big-endian so that a volume tree's chunks are adjacent.
pub(super) fn row_key(chunk: ChunkId) -> Vec<u8> {
    let mut key = Vec::with_capacity(20);
    key.extend_from_slice(&chunk.vtree.0.to_be_bytes());
    key.extend_from_slice(&chunk.layer.0.to_be_bytes());
    key.extend_from_slice(&chunk.index.0.to_be_bytes());
    key
}

/// The inverse of [`row_key`].
pub(super) fn chunk_of_key(key: &[u8]) -> Option<ChunkId> {
    let (vtree, rest) = key.split_first_chunk()?;
    let (layer, index) = rest.split_first_chunk()?;
    Some(ChunkId {
        vtree: VtreeId(u64::from_be_bytes(*vtree)),
        layer: LayerId(u32::from_be_bytes(*layer)),
        index: ChunkIndex(u64::from_be_bytes(index.try_into().ok()?)),
    })
}
