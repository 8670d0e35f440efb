//! Whether two replicas of a chunk have the same content, by their checksums.
//!
//! Equal replicas may store zeros differently. A resync of a chunk without layers compares checksums only, so a block
//! that was written with zeros becomes a hole on the new replica. After a snapshot, a trim of that block then leaves a
//! zero marker on the first replica and nothing on the second, and merges carry both differences into upper layers.
//!
//! **Invariant:** zeros in a layer count, in either form, exactly where they hide other data of a lower layer (L10).
//! Everything else must match layer by layer, and so must the stripe of each coded block (E5).

use pflex_erasure::{BlockBitmap, StripeId};
use pflex_proto::data::BLOCK_WORDS;
use pflex_proto::ids::{ChunkIndex, LayerId};
use pflex_proto::layer_tree::{LayerResolution, Tree};
use pflex_proto::sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK};

use crate::layers::{LayerSums, Sums};

/// The checksum of each block of a layer; `None` where the layer lets the lower ones show through.
type Blocks = [Option<u32>; BLOCKS_PER_CHUNK as usize];

impl Sums {
    /// Whether the replicas differ at most in how they store zeros.
    pub(crate) fn has_same_content(&self, other: &Self, index: ChunkIndex) -> bool {
        match (self, other) {
            _ if self == other => true,
            (Self::Layers(tree, own), Self::Layers(their_tree, theirs)) => {
                tree == their_tree
                    && locations(own).eq(locations(theirs))
                    && normalized(tree, index, own) == normalized(tree, index, theirs)
            }
            (Self::Plain(_), _) | (_, Self::Plain(_)) => false,
        }
    }
}

fn locations(layers: &[LayerSums]) -> impl Iterator<Item = (LayerId, (StripeId, BlockBitmap))> {
    layers.iter().flat_map(|sums| sums.stripes.iter().map(move |stripe| (sums.layer, *stripe)))
}

/// Returns the layers' checksums for comparison: without zeros that hide no data, and without layers left empty.
fn normalized(tree: &Tree, index: ChunkIndex, layers: &[LayerSums]) -> Vec<(LayerId, Blocks)> {
    let zero = crc32c::crc32c(&[0; BLOCK_SIZE as usize]);
    let mut kept: Vec<(LayerId, Blocks)> = Vec::new();
    for sums in layers {
        let mut blocks = expand(sums, zero);
        // If the tree lacks this layer, it is unknown what its zeros hide, so all of them count in the comparison.
        if tree.resolve(sums.layer) == LayerResolution::Live(sums.layer) {
            let view = tree.view(sums.layer);
            let below: Vec<_> =
                kept.iter().rev().map(|(layer, lower)| &lower[..view.blocks(*layer, index).into()]).collect();
            for (block, sum) in blocks.iter_mut().enumerate().filter(|(_, sum)| **sum == Some(zero)) {
                let hidden = below.iter().find_map(|lower| *lower.get(block)?);
                if hidden.is_none_or(|hidden| hidden == zero) {
                    *sum = None;
                }
            }
        }
        if blocks.iter().any(Option::is_some) {
            kept.push((sums.layer, blocks));
        }
    }
    kept
}

/// Returns the checksum of each block of a layer. A zero marker gets `zero`, the checksum of a block of zeros.
fn expand(layer: &LayerSums, zero: u32) -> Blocks {
    let has = |words: &[u64; BLOCK_WORDS], block: usize| words[block / 64] >> (block % 64) & 1 == 1;
    let mut sums = layer.sums.iter().copied();
    std::array::from_fn(|block| {
        if has(&layer.written, block) { sums.next() } else { has(&layer.zeroed, block).then_some(zero) }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_proto::ids::ByteOffset;

    use super::*;

    /// One character for block 0 of each layer: `-` nothing, `z` a zero marker, `0` written zeros, any other one data.
    fn sums(tree: &Tree, layers: [LayerId; 3], blocks: &str) -> Sums {
        let layer = |(layer, block): (LayerId, u8)| {
            let (set, clear, stripes) = ([1, 0, 0, 0], [0; 4], Vec::new());
            let checksum = crc32c::crc32c(&[block.wrapping_sub(b'0'); BLOCK_SIZE as usize]);
            match block {
                b'-' => None,
                b'z' => Some(LayerSums { layer, written: clear, zeroed: set, sums: Vec::new(), stripes }),
                _ => Some(LayerSums { layer, written: set, zeroed: clear, sums: vec![checksum], stripes }),
            }
        };
        Sums::Layers(Arc::new(tree.clone()), layers.into_iter().zip(blocks.bytes()).filter_map(layer).collect())
    }

    fn same(tree: &Tree, layers: [LayerId; 3], one: &str, other: &str) -> bool {
        sums(tree, layers, one).has_same_content(&sums(tree, layers, other), ChunkIndex(0))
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
        let replicas: Vec<_> = all.iter().map(|blocks| (blocks, sums(&tree, layers, blocks), reads(blocks))).collect();
        for (at, (one, own, own_reads)) in replicas.iter().enumerate() {
            for (other, theirs, their_reads) in &replicas[..at] {
                assert_eq!(own.has_same_content(theirs, ChunkIndex(0)), own_reads == their_reads, "{one} and {other}");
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
        let in_stripe = |counter: Option<u64>| {
            let Sums::Layers(tree, mut all) = sums(&tree, layers, "-1-") else { panic!("it has layers") };
            all[0].stripes.extend(counter.map(|counter| (StripeId { epoch: 1, counter }, BlockBitmap::from_iter([0]))));
            Sums::Layers(tree, all)
        };
        let places = [None, Some(1), Some(2)];
        for (one, other) in places.into_iter().flat_map(|one| places.map(|other| (one, other))) {
            assert_eq!(in_stripe(one).has_same_content(&in_stripe(other), ChunkIndex(0)), one == other);
        }
    }

    #[test]
    fn zeros_of_a_layer_that_the_tree_lacks_always_count() {
        let (_, layers) = chain();
        assert!(!same(&Tree::new(), layers, "--z", "---"));
    }
}
