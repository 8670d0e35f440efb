//! Finds the blocks in which two replicas of a chunk have different content.
//!
//! Equal replicas may store zeros differently. In the resync of a chunk without layers, a block that was written with
//! zeros becomes a hole on the new replica. After a snapshot, a trim of that block then leaves a zero marker on the
//! first replica and nothing on the second, and merges carry both differences into upper layers.
//!
//! **Invariant:** zeros in a layer count, in either form, exactly where they hide other data of a lower layer (L10).
//! Everything else must match layer by layer, and so must the stripe of each coded block (E5).

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ChunkIndex, LayerId};
use pflex_proto::layer_tree::{LayerResolution, View};

use crate::{
    digests::{BlockState, Digest, Digests},
    layers::LayerBlock,
    types::VerifiedChunk,
};

impl VerifiedChunk {
    /// Returns whether every readable block has a digest.
    pub(super) fn has_all_digests(&self) -> bool {
        self.digests.blocks.values().filter(|state| **state == BlockState::Unknown).count() <= self.bad.len()
    }
}

impl Digests {
    /// Returns the blocks in which the replicas are known to differ in more than how they store zeros.
    pub(super) fn differences(&self, other: &Self, index: ChunkIndex) -> BTreeSet<LayerBlock> {
        if self.blocks == other.blocks {
            return BTreeSet::new();
        }
        let own = self.normalized(other, index);
        let theirs = other.normalized(self, index);
        own.keys().chain(theirs.keys()).filter(|at| own.get(at) != theirs.get(at)).copied().collect()
    }

    /// Returns the blocks without zeros that hide no data. An unknown block is taken from `other`, as in its repair.
    fn normalized(&self, other: &Self, index: ChunkIndex) -> BTreeMap<LayerBlock, BlockState> {
        let mut kept = BTreeMap::new();
        // For each block, the layers so far that have it, and whether as data.
        let mut lower: BTreeMap<u16, Vec<(LayerId, bool)>> = BTreeMap::new();
        let mut views: BTreeMap<LayerId, Option<View>> = BTreeMap::new();
        for (at, state) in &self.blocks {
            let state = if *state == BlockState::Unknown { other.blocks.get(at) } else { Some(state) };
            let Some(state) = state else { continue };
            let is_data = *state != BlockState::Zeros && *state != BlockState::Data(Digest::of_zeros());
            let lower = lower.entry(at.block).or_default();
            let hides_data = |view: &View| {
                let hidden = lower.iter().rev().find(|(layer, _)| at.block < view.blocks(*layer, index));
                hidden.is_some_and(|(_, is_data)| *is_data)
            };
            // If the tree lacks this layer, it is unknown what its zeros hide, so all of them count in the comparison.
            if is_data || views.entry(at.layer).or_insert_with(|| self.view(at.layer)).as_ref().is_none_or(hides_data) {
                lower.push((at.layer, is_data));
                kept.insert(*at, if is_data { *state } else { BlockState::Zeros });
            }
        }
        kept
    }

