//! The space that volumes and snapshots take, as the sum of what the primaries of their pool have counted.
//!
//! A server counts each allocated block for one volume, the oldest that sees it. Here a volume also gets the blocks of
//! its snapshots. So a clone has what it wrote itself, and the volumes of a pool add up to its USED.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use pflex_proto::{
    ids::{ByteCount, PoolId, VolumeId},
    pb::{DeviceCensus, VolumeCensus},
};

use super::{DeviceReports, bytes_of, scaled, sum};
use crate::state::{feature, model::Volume};

/// The data of a volume and of its volume tree (the snapshots and clones that share data with it), in bytes of one
/// copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VolumeUsage {
    /// The written data that a reader of the volume sees.
    pub written_bytes: u64,
    /// All data of the volume's tree, including snapshots and clones.
    pub tree_bytes: u64,
    /// Data of the volume's tree that no writable volume sees: deleting all snapshots frees it.
    pub snapshot_bytes: u64,
    /// Chunks of the volume's tree, in all copies, in which unreferenced layers are still to be merged.
    pub merge_left_chunks: u64,
    /// The figures cover every placement group once, and were counted with the volume tree as it is now.
    pub complete: bool,
}

/// The pool space that a volume or snapshot takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allocation {
    /// The space of the volume and its snapshots. `None` for a snapshot that counts with its volume.
    pub allocated: Option<ByteCount>,
    /// What deleting only this volume or snapshot would free.
    pub reclaimable: ByteCount,
}

impl feature::Capacity {
    /// Returns how much data a volume and its volume tree hold.
    pub fn volume_usage(&self, volume: &Volume, device_reports: &DeviceReports) -> VolumeUsage {
        let counts = self.counts_by_pool(device_reports).remove(&volume.pool).unwrap_or_default();
        let written = |count: &DeviceCensus| count.volumes.get(&volume.id.get()).copied().unwrap_or(0);
        let trees = || counts.iter().map(|count| (count.trees.get(&volume.vtree.get()), written(count)));
        let changed = self.snapshots().tree(volume.vtree).map_or(0, |tree| tree.changed.get());
        VolumeUsage {
            written_bytes: bytes_of(sum(trees().map(|(_, written)| written))),
            tree_bytes: bytes_of(sum(trees().map(|(tree, written)| tree.map_or(written, |tree| tree.blocks)))),
            snapshot_bytes: bytes_of(sum(trees().filter_map(|(tree, _)| Some(tree?.snapshot_blocks)))),
            merge_left_chunks: sum(trees().filter_map(|(tree, _)| Some(tree?.unmerged_chunks))),
            complete: self.covers(volume.pool, &counts) && counts.iter().all(|count| count.revision >= changed),
        }
    }

