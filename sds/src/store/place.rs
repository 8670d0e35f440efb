//! Queries on chunk stacks that need no disk IO: the blocks that volumes see and allocate, the differences between two
//! volumes, and whether layers need merging.
//!
//! Results may omit changes to layer 0 that are not durable yet. Closed layers have no such changes.

use std::{collections::HashMap, ops::Bound};

use pflex_proto::{
    data::BLOCK_WORDS,
    geometry::BLOCKS_PER_CHUNK,
    ids::{ChunkId, LayerId, PgId, VtreeId},
    pb::VolumeCensus,
    tree::{Counts, Tree, View},
};

use super::{Store, blocks::BlockSet, chunk::Stable, types::BlockRange};

/// A chunk stack: all layers of one 1 MiB range of a snapshot tree.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The chunk of layer 0.
    pub id: ChunkId,
    /// Its placement group.
    pub pg: PgId,
    stable: &'a Stable,
}

/// Per-volume accumulator for [`Place::count`].
#[derive(Clone, Debug)]
pub struct Viewer {
    view: View,
    /// Whether the volume is a read-only snapshot.
    frozen: bool,
    deletion: Deletion,
    /// The data blocks visible to the volume in the chunk stacks counted so far.
    pub blocks: u64,
    /// The volume's share of the space of those chunk stacks.
    pub space: VolumeCensus,
}

/// What [`Tree::settle`] would do to the living layers if one volume were deleted.
#[derive(Clone, Debug, Default)]
struct Deletion {
    /// The layer that no volume would reference.
    dropped: Option<LayerId>,
    /// The lower layer would merge into the upper one, whose view this is.
    merged: Option<([LayerId; 2], View)>,
}

/// The written and zeroed blocks of one layer.
struct Said {
    layer: LayerId,
    written: BlockSet,
    zeroed: BlockSet,
}

impl Viewer {
    /// Creates an accumulator for each volume of a tree, given as (head layer, frozen).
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
                // A fork that no volume has as its head exists only for its two branches.
                let fork = tree.below(head).filter(|below| !users.contains_key(below) && above(*below).len() == 2);
                let merged =
                    fork.and_then(|fork| Some(merge(fork, *above(fork).iter().find(|other| **other != head)?)));
                Deletion { dropped: Some(head), merged }
            }
            [upper] => Deletion { dropped: None, merged: Some(merge(head, *upper)) },
            _ => Deletion::default(),
        };
        let viewer = |&(head, frozen): &(LayerId, bool)| Self {
            view: tree.view(head),
            frozen,
            deletion: deletion(head),
            blocks: 0,
            space: VolumeCensus::default(),
        };
        volumes.iter().map(viewer).collect()
    }
}

impl Store {
    /// Iterates over the chunk stacks starting at `from`, ordered by tree and offset.
    pub fn places(&self, from: Bound<ChunkId>) -> impl Iterator<Item = Place<'_>> {
        let entries = self.chunks.range((from, Bound::Unbounded));
        entries.map(|(id, entry)| Place { id: *id, pg: entry.pg, stable: entry.shown() })
    }

    /// Iterates over the chunk stacks of one tree, starting at `first`.
    pub fn places_of_tree(&self, first: ChunkId) -> impl Iterator<Item = Place<'_>> {
        let tree: VtreeId = first.vtree;
        self.places(Bound::Included(first)).take_while(move |place| place.id.vtree == tree)
    }

    /// Returns the chunk stack `id`, if the store has it.
    pub fn place(&self, id: ChunkId) -> Option<Place<'_>> {
        self.places(Bound::Included(id)).next().filter(|place| place.id == id)
    }
}