    /// Returns what a layer sees; `None` unless it is live.
    fn view(&self, layer: LayerId) -> Option<View> {
        let tree = self.tree.clone().unwrap_or_default();
        (tree.resolve(layer) == LayerResolution::Live(layer)).then(|| tree.view(layer))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_erasure::StripeId;
    use pflex_proto::{ids::ByteOffset, layer_tree::Tree, sizes_and_chunk_to_pg::BLOCK_SIZE};

    use super::*;

    /// One character for block 0 of each layer: `-` nothing, `z` a zero marker, `?` unknown, `A` and `B` stripes, `0`
    /// written zeros, any other one data.
    fn digests(tree: &Tree, layers: [LayerId; 3], blocks: &str) -> Digests {
        let block = |(layer, kind): (LayerId, u8)| {
            let state = match kind {
                b'-' => return None,
                b'z' => BlockState::Zeros,
                b'?' => BlockState::Unknown,
                b'A' | b'B' => BlockState::Coded(StripeId { epoch: 1, counter: kind.into() }),
                _ => BlockState::Data(Digest::of(&[kind - b'0'; BLOCK_SIZE as usize])),
            };
            Some((LayerBlock { layer, block: 0 }, state))
        };
        let blocks = layers.into_iter().zip(blocks.bytes()).filter_map(block).collect();
        Digests { blocks, ..Digests::empty(Some(Arc::new(tree.clone()))) }
    }

    fn same(tree: &Tree, layers: [LayerId; 3], one: &str, other: &str) -> bool {
        digests(tree, layers, one).differences(&digests(tree, layers, other), ChunkIndex(0)).is_empty()
    }

    fn chain() -> (Tree, [LayerId; 3]) {
        let mut tree = Tree::new();
        let middle = tree.add_layer(LayerId(0)).unwrap();
        let head = tree.add_layer(middle).unwrap();
        (tree, [LayerId(0), middle, head])
    }

    #[test]
    fn replicas_are_the_same_if_and_only_if_every_snapshot_reads_the_same_from_the_same_layer() {
        let (tree, layers) = chain();
        let kinds = ['-', 'z', '0', '1', '2'];
        let all: Vec<String> =
            (0..125).map(|n| [n % 5, n / 5 % 5, n / 25].map(|at| kinds[at]).iter().collect()).collect();
        // Per snapshot layer, the data that a read sees and the layer that stores it; none for zeros.
        let reads = |blocks: &str| {
            let read = |top: usize| blocks[..=top].char_indices().rfind(|(_, kind)| *kind != '-');
            [0, 1, 2].map(|top| read(top).filter(|(_, kind)| !"z0".contains(*kind)))
        };
        let replicas: Vec<_> =
            all.iter().map(|blocks| (blocks, digests(&tree, layers, blocks), reads(blocks))).collect();
        for (at, (one, own, own_reads)) in replicas.iter().enumerate() {
            for (other, theirs, their_reads) in &replicas[..at] {
                assert_eq!(
                    own.differences(theirs, ChunkIndex(0)).is_empty(),
                    own_reads == their_reads,
                    "{one} and {other}"
                );
            }
        }
    }

    #[test]
    fn zeros_hide_only_what_their_layer_sees() {
        let mut clones = Tree::new();
        let siblings = [LayerId(0), clones.add_layer(LayerId(0)).unwrap(), clones.add_layer(LayerId(0)).unwrap()];
        assert!(same(&clones, siblings, "01z", "-1-"), "the data is the other clone's");
        assert!(!same(&clones, siblings, "1zz", "1z-"), "the marker of the other clone hides nothing here");

        let (mut shrunk, layers) = chain();
        shrunk.shrink(layers[2], ByteOffset(0)).unwrap();
        assert!(same(&shrunk, layers, "1-0", "1--"), "the data is beyond the end");
    }

    #[test]
    fn equal_blocks_differ_if_they_are_in_different_places() {
        let (tree, layers) = chain();
        let places = ["-1-", "-A-", "-B-"];
        for (one, other) in places.into_iter().flat_map(|one| places.map(|other| (one, other))) {
            assert_eq!(same(&tree, layers, one, other), one == other);
        }
    }

    #[test]
    fn an_unreadable_block_is_no_difference_and_hides_none() {
        let (tree, layers) = chain();
        assert!(same(&tree, layers, "?z-", "0--") && same(&tree, layers, "?1-", "2?-"));
        assert!(!same(&tree, layers, "?1-", "12-") && !same(&tree, layers, "?z-", "1--"));
    }

    #[test]
    fn zeros_of_a_layer_that_the_tree_lacks_always_count() {
        let (_, layers) = chain();
        assert!(!same(&Tree::new(), layers, "--z", "---"));
    }
}
