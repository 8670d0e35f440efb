//! The volumes of the cluster map, with the indexes that spare servers, clients and the console a scan of them all.

use std::{ops::Deref, sync::Arc};

use pflex_proto::{
    ids::{SdcId, VolumeId, VtreeId},
    internal_volume,
};

use super::{Table, VolumeInfo};
use crate::cow_map::CowSet;

/// The cluster's volumes by id. Lookups return them in id order.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    table: Table<VolumeId, Arc<VolumeInfo>>,
    index: CowSet<(Tag, VolumeId)>,
    counts: VolumeCounts,
}

/// The numbers of volumes that users see.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VolumeCounts {
    /// Volumes, clones included.
    pub volumes: usize,
    /// Snapshots, writable or not.
    pub snapshots: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Tag {
    /// Not for the volume that has the tree's id: most trees have no other.
    InTree(VtreeId),
    MappedTo(SdcId),
    /// The checksum of the name.
    Named(u32),
}

impl Volumes {
    /// Returns the volumes of a snapshot tree.
    pub fn of_tree(&self, tree: VtreeId) -> impl Iterator<Item = &VolumeInfo> {
        let first = self.table.get(&VolumeId(tree.0)).filter(|volume| volume.vtree == tree);
        first.map(AsRef::as_ref).into_iter().chain(self.tagged(Tag::InTree(tree)))
    }

    /// Returns whether a snapshot tree has a volume.
    pub fn any_of_tree(&self, tree: VtreeId) -> bool {
        self.of_tree(tree).next().is_some()
    }

    /// Returns the volumes that are mapped to a client.
    pub fn mapped_to(&self, sdc: SdcId) -> impl Iterator<Item = &VolumeInfo> {
        self.tagged(Tag::MappedTo(sdc))
    }

    /// Returns the numbers of volumes and snapshots, without the internal ones.
    pub const fn counts(&self) -> VolumeCounts {
        self.counts
    }

    pub(super) fn named(&self, name: &str) -> Option<&VolumeInfo> {
        self.tagged(name_tag(name)).find(|volume| volume.name == name)
    }

    pub(super) fn insert(&mut self, volume: VolumeInfo) {
        self.reindex(volume.id, Some(&volume));
        self.table.insert(volume.id, Arc::new(volume));
    }

    pub(super) fn remove(&mut self, id: VolumeId) {
        self.reindex(id, None);
        self.table.remove(&id);
    }

    fn reindex(&mut self, id: VolumeId, now: Option<&VolumeInfo>) {
        let before = self.table.get(&id).map(AsRef::as_ref);
        self.index.replace(&before.map(entries).unwrap_or_default(), &now.map(entries).unwrap_or_default());
        if let Some(count) = before.and_then(|volume| self.counts.of(volume)) {
            *count -= 1;
        }
        if let Some(count) = now.and_then(|volume| self.counts.of(volume)) {
            *count += 1;
        }
    }

    fn tagged(&self, tag: Tag) -> impl Iterator<Item = &VolumeInfo> {
        let entries = self.index.range((tag, VolumeId(0))..=(tag, VolumeId(u64::MAX)));
        entries.map(|(_, id)| self.table[id].as_ref())
    }
}

impl Deref for Volumes {
    type Target = Table<VolumeId, Arc<VolumeInfo>>;

    fn deref(&self) -> &Self::Target {
        &self.table
    }
}

impl VolumeCounts {
    fn of(&mut self, volume: &VolumeInfo) -> Option<&mut usize> {
        let count = if volume.layers.snapshot_of.is_some() { &mut self.snapshots } else { &mut self.volumes };
        (!internal_volume::is_internal(&volume.name)).then_some(count)
    }
}

fn entries(volume: &VolumeInfo) -> Vec<(Tag, VolumeId)> {
    let tree = (volume.vtree.0 != volume.id.0).then_some(Tag::InTree(volume.vtree));
    let clients = volume.mappings.iter().map(|mapping| Tag::MappedTo(mapping.sdc));
    clients.chain(tree).chain([name_tag(&volume.name)]).map(|tag| (tag, volume.id)).collect()
}

fn name_tag(name: &str) -> Tag {
    Tag::Named(crc32c::crc32c(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn the_indexes_find_what_a_scan_finds() {
        let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
        println!("PFLEX_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut volumes = Volumes::default();
        for _ in 0..300 {
            let id = rng.random_range(1..20);
            let sdc_id = rng.random_range(1..4);
            let vtree_id = rng.random_range(1..=id);
            let snapshot_of = rng.random_range(0..2);
            let name = format!("v{id}{}", ["", "-renamed", "@.backup-1"][rng.random_range(0..3)]);
            let mapping = pb::Mapping { sdc_id, access: pb::Access::ReadOnly.into(), ..Default::default() };
            let volume = pb::Volume { id, name: name.clone(), vtree_id, snapshot_of, ..Default::default() };
            let volume = pb::Volume { size_bytes: 1 << 20, mappings: vec![mapping], ..volume };
            match rng.random_bool(0.7) {
                true => volumes.insert(volume.try_into().unwrap()),
                false => volumes.remove(VolumeId(id)),
            }
            let scan = |is_wanted: &dyn Fn(&VolumeInfo) -> bool| {
                let mut found: Vec<&VolumeInfo> = volumes.values().map(AsRef::as_ref).collect();
                found.retain(|volume| is_wanted(volume));
                found.sort_by_key(|volume| volume.id);
                found
            };
            let tree = VtreeId(vtree_id);
            let sdc = SdcId(sdc_id);
            assert_eq!(Vec::from_iter(volumes.of_tree(tree)), scan(&|it| it.vtree == tree));
            assert_eq!(Vec::from_iter(volumes.mapped_to(sdc)), scan(&|it| it.mapping(sdc).is_some()));
            assert_eq!(Vec::from_iter(volumes.named(&name)), scan(&|it| it.name == name));
            let count = |of: bool| scan(&|it| !it.name.contains('@') && it.layers.snapshot_of.is_some() == of).len();
            assert_eq!(volumes.counts(), VolumeCounts { volumes: count(false), snapshots: count(true) });
        }
    }
}
