//! Changes of layers above 0, and their merging.
//!
//! A change names a chunk: tree, layer and index. The place, which is the chunk of layer 0, has the version, the state and the order of
//! all its layers (L8). Merging changes nothing that a volume sees, so each copy does it by itself, one record for a place (L11).

use std::ops::Bound;

use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, ChunkIndex, LayerId, PgId, VtreeId},
    tree::{Counts, Merge, Tree, View},
};

use super::{
    Store,
    blocks::BlockSet,
    chunk::{Chunk, Stable},
    error::ApplyError,
    layers::{Held, Spot},
    record::{Above, Kind, LARGE_BLOCKS, Record},
    types::{BlockRange, ChunkState, Fix, Lane, LayerRun, OrderedWrite, Run, Ticket},
};

/// A large run gets a free unit instead of scattered holes while clients have more than 1/n of the units left.
const CONTIGUOUS_ABOVE: usize = 16;

/// What a living layer has of a place, whatever it was merged from: equal on copies that are equal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayerSums {
    /// Which; one that the tree does not know yet has its own number.
    pub layer: LayerId,
    /// Blocks with data, a bit each.
    pub written: [u64; BLOCK_WORDS],
    /// Zeros that hide data below.
    pub zeroed: [u64; BLOCK_WORDS],
    /// CRC32C of the written blocks.
    pub sums: Vec<u32>,
}

/// The chunk that has what all layers of a MiB share.
pub(super) const fn place_of(chunk: ChunkId) -> ChunkId {
    ChunkId { layer: LayerId(0), ..chunk }
}

impl Record {
    /// Adds what a layer gets.
    pub(super) fn put(&mut self, change: LayerRun) {
        if change.layer == LayerId(0) {
            self.runs.push(change.run);
        } else {
            self.above.get_or_insert_default().runs.push(change);
        }
    }

    /// Adds what the layer of this chunk gets. Where nothing is below, zeros are nothing.
    pub(super) fn write(&mut self, chunk: ChunkId, run: Run, below: &BlockSet) {
        let layer = chunk.layer;
        if layer == LayerId(0) {
            self.runs = vec![run];
            return;
        }
        let hides = |block| below.contains(block);
        let mut blocks = run.blocks.blocks().peekable();
        if run.data.is_some() || blocks.clone().all(hides) {
            return self.put(LayerRun { layer, run, hides: true });
        }
        while let Some(first) = blocks.next() {
            let mut count = 1;
            while blocks.next_if(|block| hides(*block) == hides(first)).is_some() {
                count += 1;
            }
            let blocks = BlockRange::new(first, count).expect("a part of the run");
            self.put(LayerRun { layer, run: Run::zeros(blocks), hides: hides(first) });
        }
    }
}

impl Store {
    /// [`Self::apply`] for a volume with layers, whose head has this view: zeros over nothing leave no note, however often a file
    /// system trims what it does not use.
    ///
    /// # Errors
    /// Nothing has changed then.
    pub fn apply_through(&mut self, write: OrderedWrite, view: &View) -> Result<Ticket, ApplyError> {
        if write.run.data.is_some() || write.chunk.layer == LayerId(0) {
            return self.apply(write);
        }
        let entry = self.chunks.get(&place_of(write.chunk));
        let below = entry.map(|entry| entry.with_pending().written_below(view, write.chunk.layer, write.chunk.index));
        let below = below.unwrap_or(BlockSet::EMPTY);
        self.apply_over(write, &below)
    }

    /// [`Self::fix_chunk`] for a place with layers: `above` has what differs in those above 0.
    ///
    /// # Errors
    /// Nothing has changed then.
    pub fn fix_place(&mut self, fix: Fix, above: Vec<LayerRun>) -> Result<Ticket, ApplyError> {
        self.chunk_state(fix.pg, fix.chunk)?;
        let kind = if fix.version.is_some() { Kind::Fix } else { Kind::Remove };
        let mut record = Record::new(kind, fix.pg, fix.chunk);
        if let Some(version) = fix.version {
            record.version = version;
            record.runs = fix.runs;
            above.into_iter().for_each(|change| record.put(change));
        }
        record.operations.entries = fix.operations;
        self.submit(record, Lane::Replication)
    }

