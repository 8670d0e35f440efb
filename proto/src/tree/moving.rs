//! Volumes of a tree on their way into a tree of their own, as the MDM keeps it and as the map tells it to the servers.
//!
//! The new tree gets the layer numbers of the old one. Only closed layers are copied (L16): they never change, so a block
//! may be copied twice, late, or by a primary that has been replaced.

use std::collections::BTreeSet;

use super::Tree;
use crate::{
    ids::{LayerId, PoolId, VolumeId, VtreeId},
    pb,
};

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The new tree. Its id also names the move.
    pub to_tree: VtreeId,
    /// The pool of the new tree.
    pub to_pool: PoolId,
    /// The volume that was named, then its snapshots.
    pub volumes: Vec<VolumeId>,
    /// From 1; 0 until the first cut is over.
    pub round: u32,
    /// The layers of its snapshots and rounds. They stay apart until the move is over.
    pub closed: BTreeSet<LayerId>,
    /// The layers that this round copies.
    pub copying: BTreeSet<LayerId>,
    /// IO of the volumes waits, and they switch when this round is done (L15).
    pub last: bool,
}

impl Move {
    /// The tree as if it had only what is copied. A layer that the volumes share with others who stay counts as the next
    /// one of their own here, which is what flattens a clone.
    pub fn copied_part(&self, tree: &Tree) -> Tree {
        let mut part = tree.clone();
        part.settle(&self.closed);
        part
    }

    /// Begins the next round, after a cut has closed these layers of `tree`.
    pub fn next_round(&mut self, tree: &Tree, closed: BTreeSet<LayerId>, last: bool) {
        self.closed.extend(&closed);
        self.copying = match self.round {
            0 => self.copied_part(tree).live.iter().map(|node| node.layer).collect(),
            _ => closed,
        };
        self.round += 1;
        self.last = last;
    }
}

impl From<&Move> for pb::TreeMove {
    fn from(moving: &Move) -> Self {
        Self {
            to_tree_id: moving.to_tree.0,
            to_pool_id: moving.to_pool.0,
            volume_ids: moving.volumes.iter().map(|volume| volume.0).collect(),
            round: moving.round,
            closed: moving.closed.iter().map(|layer| layer.0).collect(),
            copying: moving.copying.iter().map(|layer| layer.0).collect(),
            last: moving.last,
        }
    }
}

impl From<&pb::TreeMove> for Move {
    fn from(message: &pb::TreeMove) -> Self {
        Self {
            to_tree: VtreeId(message.to_tree_id),
            to_pool: PoolId(message.to_pool_id),
            volumes: message.volume_ids.iter().copied().map(VolumeId).collect(),
            round: message.round,
            closed: message.closed.iter().copied().map(LayerId).collect(),
            copying: message.copying.iter().copied().map(LayerId).collect(),
            last: message.last,
        }
    }
}
