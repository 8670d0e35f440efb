//! The state of a volume move into a new tree, as the MDM stores it and the cluster map publishes it to the servers.
//!
//! The new tree keeps the layer numbers of the old one. Only closed layers are copied (layer rule L16): they are
//! immutable, so a block may safely be copied twice, late, or by a deposed primary.

use std::collections::BTreeSet;

use super::Tree;
use crate::{
    ids::{LayerId, PoolId, VolumeId, VtreeId},
    pb,
};

/// A move in progress of a volume and its snapshots into a new snapshot tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// The destination snapshot tree. Its id also identifies the volume move.
    pub to_tree: VtreeId,
    /// The pool that the volume moves to.
    pub to_pool: PoolId,
    /// The volume being moved, followed by its snapshots.
    pub volumes: Vec<VolumeId>,
    /// The volume move's copy round, counted from 1; 0 until its first snapshot barrier has completed.
    pub round: u32,
    /// The immutable layers of a volume move: those of the snapshots, and those closed for each copy round. They are
    /// not merged until the move ends.
    pub closed: BTreeSet<LayerId>,
    /// The snapshot layers that the volume move's current round copies.
    pub copying: BTreeSet<LayerId>,
    /// Whether this is the volume move's final copy round: IO to the volumes is paused, and they switch trees when it
    /// completes (layer rule L15).
    pub last: bool,
    /// The MDM started this move to keep the tree within its limits. It may have several volumes, and their snapshots
    /// come and go.
    pub background: bool,
}

impl Move {
    /// Returns `tree` reduced to the layers that are copied. A layer shared with volumes that stay behind is merged
    /// into the next layer of the moving volumes, which is what flattens a clone.
    pub fn copied_part(&self, tree: &Tree) -> Tree {
        let mut part = tree.clone();
        part.retire_unused(&self.closed);
        part
    }

    /// Starts the next round, after a snapshot barrier has closed the layers `closed` of `tree`.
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
            background: moving.background,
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
            background: message.background,
        }
    }
}