    /// [`Self::write_blocks`] for any layers of an unsynced place.
    ///
    /// # Errors
    /// Nothing has changed then.
    pub fn write_layers(&mut self, pg: PgId, place: ChunkId, runs: Vec<LayerRun>) -> Result<Ticket, ApplyError> {
        if self.chunk_state(pg, place)? != ChunkState::Unsynced {
            return Err(ApplyError::WrongState { chunk: place, needs: "unsynced" });
        }
        let mut record = Record::new(Kind::Blocks, pg, place);
        runs.into_iter().for_each(|change| record.put(change));
        self.submit(record, Lane::Replication)
    }

    /// Whether these blocks of a chunk can be written without room for more (S4).
    pub fn has_room(&self, chunk: ChunkId, range: BlockRange) -> bool {
        let Some(entry) = self.chunks.get(&place_of(chunk)) else { return false };
        if chunk.layer == LayerId(0) {
            return entry.claimed;
        }
        let layer = entry.shown().layers.as_ref().and_then(|layers| layers.find(chunk.layer));
        layer.is_some_and(|layer| range.blocks().all(|block| layer.find(block).is_some()))
    }

    /// Promises room for so many blocks of layers above 0, if more than `keep` units stay untouched. Each write asks for itself and
    /// takes the promise back when it is applied or given up (L14). Not persisted.
    pub fn reserve_blocks(&mut self, pg: PgId, blocks: usize, keep: usize) -> bool {
        let more = self.packed.units_owed(blocks).saturating_sub(self.space.promised);
        if more > 0 && self.space.available() < more + keep {
            return false;
        }
        self.packed.promise(pg, blocks);
        self.balance();
        true
    }

    /// Takes back a promise of [`Self::reserve_blocks`]; none: all of the group.
    pub fn release_blocks(&mut self, pg: PgId, blocks: Option<usize>) {
        self.packed.release(pg, blocks);
        self.balance();
    }

    /// What is promised and not free in packed units needs free ones.
    pub(super) const fn balance(&mut self) {
        self.space.promised = self.packed.units_owed(0);
    }

