//! Volume trees that devices report after a restore (layer rule L13).

use crate::state::model::{Volume, VolumeTree};

/// The newest reported version of a volume tree. A device persists a tree before acting on it, so any device that
/// merged or wrote layers knows about them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReportedTree {
    /// The newest version of the volume tree that a device reported after a restore from backup.
    pub tree: VolumeTree,
    /// All volumes of the volume tree, as a device reported them after a restore from backup.
    pub volumes: Vec<Volume>,
}
