//! Adopts the volumes, snapshots and mappings of a server's catalog (its stored cluster map) after a restore, and
//! learns from it which volumes were deleted.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::map::{
    MappingIdentity,
    id_ranges::{contains, subtract},
};
use pflex_proto::{
    ids::{LogTime, PoolId, Revision, SdcId, VolumeEpoch, VolumeId, VtreeId},
    layer_tree::Tree,
    pb,
};

use super::{Adoption, claim_name};
use crate::state::{
    State,
    apply::{Context, recovery::trees::decode_reported_volume},
    feature,
    model::{Access, Mapping, Pool, Protection, Volume, VolumeTree},
    snapshot::unused_layers::skip_after_restore,
};

impl feature::Recovery {
    /// Adopts the volumes of a server's catalog (its stored cluster map). Returns those that changed after the backup
    /// in pools that have already served IO without this catalog.
    pub(super) fn adopt_volumes(&mut self, context: Context, adoption: &Adoption<'_>) -> Result<Vec<String>, String> {
        let catalog = adoption.catalog;
        let trees = catalog.trees.iter().map(|tree| Ok((VtreeId(tree.id), decode_tree(tree)?)));
        let mut trees: BTreeMap<_, _> = trees.collect::<Result<_, String>>()?;
        let unaccounted = self.volume_id_accounting().map(|(_, ids)| ids.to_vec()).unwrap_or_default();
        let present: BTreeSet<VtreeId> = self.volumes.values().map(|volume| volume.vtree).collect();
        let mut adopted = BTreeMap::new();
        let mut left = BTreeSet::new();
        let mut too_late = Vec::new();
        for raw in &catalog.volumes {
            let id = VtreeId(raw.vtree_id);
            let pool = PoolId(raw.pool_id);
            let plain = VolumeTree { id, pool, changed: Revision(0), layers: Tree::new(), moving: None };
            let volume = decode_reported_volume(trees.get(&id).unwrap_or(&plain), raw.clone())?;
            let before = self.volumes.get(volume.id);
            let is_open = adoption.pools.contains(&pool) && before.is_none_or(|it| adoption.pools.contains(&it.pool));
            // A volume tree that the cluster never knew replaces nothing, so it is adopted even into a pool in service.
            let is_new = before.is_none() && !present.contains(&id) && contains(&unaccounted, VolumeId(id.get()));
            if !is_open && (is_new || before.is_some_and(|it| it.size < volume.size || it.vtree < volume.vtree)) {
                too_late.push(volume.name.clone());
            }
            if is_open || (is_new && self.pools.contains(pool)) {
                adopted.insert(volume.id, (volume, &raw.mappings));
            } else {
                left.extend([volume.id, VolumeId(id.get())]);
            }
        }
        let replaced: BTreeSet<VtreeId> = adopted.values().map(|(volume, _)| volume.vtree).collect();
        // The catalog decides whether a volume exists or was deleted, except for these id ranges, whose fate it does
        // not know.
        let unknown = catalog.unaccounted_volumes.iter().map(|ids| (VolumeId(ids.first), VolumeId(ids.last)));
        let unknown = unknown.chain(left.iter().map(|id| (*id, *id))).collect();
        let known = subtract(catalog.last_volume_id.map(|last| (VolumeId(1), VolumeId(last))).as_slice(), unknown);

        let is_obsolete = |it: &&Volume| {
            let is_displaced = replaced.contains(&it.vtree) || !self.pools.contains(it.pool);
            adoption.pools.contains(&it.pool)
                && !adopted.contains_key(&it.id)
                && (is_displaced || contains(&known, it.id))
        };
        let obsolete: Vec<VolumeId> = self.volumes.values().filter(is_obsolete).map(|volume| volume.id).collect();
        for id in &obsolete {
            self.remove::<Volume>(*id);
        }
        // A volume that is dropped here without a recorded deletion does not count as deleted, so servers keep its
        // chunks.
        let undeleted = obsolete.into_iter().filter(|id| !contains(&known, *id)).map(|id| (id, id)).collect();
        self.update_unaccounted(known, undeleted);

        trees.retain(|id, _| replaced.contains(id));
        for (id, mut tree) in trees {
            skip_after_restore(&mut tree.layers);
            // The tree's layer numbers may already have been raised, for an older catalog or at the end of the
            // recovery, and must never decrease (layer rule L5).
            tree.layers.runs = tree.layers.runs.max(self.trees.get(id).map_or(0, |before| before.layers.runs));
            self.put(tree);
        }
        self.put_volumes(context, adoption, adopted);
        if !adoption.recovering {
            self.raise_heads(&replaced);
        }
        Ok(too_late)
    }