    /// Merges what counts as one by these trees, in the next places after this one. Looks at `most` of them; returns the last one, or
    /// none at the end. The trees must be known to all servers (L11). Places that are being filled are left alone, and those that `stays`
    /// names.
    ///
    /// # Errors
    /// Only when the store is poisoned.
    pub fn merge_some<'a>(
        &mut self,
        trees: impl Fn(VtreeId) -> Option<&'a Tree>,
        stays: impl Fn(PgId, ChunkId) -> bool,
        after: Option<ChunkId>,
        most: usize,
    ) -> Result<Option<ChunkId>, ApplyError> {
        let (mut last, mut looked) = (after, 0);
        while looked < most {
            let from = last.map_or(Bound::Unbounded, Bound::Excluded);
            let Some((id, entry)) = self.chunks.range((from, Bound::Unbounded)).next() else { return Ok(None) };
            let Some(tree) = trees(id.vtree).filter(|tree| !tree.gone.is_empty()) else {
                // There may be a million places of it.
                last = Some(ChunkId { vtree: id.vtree, layer: LayerId(u32::MAX), index: ChunkIndex(u64::MAX) });
                continue;
            };
            (last, looked) = (Some(*id), looked + 1);
            let dropping = self.pgs.get(&entry.pg).is_some_and(|pg| pg.dropping);
            let merges = merges(tree, entry.shown(), id.index);
            // What is pending in layer 0 may still go to another unit.
            let moves = merges.iter().any(|merge| merge.from == LayerId(0)) && !entry.pending.is_empty();
            if merges.is_empty()
                || moves
                || dropping
                || stays(entry.pg, *id)
                || !matches!(entry.state(), ChunkState::At(_))
            {
                continue;
            }
            let mut record = Record::new(Kind::Blocks, entry.pg, *id);
            record.above = Some(Box::new(Above { merges, ..Above::default() }));
            self.submit(record, Lane::Replication)?;
        }
        Ok(last)
    }

    /// What the living layers of a place have, as after every change asked for so far.
    pub fn sums(&self, place: ChunkId, tree: &Tree) -> Vec<LayerSums> {
        let Some(entry) = self.chunks.get(&place) else { return Vec::new() };
        let mut all = entry.with_pending();
        let merges = merges(tree, &all, place.index);
        if !merges.is_empty() {
            let mut record = Record::new(Kind::Blocks, entry.pg, place);
            record.above = Some(Box::new(Above { merges, ..Above::default() }));
            all.fold(&record, None, 0, &mut Vec::new());
        }
        let living = |layer| match tree.counts(layer) {
            Counts::As(living) => living,
            Counts::OfNobody | Counts::Newer => layer,
        };
        let base = all.checksums.iter().map(|checksums| LayerSums {
            layer: living(LayerId(0)),
            written: all.written.0,
            zeroed: [0; BLOCK_WORDS],
            sums: all.written.iter().map(|block| checksums[usize::from(block)]).collect(),
        });
        let above = all.layers.iter().flat_map(|layers| &layers.all).map(|layer| {
            let living = living(layer.number);
            // Copies that merged at other times may have more notes: only those count that hide something.
            // Of a layer that the tree does not know yet nobody can say what it hides: all of them count.
            let mut zeroed = layer.zeroed;
            if tree.counts(layer.number) != Counts::Newer {
                zeroed.intersect(&all.written_below(&tree.view(living), layer.number, place.index));
            }
            let sums = layer.held().iter().map(|held| held.checksum).collect();
            LayerSums { layer: living, written: layer.written().0, zeroed: zeroed.0, sums }
        });
        let says = |sums: &LayerSums| (sums.written, sums.zeroed) != ([0; BLOCK_WORDS], [0; BLOCK_WORDS]);
        let mut sums: Vec<_> = base.chain(above).filter(says).collect();
        sums.sort_unstable_by_key(|sums| sums.layer);
        sums
    }

    /// The layers that a place has, in rising order, as after every change asked for so far.
    pub fn layers_of(&self, place: ChunkId) -> Vec<LayerId> {
        let Some(entry) = self.chunks.get(&place) else { return Vec::new() };
        let all = entry.with_pending();
        let base = (!all.written.is_empty()).then_some(LayerId(0));
        base.into_iter().chain(all.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number)).collect()
    }

    /// Which layer has the bytes that are seen of a block, and their checksum; none: it is zeros.
    pub fn holder(&self, view: &View, place: ChunkId, block: u16) -> Option<(LayerId, u32)> {
        let all = self.chunks.get(&place)?.with_pending();
        let sees = |layer| block < view.blocks(layer, place.index);
        let mut above = all.layers.iter().flat_map(|layers| layers.all.iter().rev()).filter(|layer| sees(layer.number));
        if let Some(layer) = above.find(|layer| layer.zeroed.contains(block) || layer.find(block).is_some()) {
            return Some((layer.number, layer.find(block)?.checksum));
        }
        let here = all.written.contains(block) && sees(LayerId(0));
        Some((LayerId(0), all.checksums.filter(|_| here)?[usize::from(block)]))
    }

    /// Gives each block of a layer above 0 its spot: the one that it has, or a free one. Returns those that were free (S4).
    pub(super) fn find_spots(&mut self, record: &mut Record) -> Result<Vec<Spot>, ApplyError> {
        let Some(above) = record.above.as_mut().filter(|above| above.spots.is_empty()) else { return Ok(Vec::new()) };
        let no_space = ApplyError::NoSpace { device: self.superblock.uuid };
        let layers = self.chunks.get(&record.chunk).and_then(|entry| entry.shown().layers.as_ref());
        let known = |layer| layers.and_then(|layers| layers.find(layer));
        let data = above.runs.iter().filter(|change| change.run.data.is_some());
        let spots: Vec<_> = data
            .flat_map(|change| {
                let layer = known(change.layer);
                change.run.blocks.blocks().map(move |block| layer?.find(block).map(Held::spot))
            })
            .collect();
        let missing = spots.iter().filter(|spot| spot.is_none()).count();
        let owed = self.packed.units_owed(missing).saturating_sub(self.space.promised);
        if missing > 0 && owed > self.space.available() {
            return Err(no_space);
        }
        // Some may be promised ones: what they were promised for fits into what is left.
        self.space.promised = 0;
        while self.packed.count() < missing {
            // What is reserved for layer 0 is not for others.
            let chunk = ChunkId { layer: LayerId(u32::MAX), ..record.chunk };
            let Some(unit) = self.space.take(record.pg, chunk) else {
                self.balance();
                return Err(no_space);
            };
            self.packed.add(unit);
        }
        self.balance();
        if missing >= LARGE_BLOCKS && missing == spots.len() && above.runs.len() == 1 {
            let mut stretch = self.packed.take_stretch(missing);
            if stretch.is_empty()
                && !self.space.is_below(CONTIGUOUS_ABOVE)
                && let Some(unit) = self.space.take_spare()
            {
                self.packed.add(unit);
                stretch = self.packed.take_stretch(missing);
            }
            if !stretch.is_empty() {
                (above.spots, above.is_stretch) = (stretch.clone(), true);
                self.balance();
                return Ok(stretch);
            }
        }
        let mut fresh = Vec::with_capacity(missing);
        for spot in spots {
            let spot = spot.or_else(|| {
                let spot = self.packed.take()?;
                fresh.push(spot);
                Some(spot)
            });
            above.spots.extend(spot);
        }
        self.balance();
        Ok(fresh)
    }

    /// The change that they were for is refused.
    pub(super) fn return_spots(&mut self, spots: Vec<Spot>) {
        for spot in spots {
            if self.packed.give_back(spot.unit, &spot.alone()) {
                self.space.give_back(spot.unit, false);
            }
        }
        self.balance();
    }
}