impl Place<'_> {
    /// Blocks with data, in all layers.
    pub fn blocks(&self) -> u64 {
        let above = self.stable.layers.iter().flat_map(|layers| &layers.all);
        (self.stable.written.len() + above.map(|layer| layer.held().len()).sum::<usize>()) as u64
    }

    /// Returns the device blocks allocated. Layer 0 occupies a whole unit, however little of it is written.
    pub fn allocated_blocks(&self) -> u64 {
        self.blocks() + self.unwritten_blocks()
    }

    /// Returns the layers present in this chunk stack, in ascending order.
    pub fn layers(&self) -> impl Iterator<Item = LayerId> {
        let base = (!self.stable.written.is_empty()).then_some(LayerId(0));
        base.into_iter().chain(self.stable.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number))
    }

    /// Returns whether `tree` calls for a layer merge in this chunk stack.
    pub fn is_unmerged(&self, tree: &Tree) -> bool {
        !tree.gone.is_empty() && tree.next_merge(&self.layers().collect::<Vec<_>>(), self.id.index).is_some()
    }

    /// Adds this chunk stack to the usage of each volume of its tree. Each allocated block is charged to the first
    /// volume that sees it. Returns the number of blocks that no writable volume sees.
    pub fn count(&self, tree: &Tree, viewers: &mut [Viewer]) -> u64 {
        let said = self.said();
        let living: Vec<Counts> = said.iter().map(|said| tree.counts(said.layer)).collect();
        let (mut in_use, mut charged) = (vec![BlockSet::EMPTY; said.len()], vec![BlockSet::EMPTY; said.len()]);
        let (mut first_of_base, mut first) = (None, None);
        for (index, Viewer { view, frozen, deletion, blocks, space }) in viewers.iter_mut().enumerate() {
            for (at, seen) in self.seen(&said, view).enumerate().filter(|(_, seen)| !seen.is_empty()) {
                *blocks += seen.len() as u64;
                space.standalone_blocks += seen.len() as u64;
                let before = charged[at].len();
                charged[at].add(&seen);
                space.allocated_blocks += (charged[at].len() - before) as u64;
                if !*frozen {
                    in_use[at].add(&seen);
                }
                first.get_or_insert(index);
                if said[at].layer == LayerId(0) {
                    first_of_base.get_or_insert(index);
                    space.standalone_blocks += self.unwritten_blocks();
                }
            }
            space.reclaimable_blocks += self.freed_by(deletion, &said, &living);
        }
        let total = |sets: &[BlockSet]| sets.iter().map(|blocks| blocks.len() as u64).sum::<u64>();
        // Charge blocks that no volume sees: the unwritten part of the unit, and blocks overwritten in every branch of
        // a fork.
        if let Some(viewer) = viewers.get_mut(first_of_base.or(first).unwrap_or(0)) {
            viewer.space.allocated_blocks += self.allocated_blocks() - total(&charged);
        }
        self.blocks() - total(&in_use)
    }

    /// Returns the first block at or after `from` that has data in `view`.
    pub fn first_data(&self, view: &View, from: u16) -> Option<u16> {
        let said = self.said();
        let data = self.seen(&said, view).filter(|seen| !seen.is_empty());
        data.filter_map(|seen| seen.iter().find(|block| *block >= from)).min()
    }

    /// Returns a bitmap of the blocks that the two views read from different layers.
    pub fn differences(&self, one: &View, other: &View) -> [u64; BLOCK_WORDS] {
        let said = self.said();
        let both = self.seen(&said, one).zip(self.seen(&said, other));
        both.fold([0; BLOCK_WORDS], |all, (one, other)| std::array::from_fn(|at| all[at] | (one.0[at] ^ other.0[at])))
    }

    fn unwritten_blocks(&self) -> u64 {
        let has_unit = self.stable.unit.is_some();
        if has_unit { u64::from(BLOCKS_PER_CHUNK) - self.stable.written.len() as u64 } else { 0 }
    }

    /// Returns the blocks that merging would free after a deletion. `living` maps each layer of `said` to its live
    /// layer.
    fn freed_by(&self, deletion: &Deletion, said: &[Said], living: &[Counts]) -> u64 {
        let (mut freed, mut covered) = (0, BlockSet::EMPTY);
        for (said, living) in said.iter().zip(living) {
            let Counts::As(living) = living else { continue };
            let mut kept = match &deletion.merged {
                _ if deletion.dropped == Some(*living) => BlockSet::EMPTY,
                Some((layers, view)) if layers.contains(living) => {
                    let visible = BlockRange::new(0, view.blocks(said.layer, self.id.index));
                    let mut kept = match visible {
                        Some(range) if range.is_whole() => BlockSet::EMPTY.others(),
                        Some(range) => BlockSet::of(range),
                        None => BlockSet::EMPTY,
                    };
                    kept.intersect(&covered.others());
                    covered.add(&said.written);
                    covered.add(&said.zeroed);
                    kept
                }
                Some(_) | None => continue,
            };
            // A merge turns the unit of layer 0 into a packed one, whose unwritten part is free.
            if said.layer == LayerId(0) && !kept.others().is_empty() {
                freed += self.unwritten_blocks();
            }
            kept.intersect(&said.written);
            freed += (said.written.len() - kept.len()) as u64;
        }
        freed
    }

    /// Returns the block sets of each layer, newest first.
    fn said(&self) -> Vec<Said> {
        let above = self.stable.layers.iter().flat_map(|layers| layers.all.iter().rev());
        let above = above.map(|layer| Said { layer: layer.number, written: layer.written(), zeroed: layer.zeroed });
        above.chain([Said { layer: LayerId(0), written: self.stable.written, zeroed: BlockSet::EMPTY }]).collect()
    }

    /// For each layer, the blocks whose data a volume takes from it.
    fn seen(&self, said: &[Said], view: &View) -> impl Iterator<Item = BlockSet> {
        let mut uncovered = BlockSet::EMPTY.others();
        said.iter().map(move |said| {
            let Some(range) = BlockRange::new(0, view.blocks(said.layer, self.id.index)) else {
                return BlockSet::EMPTY;
            };
            if !range.is_whole() {
                // A size limit that hides part of this layer hides the same part of all lower layers.
                uncovered.intersect(&BlockSet::of(range));
            }
            let mut seen = said.written;
            seen.intersect(&uncovered);
            uncovered.intersect(&said.written.others());
            uncovered.intersect(&said.zeroed.others());
            seen
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pflex_proto::{geometry::BLOCK_SIZE, ids::ByteOffset};
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::store::{
        layers::Spot,
        record::{Above, Kind, Record, UnitId},
        types::{LayerRun, Run},
    };

    /// One chunk stack, its tree, and each volume's (head layer, frozen).
    #[derive(Clone, Default)]
    struct Subject {
        stable: Stable,
        tree: Tree,
        volumes: Vec<(LayerId, bool)>,
    }

    impl Subject {
        fn place(&self) -> Place<'_> {
            Place { id: ChunkId::default(), pg: PgId::default(), stable: &self.stable }
        }

        fn fold(&mut self, runs: Vec<Run>, above: Option<Above>) {
            let mut record = Record::new(Kind::Blocks, PgId::default(), ChunkId::default());
            (record.runs, record.unit, record.above) = (runs, Some(UnitId(0)), above.map(Box::new));
            self.stable.fold(&record, None, 0, &mut Vec::new());
        }

        fn write(&mut self, layer: LayerId, blocks: BlockRange, is_trim: bool) {
            let data = crate::store::blocks::zeros(blocks.bytes());
            let checksums = vec![0; blocks.count().into()];
            let run = if is_trim { Run::zeros(blocks) } else { Run { blocks, data: Some(data), checksums } };
            if layer == LayerId(0) {
                return self.fold(vec![run], None);
            }
            let spots = blocks.blocks().map(|at| Spot { unit: UnitId(layer.0), at: at as u8 }).collect();
            self.fold(
                Vec::new(),
                Some(Above { runs: vec![LayerRun { layer, run, hides: true }], spots, ..Above::default() }),
            );
        }

        fn merge_all(&mut self) {
            self.tree.settle(&self.volumes.iter().map(|(head, _)| *head).collect::<BTreeSet<_>>());
            while let Some(merge) = self.tree.next_merge(&self.place().layers().collect::<Vec<_>>(), Default::default())
            {
                self.fold(Vec::new(), Some(Above { merges: vec![merge], ..Above::default() }));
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
                    self.volumes[at].0 = self.tree.grow(head).unwrap();
                    self.volumes.push((head, true));
                }
                (9, false) => {
                    self.volumes[at].0 = self.tree.grow(head).unwrap();
                    self.tree.shrink(self.volumes[at].0, ByteOffset(u64::from(first) * u64::from(BLOCK_SIZE))).unwrap();
                }
                (0..3, true) => self.volumes.push((self.tree.grow(head).unwrap(), false)),
                (3..6, true) if self.volumes.len() > 1 => drop(self.volumes.remove(at)),
                _ => {}
            }
            self.merge_all();
        }
    }

    #[test]
    fn volumes_add_up_to_the_place_and_a_deletion_frees_what_was_predicted() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut subject = Subject { volumes: vec![(LayerId(0), false)], ..Subject::default() };
            subject.write(LayerId(0), BlockRange::new(0, 20).unwrap(), false);
            for step in 0..25 {
                subject.step(&mut random);
                let mut viewers = Viewer::all(&subject.tree, &subject.volumes);
                subject.place().count(&subject.tree, &mut viewers);
                let allocated = subject.place().allocated_blocks();
                assert_eq!(viewers.iter().map(|viewer| viewer.space.allocated_blocks).sum::<u64>(), allocated);
                for (at, viewer) in viewers.iter().enumerate() {
                    let mut after = subject.clone();
                    after.volumes.remove(at);
                    after.merge_all();
                    let freed = allocated - after.place().allocated_blocks();
                    assert_eq!(viewer.space.reclaimable_blocks, freed, "seed {seed}, step {step}, volume {at}");
                }
            }
        }
    }
}
