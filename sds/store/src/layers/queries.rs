//! Queries on chunk stacks that need only their rows: the blocks that volumes see and allocate, the differences between
//! two volumes, and whether layers need merging.
//!
//! Results may omit changes to layer 0 that are not durable yet. Closed layers have no such changes.

use std::{borrow::Cow, collections::HashMap};

use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId, PgId},
    layer_tree::{LayerResolution, Tree, View},
    pb::VolumeCensus,
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

use crate::{
    Store, block_bitmap::BlockSet, chunk::Stable, chunk_table::paging::Row, error::RowError, types::BlockRange,
};

/// A chunk stack: all layers of one 1 MiB range of a snapshot tree.
#[derive(Clone, Debug)]
pub struct ChunkStack<'a> {
    /// The id of the chunk stack, which is that of its base layer (layer 0) chunk.
    pub id: ChunkId,
    /// The placement group that holds this chunk with all its snapshot layers.
    pub pg: PgId,
    stable: Cow<'a, Stable>,
}

/// Accumulates one volume's space usage over the chunks passed to [`ChunkStack::add_usage`].
#[derive(Clone, Debug)]
pub struct VolumeAccumulator {
    pub(super) view: View,
    /// Whether the volume whose space usage is being counted is a read-only snapshot.
    pub(super) frozen: bool,
    pub(super) deletion: Deletion,
    /// The data blocks visible to the volume in the chunks that usage accounting has scanned so far.
    pub blocks: u64,
    /// The volume's share of the space of the chunks that usage accounting has scanned so far.
    pub space: VolumeCensus,
}

/// What [`Tree::retire_unused`] would do to the live snapshot layers if one volume were deleted.
#[derive(Clone, Debug, Default)]
pub(super) struct Deletion {
    /// The snapshot layer that no volume would reference if this volume were deleted.
    pub(super) dropped: Option<LayerId>,
    /// The two snapshot layers that would merge after the deletion, lower into upper, and the upper one's view.
    pub(super) merged: Option<([LayerId; 2], View)>,
}

/// The written and zeroed blocks of one snapshot layer of a chunk.
struct LayerBitmaps {
    layer: LayerId,
    written: BlockSet,
    zeroed: BlockSet,
}

impl VolumeAccumulator {
    /// Creates a space usage accumulator for each volume of a snapshot tree, given as (head layer, whether it is
    /// read-only).
    pub fn all(tree: &Tree, volumes: &[(LayerId, bool)]) -> Vec<Self> {
        let mut users: HashMap<LayerId, usize> = HashMap::new();
        volumes.iter().for_each(|(head, _)| *users.entry(*head).or_default() += 1);
        let mut above: HashMap<Option<LayerId>, Vec<LayerId>> = HashMap::new();
        tree.live.iter().for_each(|node| above.entry(node.below).or_default().push(node.layer));
        let above = |layer: LayerId| above.get(&Some(layer)).map_or(&[][..], Vec::as_slice);
        let merge = |lower: LayerId, upper: LayerId| ([lower, upper], tree.view(upper));
        let deletion = |head: LayerId| match above(head) {
            _ if users.get(&head) != Some(&1) => Deletion::default(),
            [] => {
                // A snapshot layer with two children that is no volume's head exists only for those two branches.
                let fork = tree.parent(head).filter(|below| !users.contains_key(below) && above(*below).len() == 2);
                let merged =
                    fork.and_then(|fork| Some(merge(fork, *above(fork).iter().find(|other| **other != head)?)));
                Deletion { dropped: Some(head), merged }
            }
            [upper] => Deletion { dropped: None, merged: Some(merge(head, *upper)) },
            _ => Deletion::default(),
        };
        let accumulator = |&(head, frozen): &(LayerId, bool)| Self {
            view: tree.view(head),
            frozen,
            deletion: deletion(head),
            blocks: 0,
            space: VolumeCensus::default(),
        };
        volumes.iter().map(accumulator).collect()
    }
}

impl Store {
    /// Returns the chunk `id` with all its snapshot layers, if the store has it.
    ///
    /// # Errors
    /// If the chunk's row cannot be read.
    pub fn stack(&self, id: ChunkId) -> Result<Option<ChunkStack<'_>>, RowError> {
        Ok(self.row(id)?.filter(|row| !row.is_removed()).map(|row| match row {
            Row::Cached(chunk) => ChunkStack { id, pg: chunk.pg, stable: Cow::Borrowed(chunk.visible()) },
            Row::Read(chunk) => ChunkStack { id, pg: chunk.pg, stable: Cow::Owned(chunk.stable) },
        }))
    }
}