impl Chunk {
    /// With everything pending done.
    fn with_pending(&self) -> Stable {
        let mut all = self.shown().clone();
        if !self.is_shown() {
            self.pending.iter().for_each(|pending| all.fold(&pending.record, None, 0, &mut Vec::new()));
        }
        all
    }
}

impl Stable {
    /// Blocks with data that a volume would see if it had nothing in this layer and those above it.
    fn written_below(&self, view: &View, layer: LayerId, index: ChunkIndex) -> BlockSet {
        let seen = |layer| BlockRange::new(0, view.blocks(layer, index)).map_or(BlockSet::EMPTY, BlockSet::of);
        let mut below = self.written;
        below.intersect(&seen(LayerId(0)));
        let layers = self.layers.iter().flat_map(|layers| &layers.all);
        for lower in layers.take_while(|lower| lower.number < layer) {
            let (mut written, mut zeroed) = (lower.written(), lower.zeroed);
            written.intersect(&seen(lower.number));
            zeroed.intersect(&seen(lower.number));
            below.intersect(&zeroed.others());
            below.add(&written);
        }
        below
    }
}

/// All that is to be done about a place.
fn merges(tree: &Tree, stable: &Stable, index: ChunkIndex) -> Vec<Merge> {
    let base = (!stable.written.is_empty()).then_some(LayerId(0));
    let above = stable.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number);
    let mut present: Vec<_> = base.into_iter().chain(above).collect();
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
