//! The data-plane encoding of a tree, and the view of a single layer.
//!
//! Replicas of a chunk stack may have merged their layers differently, so they are compared using one tree, which is
//! sent with the request. Decoding validates the tree, since later code relies on acyclic parent links and sorted
//! lists.

use super::{Node, RetiredRange, ShrinkBoundary, Tree, View};
use crate::{
    codec::{CodecError, Reader, Wire},
    ids::LayerId,
    wire_fields,
};

/// Maximum length of each list of a decoded snapshot tree: enough for 1,024 volumes with 126 snapshots each, with a
/// margin.
const MAX_LAYERS: usize = 1 << 18;

wire_fields!(Node { layer, below });
wire_fields!(RetiredRange { first, last, into });

impl Wire for ShrinkBoundary {
    fn encode(&self, out: &mut Vec<u8>) {
        self.under.encode(out);
        self.from.0.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { under: reader.get()?, from: crate::ids::ByteOffset(reader.get()?) })
    }
}

impl Wire for Tree {
    fn encode(&self, out: &mut Vec<u8>) {
        self.runs.encode(out);
        self.since.encode(out);
        self.live.encode(out);
        self.retired.encode(out);
        self.boundaries.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let tree = Self {
            runs: reader.get()?,
            since: reader.get()?,
            live: reader.list(MAX_LAYERS)?,
            retired: reader.list(MAX_LAYERS)?,
            boundaries: reader.list(MAX_LAYERS)?,
        };
        match tree.invalid_layer() {
            None => Ok(tree),
            Some(layer) => Err(CodecError::BadTag { what: "layer in a snapshot tree", value: layer.0.into() }),
        }
    }
}

impl Tree {
    /// Returns a view of `layer` and the layers merged into it, without its ancestors. An unknown layer sees only
    /// itself.
    pub fn layer_view(&self, layer: LayerId) -> View {
        let range =
            self.retired.iter().filter(|range| range.into == Some(layer)).map(|range| (range.first, range.last));
        let mut ranges: Vec<_> = range.chain([(layer, layer)]).collect();
        ranges.sort_unstable_by(|a, b| b.cmp(a));
        let mut view = View { ranges, boundaries: Vec::new() };
        view.boundaries = self.boundaries.iter().filter(|end| view.contains(end.under)).copied().collect();
        view
    }

    /// Returns a layer that violates the tree's invariants, or `None` if the tree is valid.
    fn invalid_layer(&self) -> Option<LayerId> {
        let has_valid_parent =
            |node: &&Node| node.below.is_none_or(|below| below < node.layer && self.node(below).is_some());
        let unordered = self.live.windows(2).find(|pair| pair[0].layer >= pair[1].layer).map(|pair| pair[1].layer);
        let bad_parent = || self.live.iter().find(|node| !has_valid_parent(node)).map(|node| node.layer);
        let reversed = || self.retired.iter().find(|range| range.first > range.last).map(|range| range.first);
        let overlaps = || self.retired.windows(2).find(|pair| pair[0].last >= pair[1].first).map(|pair| pair[1].first);
        let has_bad_alias =
            |range: &&RetiredRange| range.into.is_some_and(|into| into <= range.last || self.node(into).is_none());
        let bad_alias = || self.retired.iter().find(has_bad_alias).map(|range| range.first);
        let ends = || self.boundaries.windows(2).find(|pair| pair[0].under > pair[1].under).map(|pair| pair[1].under);
        unordered.or_else(bad_parent).or_else(reversed).or_else(overlaps).or_else(bad_alias).or_else(ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{ByteOffset, ChunkIndex},
        sizes_and_chunk_to_pg::BLOCK_SIZE,
    };

    /// Builds a tree with a snapshot, a clone, a shrunk volume and a retired layer.
    fn tree() -> (Tree, [LayerId; 3]) {
        let mut tree = Tree::new();
        let root = LayerId(0);
        let second = tree.add_layer(root).unwrap();
        let head = tree.add_layer(second).unwrap();
        let clone = tree.add_layer(root).unwrap();
        tree.shrink(head, ByteOffset(7 * u64::from(BLOCK_SIZE))).unwrap();
        tree.retire_unused(&[root, head, clone].into());
        (tree, [second, head, clone])
    }

    #[test]
    fn a_tree_round_trips_and_one_with_broken_links_is_refused() {
        let (tree, [_, head, clone]) = tree();
        let bytes = tree.to_bytes();
        assert_eq!(Tree::from_bytes(&bytes), Ok(tree.clone()));
        for length in 0..bytes.len() {
            assert!(Tree::from_bytes(&bytes[..length]).is_err());
        }
        let damaged: [fn(&mut Tree); 6] = [
            |tree| tree.live.swap(0, 1),
            // A layer that is its own parent: walking the chain would never end.
            |tree| tree.live[1].below = Some(tree.live[1].layer),
            |tree| tree.live[1].below = Some(LayerId(9999)),
            |tree| tree.retired[0].into = Some(LayerId(9999)),
            |tree| (tree.retired[0].first, tree.retired[0].last) = (LayerId(9), LayerId(8)),
            |tree| tree.retired.push(tree.retired[0]),
        ];
        for damage in damaged {
            let mut other = tree.clone();
            damage(&mut other);
            assert!(Tree::from_bytes(&other.to_bytes()).is_err(), "{other:?}");
        }
        assert_ne!(head, clone);
    }

    #[test]
    fn a_layer_view_has_its_merged_layers_and_no_ancestors() {
        let (tree, [second, head, clone]) = tree();
        let alone = tree.layer_view(head);
        let chunk = ChunkIndex(0);
        assert_eq!(
            (alone.blocks(head, chunk), alone.blocks(second, chunk)),
            (256, 7),
            "the shrink boundary is between them"
        );
        assert_eq!((alone.blocks(LayerId(0), chunk), alone.blocks(clone, chunk)), (0, 0));
        let newer = LayerId(77);
        assert_eq!((tree.layer_view(newer).blocks(newer, chunk), tree.view(newer).blocks(newer, chunk)), (256, 0));
    }
}