impl ChunkStack<'_> {
    /// Returns the number of blocks with data in all snapshot layers of this chunk, local or coded.
    pub fn blocks(&self) -> u64 {
        let above = self.stable.layers.iter().flat_map(|layers| &layers.all);
        let coded: usize = self.stable.coded().iter().map(|run| run.coded.checksums.len()).sum();
        (self.stable.written.len() + above.map(|layer| layer.mappings().len()).sum::<usize>() + coded) as u64
    }

    /// Returns the device blocks allocated to this chunk and its snapshot layers. The base layer occupies a whole MiB,
    /// however little of it is written. A coded block counts as one.
    pub fn allocated_blocks(&self) -> u64 {
        self.blocks() + self.unwritten_blocks()
    }

    /// Returns the snapshot layers present in this chunk, in ascending order.
    pub fn layers(&self) -> impl Iterator<Item = LayerId> {
        let base = (!self.stable.base_data().is_empty()).then_some(LayerId(0));
        base.into_iter().chain(self.stable.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number))
    }

    /// Returns the zero markers of each stored layer, including those that hide nothing.
    pub fn zero_markers(&self) -> impl Iterator<Item = (LayerId, [u64; BLOCK_WORDS])> {
        let layers = self.stable.layers.iter().flat_map(|layers| &layers.all);
        layers.filter(|layer| !layer.zeroed.is_empty()).map(|layer| (layer.number, layer.zeroed.0))
    }

    /// Returns whether this chunk still has separate snapshot layers that `tree` allows to be merged.
    pub fn is_unmerged(&self, tree: &Tree) -> bool {
        !tree.retired.is_empty() && tree.next_merge(&self.layers().collect::<Vec<_>>(), self.id.index).is_some()
    }

    /// Adds this chunk stack to the usage of each volume of its tree. Each allocated block is charged to the first
    /// volume that sees it. Returns the number of blocks that no writable volume sees.
    pub fn add_usage(&self, tree: &Tree, accumulators: &mut [VolumeAccumulator]) -> u64 {
        let bitmaps = self.bitmaps();
        let resolved: Vec<LayerResolution> = bitmaps.iter().map(|bitmaps| tree.resolve(bitmaps.layer)).collect();
        let mut in_use = vec![BlockSet::EMPTY; bitmaps.len()];
        let mut charged = vec![BlockSet::EMPTY; bitmaps.len()];
        let mut first_of_base = None;
        let mut first = None;
        for (index, VolumeAccumulator { view, frozen, deletion, blocks, space }) in accumulators.iter_mut().enumerate()
        {
            for (at, seen) in self.visible(&bitmaps, view).enumerate().filter(|(_, seen)| !seen.is_empty()) {
                *blocks += seen.len() as u64;
                space.standalone_blocks += seen.len() as u64;
                let before = charged[at].len();
                charged[at].add(&seen);
                space.allocated_blocks += (charged[at].len() - before) as u64;
                if !*frozen {
                    in_use[at].add(&seen);
                }
                first.get_or_insert(index);
                if bitmaps[at].layer == LayerId(0) {
                    first_of_base.get_or_insert(index);
                    space.standalone_blocks += self.unwritten_blocks();
                }
            }
            space.reclaimable_blocks += self.freed_by(deletion, &bitmaps, &resolved);
        }
        let total = |sets: &[BlockSet]| sets.iter().map(|blocks| blocks.len() as u64).sum::<u64>();
        // Charge blocks that no volume sees to one volume anyway: the unwritten part of the base layer's MiB, and
        // blocks overwritten in every branch of the snapshot tree.
        if let Some(accumulator) = accumulators.get_mut(first_of_base.or(first).unwrap_or(0)) {
            accumulator.space.allocated_blocks += self.allocated_blocks() - total(&charged);
        }
        self.blocks() - total(&in_use)
    }

    /// Returns the chunk's first block at or after `from` that has data for a volume with this `view`.
    pub fn first_data(&self, view: &View, from: u16) -> Option<u16> {
        let bitmaps = self.bitmaps();
        let data = self.visible(&bitmaps, view).filter(|seen| !seen.is_empty());
        data.filter_map(|seen| seen.iter().find(|block| *block >= from)).min()
    }

    /// Returns a bitmap of the blocks that two volumes, given by their views, read from different snapshot layers.
    pub fn differences(&self, one: &View, other: &View) -> [u64; BLOCK_WORDS] {
        let bitmaps = self.bitmaps();
        let both = self.visible(&bitmaps, one).zip(self.visible(&bitmaps, other));
        both.fold([0; BLOCK_WORDS], |all, (one, other)| std::array::from_fn(|at| all[at] | (one.0[at] ^ other.0[at])))
    }

    fn unwritten_blocks(&self) -> u64 {
        let has_unit = self.stable.has_base();
        if has_unit { u64::from(BLOCKS_PER_CHUNK) - self.stable.written.len() as u64 } else { 0 }
    }

    /// Returns the number of blocks that merging snapshot layers would free after a volume's deletion. `resolved` maps
    /// each layer of `bitmaps` to its live layer.
    fn freed_by(&self, deletion: &Deletion, bitmaps: &[LayerBitmaps], resolved: &[LayerResolution]) -> u64 {
        let mut freed = 0;
        let mut covered = BlockSet::EMPTY;
        for (bitmaps, resolved) in bitmaps.iter().zip(resolved) {
            let LayerResolution::Live(resolved) = resolved else { continue };
            let mut kept = match &deletion.merged {
                _ if deletion.dropped == Some(*resolved) => BlockSet::EMPTY,
                Some((layers, view)) if layers.contains(resolved) => {
                    let visible = BlockRange::new(0, view.blocks(bitmaps.layer, self.id.index));
                    let mut kept = match visible {
                        Some(range) if range.is_whole() => BlockSet::EMPTY.complement(),
                        Some(range) => BlockSet::from_range(range),
                        None => BlockSet::EMPTY,
                    };
                    kept.intersect(&covered.complement());
                    covered.add(&bitmaps.written);
                    covered.add(&bitmaps.zeroed);
                    kept
                }
                Some(_) | None => continue,
            };
            // Merging the base layer also frees the unwritten part of its 1 MiB unit, which becomes a shared (packed)
            // one.
            if bitmaps.layer == LayerId(0) && !kept.complement().is_empty() {
                freed += self.unwritten_blocks();
            }
            kept.intersect(&bitmaps.written);
            freed += (bitmaps.written.len() - kept.len()) as u64;
        }
        freed
    }

    /// Returns the written and zeroed blocks of each snapshot layer of this chunk, newest first.
    fn bitmaps(&self) -> Vec<LayerBitmaps> {
        let above = self.stable.layers.iter().flat_map(|layers| layers.all.iter().rev());
        let above = above.map(|layer| (layer.number, layer.written(), layer.zeroed));
        let with_coded = |(layer, mut written, zeroed): (LayerId, BlockSet, BlockSet)| {
            written.add(&self.stable.coded_in(layer));
            LayerBitmaps { layer, written, zeroed }
        };
        above.chain([(LayerId(0), self.stable.written, BlockSet::EMPTY)]).map(with_coded).collect()
    }

    /// For each snapshot layer, the blocks that a volume with this `view` reads from it.
    fn visible(&self, bitmaps: &[LayerBitmaps], view: &View) -> impl Iterator<Item = BlockSet> {
        let mut uncovered = BlockSet::EMPTY.complement();
        bitmaps.iter().map(move |bitmaps| {
            let Some(range) = BlockRange::new(0, view.blocks(bitmaps.layer, self.id.index)) else {
                return BlockSet::EMPTY;
            };
            if !range.is_whole() {
                // A volume size limit that hides part of this snapshot layer hides the same part of all lower layers.
                uncovered.intersect(&BlockSet::from_range(range));
            }
            let mut seen = bitmaps.written;
            seen.intersect(&uncovered);
            uncovered.intersect(&bitmaps.written.complement());
            uncovered.intersect(&bitmaps.zeroed.complement());
            seen
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pflex_proto::{ids::ByteOffset, sizes_and_chunk_to_pg::BLOCK_SIZE};
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        journal::record::{Kind, Record, UnitId, UpperChanges},
        layers::BlockSlot,
        types::{LayerRun, Run},
    };

    /// A test fixture: one chunk with snapshot layers, its snapshot tree, and each volume's (head layer, whether it is
    /// read-only).
    #[derive(Clone, Default)]
    struct Fixture {
        stable: Stable,
        tree: Tree,
        volumes: Vec<(LayerId, bool)>,
    }

    impl Fixture {
        fn stack(&self) -> ChunkStack<'_> {
            ChunkStack { id: ChunkId::default(), pg: PgId::default(), stable: Cow::Borrowed(&self.stable) }
        }

        fn apply(&mut self, runs: Vec<Run>, above: Option<UpperChanges>) {
            let mut record = Record::new(Kind::Blocks, PgId::default(), ChunkId::default());
            record.runs = runs;
            record.unit = Some(UnitId(0));
            record.upper = above.map(Box::new);
            self.stable.apply(&record, None, 0, &mut Vec::new());
        }

        fn write(&mut self, layer: LayerId, blocks: BlockRange, is_trim: bool) {
            let data = crate::block_bitmap::zeros(blocks.bytes());
            let checksums = crate::zero_checksums(blocks.count().into());
            let run = if is_trim { Run::zeros(blocks) } else { Run { blocks, data: Some(data), checksums } };
            if layer == LayerId(0) {
                return self.apply(vec![run], None);
            }
            let slots = blocks.blocks().map(|at| BlockSlot { unit: UnitId(layer.0), at: at as u8 }).collect();
            self.apply(
                Vec::new(),
                Some(UpperChanges {
                    runs: vec![LayerRun { layer, run, is_zero_marker: true }],
                    slots,
                    ..UpperChanges::default()
                }),
            );
        }

        fn merge_all(&mut self) {
            self.tree.retire_unused(&self.volumes.iter().map(|(head, _)| *head).collect::<BTreeSet<_>>());
            while let Some(merge) = self.tree.next_merge(&self.stack().layers().collect::<Vec<_>>(), Default::default())
            {
                self.apply(Vec::new(), Some(UpperChanges { merges: vec![merge], ..UpperChanges::default() }));
            }
        }

        fn step(&mut self, random: &mut StdRng) {
            let at = random.random_range(0..self.volumes.len());
            let (head, frozen) = self.volumes[at];
            let first = random.random_range(0..12);
            match (random.random_range(0..10), frozen) {
                (kind @ 0..6, false) => {
                    self.write(head, BlockRange::new(first, random.random_range(1..6)).unwrap(), kind == 0)
                }
                (6..9, false) => {
                    self.volumes[at].0 = self.tree.add_layer(head).unwrap();
                    self.volumes.push((head, true));
                }
                (9, false) => {
                    self.volumes[at].0 = self.tree.add_layer(head).unwrap();
                    self.tree.shrink(self.volumes[at].0, ByteOffset(u64::from(first) * u64::from(BLOCK_SIZE))).unwrap();
                }
                (0..3, true) => self.volumes.push((self.tree.add_layer(head).unwrap(), false)),
                (3..6, true) if self.volumes.len() > 1 => drop(self.volumes.remove(at)),
                _ => {}
            }
            self.merge_all();
        }
    }

    #[test]
    fn volume_usage_adds_up_to_the_stack_and_a_deletion_frees_what_was_predicted() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut fixture = Fixture { volumes: vec![(LayerId(0), false)], ..Fixture::default() };
            fixture.write(LayerId(0), BlockRange::new(0, 20).unwrap(), false);
            for step in 0..25 {
                fixture.step(&mut random);
                let mut accumulators = VolumeAccumulator::all(&fixture.tree, &fixture.volumes);
                assert!(!accumulators.is_empty(), "the fixture always has a volume");
                fixture.stack().add_usage(&fixture.tree, &mut accumulators);
                let allocated = fixture.stack().allocated_blocks();
                assert_eq!(
                    accumulators.iter().map(|accumulator| accumulator.space.allocated_blocks).sum::<u64>(),
                    allocated
                );
                for (at, accumulator) in accumulators.iter().enumerate() {
                    let mut after = fixture.clone();
                    after.volumes.remove(at);
                    after.merge_all();
                    let freed = allocated - after.stack().allocated_blocks();
                    assert_eq!(accumulator.space.reclaimable_blocks, freed, "seed {seed}, step {step}, volume {at}");
                }
            }
        }
    }
}