    fn put_volumes(
        &mut self,
        context: Context,
        adoption: &Adoption<'_>,
        adopted: BTreeMap<VolumeId, (Volume, &Vec<pb::Mapping>)>,
    ) {
        let others = self.volumes.values().filter(|volume| !adopted.contains_key(&volume.id));
        let mut taken: BTreeSet<String> = others.map(|volume| volume.name.clone()).collect();
        taken.extend(self.barriers.values().flat_map(|barrier| &barrier.volumes).map(|one| one.name.clone()));
        // After the recovery the mappings of a known volume may have been revoked, so they stay as they are.
        let remapped: BTreeSet<VolumeId> =
            adopted.keys().copied().filter(|id| adoption.recovering || !self.volumes.contains(*id)).collect();
        let is_stale = |(volume, sdc): &(VolumeId, SdcId)| {
            remapped.contains(volume) || !self.volumes.contains(*volume) || !self.sdcs.contains(*sdc)
        };
        for key in self.mappings.keys().filter(is_stale).collect::<Vec<_>>() {
            self.remove::<Mapping>(key);
        }
        for (id, (volume, mappings)) in adopted {
            let before = self.volumes.get(id);
            // Raise the volume's epoch to revoke all IO tokens from before the restore (safety rule S20).
            let epoch = VolumeEpoch(volume.epoch.get().saturating_add(State::RESTORE_SKIP));
            let epoch = before.map_or(epoch, |before| before.epoch.next().max(epoch));
            let policy = before.and_then(|before| before.policy);
            let is_unchanged =
                |it: &Protection| volume.protected.is_some_and(|new| new.until_wall_ms == it.until_wall_ms);
            let unchanged = before.and_then(|before| before.protected).filter(is_unchanged);
            let protected = unchanged.or(volume.protected.map(|it| rebase_protection(context, it)));
            let project = adoption.project(&volume.project, before.map(|before| &before.project));
            let name = claim_name(&mut taken, &volume.name, id.get());
            self.update::<Pool>(volume.pool, |pool| pool.used = true);
            self.put(Volume { name, epoch, policy, protected, project, ..volume });
            for mapping in mappings.iter().filter(|_| remapped.contains(&id)) {
                let writes = mapping.access() == pb::Access::ReadWrite && !self.is_limited_to_reading(id);
                let access = if writes { Access::ReadWrite } else { Access::ReadOnly };
                let pb::Mapping { sdc_id, iops_limit, bandwidth_limit, .. } = *mapping;
                let identity = MappingIdentity::new(mapping.mapped_epoch, mapping.writable_epoch);
                if self.sdcs.contains(SdcId(sdc_id)) {
                    self.put(Mapping { volume: id, sdc: SdcId(sdc_id), access, iops_limit, bandwidth_limit, identity });
                }
            }
        }
    }
}

/// Decodes a volume tree. A volume move that was in progress is abandoned: its volumes are intact in their old tree.
fn decode_tree(raw: &pb::Tree) -> Result<VolumeTree, String> {
    let layers = Tree::try_from(raw).map_err(|why| why.to_string())?;
    Ok(VolumeTree {
        id: VtreeId(raw.id),
        pool: PoolId(raw.pool_id),
        changed: Revision(raw.changed),
        layers,
        moving: None,
    })
}

/// Recomputes a snapshot's deletion protection deadline from the wall clock. The restore from backup rewound log time,
/// so the old deadline would extend the protection by the age of the backup.
fn rebase_protection(context: Context, protection: Protection) -> Protection {
    let left_ms = protection.until_wall_ms.saturating_sub(context.wall_time_ms);
    Protection { until: LogTime(context.log_time.get().saturating_add(left_ms)), ..protection }
}
