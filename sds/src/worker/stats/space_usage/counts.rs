//! The figures of usage accounting, and the parts of the cluster map that they depend on. Pure.

use std::{collections::HashSet, sync::Arc};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{DeviceId, LayerId, PgId, PoolId, Revision, VolumeId, VtreeId},
    layer_tree::Tree,
    pb::{DeviceCensus, TreeCensus, VolumeCensus},
};

/// The PG index under which the chunks of another pool are counted.
pub(super) const OTHER_POOL: u32 = u32::MAX;

/// The device's pool, that pool's PG count, and the PGs of which the device is primary.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Placement {
    pub(super) pool: Option<PoolId>,
    pub(super) pg_count: u32,
    pub(super) primary_pgs: HashSet<PgId>,
}

/// Everything besides its chunks that a tree's figures depend on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Basis {
    pub(super) placement: Arc<Placement>,
    pub(super) volumes: Volumes,
}

/// The volumes of a tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Volumes {
    /// The tree is deleted, unknown, or the target of a volume move.
    None,
    /// The tree has no layers, and one volume with the tree's id.
    Plain,
    /// The volumes, oldest first, and for each its head layer and whether it is read-only.
    Layered { layers: Arc<Tree>, ids: Arc<[VolumeId]>, heads: Arc<[(LayerId, bool)]> },
}

/// The figures of some chunks of one tree, in blocks unless named otherwise.
#[derive(Clone, Debug, Default)]
pub(super) struct Counts {
    pub(super) chunks: u64,
    pub(super) primary_chunks: u64,
    pub(super) primary_allocated: u64,
    pub(super) tree: TreeCensus,
    /// What each volume of [`Volumes::Layered`] sees, and its space.
    pub(super) volumes: Vec<(u64, VolumeCensus)>,
    /// The allocation of each replica, sorted by PG index.
    replicas: Vec<(u32, u64)>,
}

/// A tree's figures, with their basis.
#[derive(Clone, Debug)]
pub(super) struct TreeCount {
    pub(super) basis: Basis,
    /// The newest map that is known to have this basis.
    pub(super) revision: Revision,
    pub(super) counts: Counts,
}

impl Placement {
    pub(super) fn of(map: &ClusterMap, device: DeviceId) -> Self {
        let pool = map.devices.get(&device).and_then(|device| map.pools.get(&device.pool?));
        Self {
            pool: pool.map(|pool| pool.id),
            pg_count: pool.map_or(0, |pool| pool.pg_count),
            primary_pgs: map.pgs_led_by(device).collect(),
        }
    }

    /// Returns whether both assign each chunk to the same PG.
    pub(super) fn has_pgs_of(&self, other: &Self) -> bool {
        (self.pool, self.pg_count) == (other.pool, other.pg_count)
    }
}

impl Basis {
    /// Returns the basis of tree `id`.
    pub(super) fn of(map: &ClusterMap, placement: &Arc<Placement>, id: VtreeId) -> Self {
        let volumes = match map.trees.get(&id) {
            Some(tree) => {
                let volumes: Vec<_> = map.volumes.of_tree(id).filter(|volume| !volume.layers.is_plain()).collect();
                Volumes::Layered {
                    layers: Arc::clone(&tree.layers),
                    ids: volumes.iter().map(|volume| volume.id).collect(),
                    heads: volumes.iter().map(|volume| (volume.layers.head, volume.layers.frozen)).collect(),
                }
            }
            // A volume move may have taken the tree's volume away.
            None if map.volumes.get(&VolumeId(id.0)).is_some_and(|volume| volume.vtree == id) => Volumes::Plain,
            None => Volumes::None,
        };
        Self { placement: Arc::clone(placement), volumes }
    }
}

impl Counts {
    /// Returns the allocation of the replica of the PG with this index.
    pub(super) fn replica(&mut self, index: u32) -> &mut u64 {
        let at = self.replicas.binary_search_by_key(&index, |(index, _)| *index).unwrap_or_else(|at| {
            self.replicas.insert(at, (index, 0));
            at
        });
        &mut self.replicas[at].1
    }

    /// Replaces the part `old` of this sum with `new`.
    pub(super) fn replace(&mut self, old: &Self, new: &Self) {
        self.combine(new, |sum, part| *sum += part);
        self.combine(old, |sum, part| *sum -= part);
    }

    fn combine(&mut self, other: &Self, apply: impl Fn(&mut u64, u64)) {
        apply(&mut self.chunks, other.chunks);
        apply(&mut self.primary_chunks, other.primary_chunks);
        apply(&mut self.primary_allocated, other.primary_allocated);
        apply(&mut self.tree.blocks, other.tree.blocks);
        apply(&mut self.tree.snapshot_blocks, other.tree.snapshot_blocks);
        apply(&mut self.tree.unmerged_chunks, other.tree.unmerged_chunks);
        self.volumes.resize(self.volumes.len().max(other.volumes.len()), Default::default());
        for ((blocks, space), (other_blocks, other_space)) in self.volumes.iter_mut().zip(&other.volumes) {
            apply(blocks, *other_blocks);
            apply(&mut space.allocated_blocks, other_space.allocated_blocks);
            apply(&mut space.reclaimable_blocks, other_space.reclaimable_blocks);
            apply(&mut space.standalone_blocks, other_space.standalone_blocks);
        }
        for (index, blocks) in &other.replicas {
            apply(self.replica(*index), *blocks);
        }
    }
}

impl TreeCount {
    /// Adds the figures of tree `id` to a report that already lists the in-sync replicas.
    pub(super) fn add_to(&self, id: VtreeId, census: &mut DeviceCensus) {
        let counts = &self.counts;
        census.revision = census.revision.min(self.revision.0);
        for (index, blocks) in &counts.replicas {
            *census.replica_blocks.get_mut(index).unwrap_or(&mut census.other_blocks) += blocks;
        }
        match &self.basis.volumes {
            Volumes::Plain if counts.primary_chunks > 0 => {
                add_volume(census, id.0, counts.tree.blocks, unshared_usage(counts.primary_allocated));
            }
            Volumes::Layered { ids, .. } if counts.chunks > 0 => {
                census.trees.insert(id.0, counts.tree);
                for (id, (blocks, space)) in
                    ids.iter().zip(&counts.volumes).filter(|(_, it)| **it != Default::default())
                {
                    add_volume(census, id.0, *blocks, *space);
                }
            }
            Volumes::None | Volumes::Plain | Volumes::Layered { .. } => {}
        }
    }
}

fn add_volume(census: &mut DeviceCensus, id: u64, blocks: u64, space: VolumeCensus) {
    census.volumes.insert(id, blocks);
    if space != unshared_usage(blocks) {
        census.allocations.insert(id, space);
    }
}

/// Returns the space usage of a volume that shares no blocks with snapshots or clones.
pub(super) const fn unshared_usage(blocks: u64) -> VolumeCensus {
    VolumeCensus { allocated_blocks: blocks, reclaimable_blocks: blocks, standalone_blocks: blocks }
}
