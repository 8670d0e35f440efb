//! Questions about the layers of places that the tables answer without the disk: what volumes see, in what two of them
//! differ, and whether there is something to merge.
//!
//! Changes of layer 0 that are not durable yet may be missing from the answers. Closed layers have none.

use std::ops::Bound;

use pflex_proto::{
    data::BLOCK_WORDS,
    ids::{ChunkId, LayerId, PgId, VtreeId},
    tree::{Tree, View},
};

use super::{Store, blocks::BlockSet, chunk::Stable, types::BlockRange};

/// All layers of one MiB of a tree.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The chunk of layer 0.
    pub id: ChunkId,
    /// Its placement group.
    pub pg: PgId,
    stable: &'a Stable,
}

/// A volume for [`Place::count`].
#[derive(Clone, Debug)]
pub struct Viewer {
    /// What it sees.
    pub view: View,
    /// Whether it is a snapshot that nobody writes.
    pub frozen: bool,
    /// The blocks with data that it sees in the places counted so far.
    pub blocks: u64,
}

/// What one layer says.
struct Said {
    layer: LayerId,
    written: BlockSet,
    zeroed: BlockSet,
}

impl Store {
    /// The places from this one on, in the order of trees and offsets.
    pub fn places(&self, from: Bound<ChunkId>) -> impl Iterator<Item = Place<'_>> {
        let entries = self.chunks.range((from, Bound::Unbounded));
        entries.map(|(id, entry)| Place { id: *id, pg: entry.pg, stable: entry.shown() })
    }

    /// The places of one tree from this one on.
    pub fn places_of_tree(&self, first: ChunkId) -> impl Iterator<Item = Place<'_>> {
        let tree: VtreeId = first.vtree;
        self.places(Bound::Included(first)).take_while(move |place| place.id.vtree == tree)
    }

    /// A place, if anything is known of it.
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

    /// The layers that say something here, in rising order.
    pub fn layers(&self) -> impl Iterator<Item = LayerId> {
        let base = (!self.stable.written.is_empty()).then_some(LayerId(0));
        base.into_iter().chain(self.stable.layers.iter().flat_map(|layers| &layers.all).map(|layer| layer.number))
    }

    /// Whether merging by this tree would change it.
    pub fn is_unmerged(&self, tree: &Tree) -> bool {
        !tree.gone.is_empty() && tree.next_merge(&self.layers().collect::<Vec<_>>(), self.id.index).is_some()
    }

    /// Adds to each volume the blocks that it sees here. Returns how many blocks no writable volume sees.
    pub fn count<'v>(&self, viewers: impl Iterator<Item = &'v mut Viewer>) -> u64 {
        let said = self.said();
        let mut in_use = vec![BlockSet::EMPTY; said.len()];
        for Viewer { view, frozen, blocks } in viewers {
            for (seen, in_use) in self.seen(&said, view).zip(&mut in_use) {
                *blocks += seen.len() as u64;
                if !*frozen {
                    in_use.add(&seen);
                }
            }
        }
        self.blocks() - in_use.iter().map(|blocks| blocks.len() as u64).sum::<u64>()
    }

    /// The first block from this one on in which a volume sees data.
    pub fn first_data(&self, view: &View, from: u16) -> Option<u16> {
        let said = self.said();
        let data = self.seen(&said, view).filter(|seen| !seen.is_empty());
        data.filter_map(|seen| seen.iter().find(|block| *block >= from)).min()
    }

    /// The blocks whose data two volumes do not take from the same layer, a bit each.
    pub fn differences(&self, one: &View, other: &View) -> [u64; BLOCK_WORDS] {
        let said = self.said();
        let both = self.seen(&said, one).zip(self.seen(&said, other));
        both.fold([0; BLOCK_WORDS], |all, (one, other)| std::array::from_fn(|at| all[at] | (one.0[at] ^ other.0[at])))
    }

    /// The newest layer first.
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
                // An end that hides part of this layer hides as much of all lower ones.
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