    /// The allocations of these volumes and of the others in their trees. A pool is left out while some of its
    /// placement groups are not counted: its figures would be wrong.
    pub fn allocations<'a>(
        &self,
        volumes: impl Iterator<Item = &'a Volume>,
        device_reports: &DeviceReports,
    ) -> HashMap<VolumeId, Allocation> {
        let mut counts = self.counts_by_pool(device_reports);
        counts.retain(|pool, counts| self.covers(*pool, counts));
        let trees: BTreeSet<_> =
            volumes.filter(|volume| counts.contains_key(&volume.pool)).map(|volume| volume.vtree).collect();
        let members = || trees.iter().flat_map(|tree| self.snapshots().volumes_of_tree(*tree));
        let totals = totals(members(), counts.values().flatten().copied());
        let mut allocations = HashMap::new();
        let mut owned: HashMap<VolumeId, u64> = HashMap::new();
        for volume in members() {
            let total = totals.get(&volume.id.get()).copied().unwrap_or_default();
            let reclaimable = ByteCount(bytes_of(total.reclaimable_blocks));
            allocations.insert(volume.id, Allocation { allocated: None, reclaimable });
            let blocks = owned.entry(self.owner_of(volume).id).or_default();
            *blocks = blocks.saturating_add(total.allocated_blocks);
        }
        for (owner, blocks) in owned {
            allocations.entry(owner).and_modify(|allocation| allocation.allocated = Some(ByteCount(bytes_of(blocks))));
        }
        allocations
    }

    /// The space that a volume and its snapshots need after a volume move.
    pub(super) fn bytes_to_move(&self, volume: &Volume, device_reports: &DeviceReports) -> u64 {
        let counts = self.counts_by_pool(device_reports).remove(&volume.pool).unwrap_or_default();
        let family = self.volumes().family_of(volume);
        let blocks = |count: &&DeviceCensus| {
            let own = figures(count, volume.id.get());
            let allocated = |member: &&Volume| figures(count, member.id.get()).allocated_blocks;
            // A clone also takes along what it shares with its origin, which counts for the origin now.
            let newer = sum(family.iter().filter(|member| member.id > volume.id).map(allocated));
            sum(family.iter().map(allocated)).max(own.standalone_blocks.saturating_add(newer))
        };
        let pg_count = self.pool(volume.pool).map_or(0, |pool| pool.pg_count);
        scaled(bytes_of(sum(counts.iter().map(blocks))), pg_count.into(), counted_pgs(&counts)).unwrap_or(0)
    }

    /// The volume whose allocated space includes this one: for a snapshot its volume, unless that is deleted.
    fn owner_of<'a>(&'a self, volume: &'a Volume) -> &'a Volume {
        let origin =
            |snapshot: &&Volume| self.volume(snapshot.snapshot_of?).filter(|origin| origin.vtree == snapshot.vtree);
        std::iter::successors(Some(volume), origin).last().unwrap_or(volume)
    }

    /// The usage counts of the devices in service, by pool.
    fn counts_by_pool<'a>(&self, device_reports: &'a DeviceReports) -> BTreeMap<PoolId, Vec<&'a DeviceCensus>> {
        let mut pools: BTreeMap<PoolId, Vec<&DeviceCensus>> = BTreeMap::new();
        for (id, count) in &device_reports.counts {
            let device =
                self.device(*id).filter(|device| device.alive && self.sds(device.sds).is_some_and(|sds| sds.alive));
            if let Some(pool) = device.and_then(|device| device.pool) {
                pools.entry(pool).or_default().push(count);
            }
        }
        pools
    }

    fn covers(&self, pool: PoolId, counts: &[&DeviceCensus]) -> bool {
        self.pool(pool).is_some_and(|pool| counted_pgs(counts) == u64::from(pool.pg_count))
    }
}

fn counted_pgs(counts: &[&DeviceCensus]) -> u64 {
    sum(counts.iter().map(|count| count.pgs.into()))
}

/// A device's usage figures for one volume. The device omits the allocated blocks if they equal the written ones.
fn figures(count: &DeviceCensus, volume: u64) -> VolumeCensus {
    count.allocations.get(&volume).copied().unwrap_or_else(|| {
        let blocks = count.volumes.get(&volume).copied().unwrap_or(0);
        VolumeCensus { allocated_blocks: blocks, reclaimable_blocks: blocks, standalone_blocks: blocks }
    })
}

/// Sums the space usage that the devices counted for each volume.
fn totals<'a>(
    volumes: impl Iterator<Item = &'a Volume>,
    counts: impl Iterator<Item = &'a DeviceCensus>,
) -> HashMap<u64, VolumeCensus> {
    let mut totals: HashMap<u64, VolumeCensus> = volumes.map(|volume| (volume.id.get(), Default::default())).collect();
    let wanted: Vec<u64> = totals.keys().copied().collect();
    for count in counts {
        let mut add = |id: &u64| {
            let (Some(total), more) = (totals.get_mut(id), figures(count, *id)) else { return };
            total.allocated_blocks = total.allocated_blocks.saturating_add(more.allocated_blocks);
            total.reclaimable_blocks = total.reclaimable_blocks.saturating_add(more.reclaimable_blocks);
        };
        // Iterate over the shorter of the two volume lists: either may have half a million entries.
        if wanted.len() < count.volumes.len() {
            wanted.iter().for_each(&mut add);
        } else {
            count.volumes.keys().for_each(&mut add);
        }
    }
    totals
}
