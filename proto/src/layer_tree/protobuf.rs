//! The protobuf form of a tree, for transfer and storage. Decoding validates the tree, because an inconsistent one
//! would return data from the wrong layer.

use super::{MAX_RUNS, Node, RetiredRange, ShrinkBoundary, Tree, run_of};
use crate::{
    ids::{ByteOffset, LayerId, PoolId, Revision, VtreeId},
    pb,
    pg_config::MalformedMessage,
};

impl Tree {
    /// Converts the tree to protobuf, adding its id, its pool and the revision that last changed it.
    pub fn to_message(&self, id: VtreeId, pool: PoolId, changed: Revision) -> pb::Tree {
        let node = |node: &Node| pb::LivingLayer { layer: node.layer.0, below: node.below.map(|below| below.0) };
        let range = |range: &RetiredRange| pb::GoneLayers {
            first: range.first.0,
            last: range.last.0,
            into: range.into.map(|into| into.0),
        };
        pb::Tree {
            id: id.0,
            pool_id: pool.0,
            changed: changed.0,
            runs: self.runs,
            since: self.since,
            live: self.live.iter().map(node).collect(),
            gone: self.retired.iter().map(range).collect(),
            ends: self
                .boundaries
                .iter()
                .map(|end| pb::LayersEnd { under: end.under.0, from_byte: end.from.0 })
                .collect(),
            moving: None,
        }
    }

    /// Validates the tree: the lists are sorted, no layer is both live and retired, and every parent and alias is live.
    ///
    /// # Errors
    /// The name of the invalid field, and the layer concerned.
    pub fn check(&self) -> Result<(), (&'static str, LayerId)> {
        let is_allocated = |layer: LayerId| run_of(layer) < self.runs;
        let is_live = |layer: LayerId| self.node(layer).is_some();
        for (at, node) in self.live.iter().enumerate() {
            if !is_allocated(node.layer) || self.live.get(at + 1).is_some_and(|next| next.layer <= node.layer) {
                return Err(("live", node.layer));
            }
            if node.below.is_some_and(|below| below >= node.layer || !is_live(below)) {
                return Err(("live.below", node.layer));
            }
        }
        for (at, range) in self.retired.iter().enumerate() {
            let overlaps = self.retired.get(at + 1).is_some_and(|next| next.first <= range.last);
            let next = self.live.partition_point(|node| node.layer < range.first);
            let contains_live = self.live.get(next).is_some_and(|node| node.layer <= range.last);
            if range.last < range.first || !is_allocated(range.last) || overlaps || contains_live {
                return Err(("gone", range.first));
            }
            if range.into.is_some_and(|into| !is_live(into)) {
                return Err(("gone.into", range.first));
            }
        }
        match self.boundaries.windows(2).find(|two| two[1].under < two[0].under) {
            Some(two) => Err(("ends", two[1].under)),
            None => Ok(()),
        }
    }
}

impl TryFrom<&pb::Tree> for Tree {
    type Error = MalformedMessage;

    fn try_from(message: &pb::Tree) -> Result<Self, MalformedMessage> {
        let node = |node: &pb::LivingLayer| Node { layer: LayerId(node.layer), below: node.below.map(LayerId) };
        let range = |range: &pb::GoneLayers| RetiredRange {
            first: LayerId(range.first),
            last: LayerId(range.last),
            into: range.into.map(LayerId),
        };
        let end = |end: &pb::LayersEnd| ShrinkBoundary { under: LayerId(end.under), from: ByteOffset(end.from_byte) };
        let tree = Self {
            runs: message.runs,
            since: message.since,
            live: message.live.iter().map(node).collect(),
            retired: message.gone.iter().map(range).collect(),
            boundaries: message.ends.iter().map(end).collect(),
        };
        if tree.runs > MAX_RUNS {
            return Err(MalformedMessage::Value { field: "tree.runs", value: tree.runs.into() });
        }
        let bad = |(field, layer): (_, LayerId)| MalformedMessage::Value { field, value: layer.0.into() };
        tree.check().map_err(bad)?;
        Ok(tree)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a volume with a snapshot and a clone, plus retired layers from deleted snapshots and a deleted clone.
    fn tree() -> Tree {
        let mut tree = Tree::new();
        let heads: Vec<LayerId> =
            (0..3).map(|below| tree.add_layer(LayerId(below)).expect("the tree is below its limits")).collect();
        let clones = [0, 0].map(|below| tree.add_layer(LayerId(below)).expect("the tree is below its limits"));
        tree.shrink(heads[2], ByteOffset(4096)).expect("the tree is below its limits");
        tree.retire_unused(&[LayerId(0), heads[2], clones[1]].into());
        tree
    }

    #[test]
    fn a_tree_round_trips() {
        let tree = tree();
        assert!(!tree.retired.is_empty() && !tree.boundaries.is_empty() && tree.live.len() > 2, "{tree:?}");
        let message = tree.to_message(VtreeId(7), PoolId(2), Revision(9));
        assert_eq!((message.id, message.pool_id, message.changed), (7, 2, 9));
        assert_eq!(Tree::try_from(&message).expect("the tree is valid"), tree);
    }

    #[test]
    fn a_tree_stays_valid_if_a_restore_skips_more_runs_than_are_left() {
        let mut tree = Tree { runs: MAX_RUNS - 1, ..tree() };
        tree.skip_runs(1_000);
        assert_eq!(tree.add_layer(LayerId(0)), Err(crate::layer_tree::TreeError::NumbersExhausted));
        assert_eq!(Tree::try_from(&tree.to_message(VtreeId(7), PoolId(2), Revision(9))).ok(), Some(tree));
    }

    #[test]
    fn an_invalid_tree_is_refused() {
        type Plant = fn(&mut pb::Tree);
        let plants: [(Plant, &str); 10] = [
            (|tree| tree.runs = u32::MAX, "tree.runs"),
            (|tree| tree.runs = 1, "live"),
            (|tree| tree.live.swap(0, 1), "live"),
            (|tree| tree.live[1].below = Some(77), "live.below"),
            (|tree| tree.live[0].below = Some(0), "live.below"),
            (|tree| tree.gone[0].first = 0, "gone"),
            (|tree| tree.gone[0].last = 0, "gone"),
            (|tree| tree.gone.push(tree.gone[0]), "gone"),
            (|tree| tree.gone[0].into = Some(1), "gone.into"),
            (|tree| tree.ends.push(pb::LayersEnd::default()), "ends"),
        ];
        for (plant, field) in plants {
            let mut message = tree().to_message(VtreeId(1), PoolId(1), Revision(1));
            plant(&mut message);
            let refused = Tree::try_from(&message).expect_err("the tree is invalid").to_string();
            assert!(refused.contains(&format!("`{field}`")), "{field}: {refused}");
        }
    }
}
