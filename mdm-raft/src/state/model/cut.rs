//! Trees of volumes with more than one layer, and cuts: the moments at which volumes go over from one layer to the
//! next.
//!
//! Snapshots and clones are volumes (`Volume`); what a tree's layers mean is in `pflex_proto::tree`.

use std::fmt;

use pflex_proto::{
    ids::{ByteCount, ClientId, ClientSequence, LayerId, LogTime, PoolId, Revision, VolumeId, VtreeId},
    pb,
    tree::{Move, Tree},
};

use super::Tick;

/// A cut. None is given out twice, so the volumes that one made can be told for ever.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CutId(pub u64);

impl fmt::Display for CutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A tree whose volumes have, or once had, more than one layer. It is there as long as a volume of it is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeTree {
    /// Its id.
    pub id: VtreeId,
    /// Where all its volumes are.
    pub pool: PoolId,
    /// The command that changed it last: of two reports of a tree the newer one counts (L13).
    pub changed: Revision,
    /// What is seen of what.
    pub layers: Tree,
    /// Volumes that are leaving it: one move at a time.
    pub moving: Option<Move>,
}

impl VolumeTree {
    /// As it is stored, and as the map tells it.
    pub fn to_message(&self) -> pb::Tree {
        pb::Tree {
            moving: self.moving.as_ref().map(Into::into),
            ..self.layers.to_message(self.id, self.pool, self.changed)
        }
    }
}

/// What becomes of what the volumes of a cut had before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Volumes that nobody can write.
    Snapshots,
    /// Volumes that can be written at once.
    Clones,
    /// Snapshots that a policy takes, and lets go when there are newer ones.
    Tick(Tick),
    /// A safety snapshot, while the volume gets the content of another one. Nobody reads or writes it meanwhile (L15).
    Restore {
        /// Whose content it gets.
        snapshot: VolumeId,
    },
    /// Nothing: the volume no longer sees what it had beyond its new end (S16).
    Shrink {
        /// Its new size.
        size: ByteCount,
        /// Also if there is data beyond.
        discard_data: bool,
    },
    /// The layers that the next round of a move copies (L16).
    Move {
        /// The volumes switch after that round, and nobody reads or writes them until then (L15).
        last: bool,
    },
}

impl Purpose {
    /// The byte from which on reads and writes wait during an attempt (L15); none: writes wait at the gates, briefly.
    pub const fn holds_from(self) -> Option<u64> {
        match self {
            Self::Snapshots | Self::Clones | Self::Tick(_) | Self::Move { last: false } => None,
            Self::Restore { .. } | Self::Move { last: true } => Some(0),
            Self::Shrink { size, .. } => Some(size.get()),
        }
    }

    /// Whether what the cut closes becomes a volume. Otherwise it soon joins the next layer.
    pub const fn makes_volumes(self) -> bool {
        !matches!(self, Self::Shrink { .. } | Self::Move { .. })
    }
}

/// Who asked for a cut, and how its snapshots are to be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CutRequest {
    /// The end of the cut becomes the kept outcome of this request (S17), so every leader answers a retry alike.
    pub by: Option<(ClientId, ClientSequence)>,
    /// The snapshots can be written.
    pub writable: bool,
    /// The snapshots cannot be deleted for so long; 0: they can.
    pub protect_for_ms: u64,
}

/// Volumes on their way to new layers, all at one moment (L3).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cut {
    /// Its id.
    pub id: CutId,
    /// What it is for.
    pub purpose: Purpose,
    /// Who waits for it.
    pub request: CutRequest,
    /// From 1.
    pub attempt: u32,
    /// The command that began the attempt: a server takes part once the map of then is in force there (L2).
    pub since: Revision,
    /// Why the attempt cannot succeed any more (L4).
    pub void: Option<String>,
    /// When the first attempt began.
    pub begun: LogTime,
    /// In the order in which they were named.
    pub volumes: Vec<CutVolume>,
}

/// A volume of a cut. What it writes from this attempt on is its head.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CutVolume {
    /// Which.
    pub volume: VolumeId,
    /// What it wrote before this attempt, which closes it. The cut has this layer as a volume would: nothing joins it.
    pub from: LayerId,
    /// What the volume is called that is made of it; empty: none is made.
    pub name: String,
}

/// What the map says of a volume's cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenCut {
    /// Which.
    pub id: CutId,
    /// At which attempt it is.
    pub attempt: u32,
    /// What the volume wrote before that: a server writes no lower layer from now on (L5).
    pub from: LayerId,
    /// The attempt cannot succeed any more: a server writes the head without being told.
    pub void: bool,
    /// What it is for.
    pub purpose: Purpose,
}

impl Cut {
    /// What it closes of a volume.
    pub fn closes(&self, volume: VolumeId) -> Option<LayerId> {
        self.volumes.iter().find(|one| one.volume == volume).map(|one| one.from)
    }
}
