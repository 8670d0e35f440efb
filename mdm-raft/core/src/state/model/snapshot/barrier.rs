//! Volume trees with more than one layer, and snapshot barriers (`Barrier`), at which volumes switch to a new layer.
//!
//! Snapshots and clones are volumes (`Volume`). `pflex_proto::layer_tree` defines the layers of a tree.

use std::fmt;

use pflex_proto::{
    ids::{ByteCount, ClientId, ClientSequence, LayerId, LogTime, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::{Move, Tree},
    pb,
};

use crate::state::model::Tick;

/// Id of a snapshot barrier. Ids are never reused, so they permanently identify the volumes that one barrier created.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct BarrierId(pub u64);

impl fmt::Display for BarrierId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A volume tree that has or once had more than one layer. It exists as long as any of its volumes does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeTree {
    /// The id of the volume tree (a volume with its snapshots and clones).
    pub id: VtreeId,
    /// The pool that holds all volumes of the tree.
    pub pool: PoolId,
    /// Revision of the volume tree's last change. Of two reports of a tree, the newer one wins (layer rule L13).
    pub changed: Revision,
    /// The volume tree's copy-on-write layers and their parent relationships.
    pub layers: Tree,
    /// The volume move out of this volume tree, if any. Only one runs at a time.
    pub moving: Option<Move>,
}

impl VolumeTree {
    /// Encodes the volume tree for storage and for the cluster map.
    pub fn to_message(&self) -> pb::Tree {
        pb::Tree {
            moving: self.moving.as_ref().map(Into::into),
            ..self.layers.to_message(self.id, self.pool, self.changed)
        }
    }
}

/// What a snapshot barrier does with the layers that it closes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BarrierPurpose {
    /// The snapshot barrier creates snapshots, which are read-only by default.
    Snapshots,
    /// The snapshot barrier creates clones, which are writable at once.
    Clones,
    /// Creates scheduled snapshots, which their schedule deletes as newer ones are taken.
    Tick(Tick),
    /// Rolls the volume back to a snapshot and keeps a safety snapshot. IO to the volume is paused meanwhile (layer
    /// rule L15).
    Restore {
        /// The snapshot to roll the volume back to.
        snapshot: VolumeId,
    },
    /// Shrinks the volume, hiding all data beyond the new size (safety rule S16). Creates no volume.
    Shrink {
        /// The size to shrink the volume to.
        size: ByteCount,
        /// Shrink the volume even if it has data beyond the new size.
        discard_data: bool,
    },
    /// Closes the layers that the next round of a volume move copies (layer rule L16).
    Move {
        /// This is the volume move's final copy round. IO is paused until the volumes switch to the new tree (layer
        /// rule L15).
        last: bool,
    },
}

impl BarrierPurpose {
    /// Returns the offset from which reads and writes are paused during a snapshot barrier attempt (layer rule L15).
    /// `None` means that only writes are paused, briefly.
    pub const fn pauses_io_from(self) -> Option<u64> {
        match self {
            Self::Snapshots | Self::Clones | Self::Tick(_) | Self::Move { last: false } => None,
            Self::Restore { .. } | Self::Move { last: true } => Some(0),
            Self::Shrink { size, .. } => Some(size.get()),
        }
    }

    /// Returns whether the layer that this snapshot barrier closes becomes a snapshot or clone. Otherwise it is soon
    /// merged with the next layer.
    pub const fn makes_volumes(self) -> bool {
        !matches!(self, Self::Shrink { .. } | Self::Move { .. })
    }
}

/// The requester of a snapshot barrier and the options for its snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BarrierRequest {
    /// The API request whose stored outcome becomes the barrier's result (safety rule S17), so that any MDM leader
    /// answers a retry identically.
    pub by: Option<(ClientId, ClientSequence)>,
    /// The snapshots that the snapshot barrier creates are writable.
    pub writable: bool,
    /// How long the snapshots are protected from deletion; 0 for no protection.
    pub protect_for_ms: u64,
}

/// An open snapshot barrier: its volumes switch to new layers at a single point in time (layer rule L3).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Barrier {
    /// The snapshot barrier's id.
    pub id: BarrierId,
    /// What the snapshot barrier is for: snapshots, clones, a rollback, a shrink or a volume move.
    pub purpose: BarrierPurpose,
    /// The API request that opened the snapshot barrier, and the options for its snapshots.
    pub request: BarrierRequest,
    /// The snapshot barrier's current attempt, counted from 1.
    pub attempt: u32,
    /// Revision at which the snapshot barrier's current attempt began. A server takes part once it has applied that map
    /// revision (layer rule L2).
    pub since: Revision,
    /// The reason why the snapshot barrier's current attempt can no longer succeed (layer rule L4); `None` while it
    /// can.
    pub void: Option<String>,
    /// When the snapshot barrier's first attempt began.
    pub begun: LogTime,
    /// The volumes in the snapshot barrier, in request order.
    pub volumes: Vec<BarrierVolume>,
}

/// A volume in a snapshot barrier. Its new layer for this attempt is `Volume::head`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BarrierVolume {
    /// The id of a volume that switches to a new layer at the snapshot barrier.
    pub volume: VolumeId,
    /// The volume's previous head layer, which this snapshot barrier attempt closes. The barrier pins it, so it is not
    /// merged.
    pub from: LayerId,
    /// Name of the snapshot or clone that the barrier creates of this volume; empty if it creates none.
    pub name: String,
}

/// A volume's open snapshot barrier, as published in the cluster map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenBarrier {
    /// The id of the volume's open snapshot barrier.
    pub id: BarrierId,
    /// The snapshot barrier's current attempt.
    pub attempt: u32,
    /// The volume's head layer before this snapshot barrier attempt. Servers must not write any lower layer (layer rule
    /// L5).
    pub from: LayerId,
    /// The snapshot barrier attempt can no longer succeed. Servers switch to the new head layer without waiting for the
    /// leader.
    pub void: bool,
    /// What the volume's open snapshot barrier is for: snapshots, clones, a rollback, a shrink or a move.
    pub purpose: BarrierPurpose,
}

impl Barrier {
    /// Returns whether the barrier takes the internal snapshots of a backup or replication.
    pub fn is_internal(&self) -> bool {
        self.volumes.first().is_some_and(|one| pflex_proto::internal_volume::is_internal(&one.name))
    }

    /// Returns the layer of `volume` that this barrier closes, or `None` if the volume is not part of it.
    pub fn closed_layer(&self, volume: VolumeId) -> Option<LayerId> {
        self.volumes.iter().find(|one| one.volume == volume).map(|one| one.from)
    }
}
