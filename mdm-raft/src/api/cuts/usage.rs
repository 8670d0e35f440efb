//! What a volume takes, as the sum of what the primaries of its pool have counted.

use pflex_proto::geometry::BLOCK_SIZE;

use crate::{
    api::Api,
    state::{State, model::Volume},
};

/// Bytes of one copy, as of the last count of each device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VolumeUsage {
    /// The data that the volume shows.
    pub written_bytes: u64,
    /// All data of its tree.
    pub tree_bytes: u64,
    /// What no writable volume of its tree shows: deleting all snapshots frees it.
    pub snapshot_bytes: u64,
    /// Chunks of its tree, in all copies, that have layers left to merge.
    pub merge_left_chunks: u64,
    /// Every placement group was counted once, by the tree as it is now.
    pub complete: bool,
}

impl Api {
    /// See the module.
    pub fn usage_of(&self, state: &State, volume: &Volume) -> VolumeUsage {
        let changed = state.tree(volume.vtree).map_or(0, |tree| tree.changed.get());
        let (mut usage, mut groups, mut is_current) = (VolumeUsage::default(), 0, true);
        let add = |sum: &mut u64, blocks: u64| *sum = sum.saturating_add(blocks.saturating_mul(BLOCK_SIZE.into()));
        for (id, census) in &self.servers().known().census {
            let device = state.device(*id).filter(|device| device.alive && device.pool == Some(volume.pool));
            if !device.and_then(|device| state.sds(device.sds)).is_some_and(|sds| sds.alive) {
                continue;
            }
            let written = census.volumes.get(&volume.id.get()).copied().unwrap_or(0);
            let tree = census.trees.get(&volume.vtree.get());
            add(&mut usage.written_bytes, written);
            add(&mut usage.tree_bytes, tree.map_or(written, |tree| tree.blocks));
            add(&mut usage.snapshot_bytes, tree.map_or(0, |tree| tree.snapshot_blocks));
            usage.merge_left_chunks =
                usage.merge_left_chunks.saturating_add(tree.map_or(0, |tree| tree.unmerged_chunks));
            groups += u64::from(census.pgs);
            is_current &= census.revision >= changed;
        }
        let complete = is_current && state.pool(volume.pool).is_some_and(|pool| groups == u64::from(pool.pg_count));
        VolumeUsage { complete, ..usage }
    }
}
