//! After a restore from backup, the newest version of a volume tree that a device reports replaces the backup's version
//! of the tree and its volumes (layer rule L13). A snapshot deleted after the backup has been merged and would show
//! mixed data. A snapshot taken later exists, and later writes are in layers that the backup does not know.
//!
//! These reports contain no mappings. They are used only if they are newer than the backup and every catalog, which is
//! the case when the servers run a release without catalogs.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{ByteCount, LayerId, LogTime, PoolId, Revision, VolumeEpoch, VolumeId, VtreeId},
    layer_tree::{LayerResolution, Tree},
    pb,
};
use prost::Message as _;

use crate::{
    command::proto,
    state::{
        State,
        apply::{CommandRejection, validate},
        feature,
        limits::{MAX_REPORTED_TREES, MAX_SNAPSHOT_NAME_BYTES, MAX_TREE_VOLUMES},
        model::{
            BarrierId, Mapping, Minute, PolicyId, Pool, Protection, ReportedTree, Tick, Volume, VolumeData, VolumeTree,
        },
        snapshot::unused_layers::{add_top_layer, skip_after_restore},
    },
};

impl feature::Recovery {
    /// Validates the volume trees in a device's recovery report and returns those that can still be adopted.
    pub(in crate::state::apply) fn reported_trees(
        &self,
        object: &str,
        report: &proto::ReportGroups,
    ) -> Result<Vec<ReportedTree>, CommandRejection> {
        let last = self.counters().volume;
        let known = report.trees.iter().map(|bytes| {
            decode_reported_tree(bytes).and_then(|known| match known.volumes.iter().find(|volume| volume.id > last) {
                Some(volume) => Err(format!("volume {} was never created", volume.id)),
                None => Ok(known),
            })
        });
        let mut known: Vec<ReportedTree> = known.collect::<Result<_, String>>().map_err(|why| {
            validate::invalid(
                object,
                format!("it reported an invalid volume tree (a volume with its snapshots and clones): {why}"),
            )
        })?;
        if !self.is_recovering() {
            let dormant = self.dormant_pools();
            known.retain(|known| dormant.contains(&known.tree.pool));
        }
        let new = known.iter().filter(|known| !self.reported_trees.contains(known.tree.id)).count();
        if self.reported_trees.len() + new > MAX_REPORTED_TREES {
            return Err(validate::limit(object, MAX_REPORTED_TREES, "reported volume trees"));
        }
        Ok(known)
    }

    /// Stores the newest version of each volume tree that devices have reported since the restore.
    pub(in crate::state::apply) fn store_reported_trees(&mut self, reported: Vec<ReportedTree>) {
        for known in reported {
            let newer = |before: &ReportedTree| before.tree.changed < known.tree.changed;
            if self.reported_trees.get(known.tree.id).is_none_or(newer) {
                self.put(known);
            }
        }
    }

    /// Rejects ending the recovery while a server whose release lacks snapshot support would overwrite the snapshots
    /// that devices reported.
    pub(in crate::state::apply) fn check_layer_support_for_reports(&self) -> Result<(), CommandRejection> {
        let pools: BTreeSet<PoolId> = self.reported_trees.values().map(|known| known.tree.pool).collect();
        pools.into_iter().try_for_each(|pool| self.snapshots().check_layer_support(pool))
    }

    /// Returns the volume trees that devices reported and that changed after the backup.
    pub(in crate::state::apply) fn trees_after_backup(&self) -> impl Iterator<Item = &ReportedTree> {
        let backup = self.cluster().map(|cluster| cluster.revision_of_backup).unwrap_or_default();
        self.reported_trees.values().filter(move |known| known.tree.changed > backup)
    }

    /// Marks pools for which devices reported volume trees as used: a pool that was empty in the backup may have
    /// received data since.
    pub(in crate::state::apply) fn mark_reported_pools_used(&mut self) {
        let pools = self.trees_after_backup().map(|known| known.tree.pool);
        for id in pools.filter(|id| self.pgs_of(*id).next().is_some()).collect::<BTreeSet<_>>() {
            self.update::<Pool>(id, |pool| pool.used = true);
        }
    }

    /// Replaces the volume trees of `pools` with their newer reported versions and returns the ids of those that have
    /// volumes. A moved volume leaves its old tree only if that tree's pool is `unserved` since the restore.
    pub(in crate::state::apply) fn adopt_trees(
        &mut self,
        pools: &BTreeSet<PoolId>,
        unserved: &BTreeSet<PoolId>,
    ) -> BTreeSet<VtreeId> {
        let is_idle = |volume: &Volume| volume.barrier.is_none() && self.volumes().move_of(volume).is_none();
        let fits = |ReportedTree { tree, .. }: &&ReportedTree| {
            pools.contains(&tree.pool)
                && self.pgs_of(tree.pool).next().is_some()
                && self.snapshots().volumes_of_tree(tree.id).all(|volume| volume.pool == tree.pool && is_idle(volume))
        };
        let mut all: Vec<ReportedTree> = self.trees_after_backup().filter(fits).cloned().collect();
        for ReportedTree { tree, volumes } in &mut all {
            let follows = |now: &Volume| now.vtree <= tree.id && unserved.contains(&now.pool) && is_idle(now);
            volumes.retain(|volume| self.volumes.get(volume.id).is_none_or(follows));
            // The head layers may already have been raised once since the restore, and must never decrease (layer rule
            // L5).
            let present = volumes.iter().filter_map(|volume| self.trees.get(self.volumes.get(volume.id)?.vtree));
            tree.layers.runs = present.map(|tree| tree.layers.runs).fold(tree.layers.runs, u32::max);
        }
        // A volume that was moved appears in two volume trees. The new one has the higher id, so it comes later and
        // wins.
        let assignment: BTreeMap<VolumeId, VtreeId> =
            all.iter().flat_map(|known| &known.volumes).map(|volume| (volume.id, volume.vtree)).collect();
        let mut adopted = BTreeSet::new();
        for ReportedTree { tree, volumes } in all {
            let before: Vec<VolumeId> = self.snapshots().volumes_of_tree(tree.id).map(|volume| volume.id).collect();
            for gone in before.iter().filter(|id| assignment.get(id).is_none_or(|home| *home < tree.id)) {
                let mappings: Vec<_> = self.mappings_of(*gone).map(|mapping| (*gone, mapping.sdc)).collect();
                for key in mappings {
                    self.remove::<Mapping>(key);
                }
                self.remove::<Volume>(*gone);
            }
            self.update::<Pool>(tree.pool, |pool| pool.used = true);
            for volume in volumes {
                let before = self.volumes.get(volume.id);
                // Raise the volume's epoch to revoke all IO tokens from before the restore (safety rule S20).
                let epoch = VolumeEpoch(volume.epoch.get().saturating_add(State::RESTORE_SKIP));
                let epoch = before.map_or(epoch, |before| before.epoch.max(epoch));
                let policy = before.and_then(|before| before.policy);
                adopted.insert(volume.id);
                self.put(Volume { epoch, policy, ..volume });
            }
            let mut layers = tree.layers;
            skip_after_restore(&mut layers);
            self.put(VolumeTree { layers, ..tree });
        }
        self.resolve_name_collisions(&adopted);
        let trees: BTreeSet<VtreeId> = assignment.into_values().collect();
        self.account_for(&trees);
        trees
    }

    /// Raises the head layers of writable volumes above any unreported layer. A server that was declared lost may be
    /// writing such a layer, and a server's head layer never decreases (layer rule L5).
    pub(in crate::state::apply) fn raise_heads(&mut self, trees: &BTreeSet<VtreeId>) {
        let written = self.volumes.values().filter(|volume| !volume.frozen && trees.contains(&volume.vtree));
        let heads: Vec<_> = written.map(|volume| (volume.id, volume.vtree, volume.head)).collect();
        for (id, tree, head) in heads {
            let mut raised = None;
            self.update::<VolumeTree>(tree, |tree| raised = add_top_layer(&mut tree.layers, head));
            self.update::<Volume>(id, |volume| volume.head = raised.unwrap_or(head));
        }
    }

    /// Renames volumes that were adopted from device reports and whose names collide with another volume, for example
    /// one from the backup.
    fn resolve_name_collisions(&mut self, adopted: &BTreeSet<VolumeId>) {
        if adopted.is_empty() {
            return;
        }
        let others = self.volumes.values().filter(|volume| !adopted.contains(&volume.id));
        let mut names: BTreeSet<String> = others.map(|volume| volume.name.clone()).collect();
        names.extend(self.barriers.values().flat_map(|barrier| &barrier.volumes).map(|one| one.name.clone()));
        for id in adopted {
            let Some(name) = self.volumes.get(*id).map(|volume| volume.name.clone()) else { continue };
            if !names.insert(name) {
                let name = format!("restored-{id}");
                names.insert(name.clone());
                self.update::<Volume>(*id, |volume| volume.name = name);
            }
        }
    }
}

pub(crate) fn decode_reported_tree(bytes: &[u8]) -> Result<ReportedTree, String> {
    let message = pb::KnownTree::decode(bytes).map_err(|why| why.to_string())?;
    let raw = message.tree.ok_or("the volume tree is missing from the record")?;
    let layers = Tree::try_from(&raw).map_err(|why| why.to_string())?;
    let tree = VolumeTree {
        id: VtreeId(raw.id),
        pool: PoolId(raw.pool_id),
        changed: Revision(raw.changed),
        layers,
        moving: None,
    };
    // A deleted volume tree is reported without volumes and without layers.
    if (message.volumes.is_empty() && tree.layers != Tree::new()) || message.volumes.len() > MAX_TREE_VOLUMES {
        return Err(format!("volume tree {} has {} volumes", tree.id, message.volumes.len()));
    }
    let volumes =
        message.volumes.into_iter().map(|volume| decode_reported_volume(&tree, volume)).collect::<Result<_, _>>()?;
    Ok(ReportedTree { tree, volumes })
}

pub(crate) fn decode_reported_volume(tree: &VolumeTree, raw: pb::Volume) -> Result<Volume, String> {
    let id = VolumeId(raw.id);
    let layer = LayerId(raw.layer_id);
    let head = raw.head_layer_id.map_or(layer, LayerId);
    let (name, suffix) = pflex_proto::internal_volume::split(&raw.name).unzip();
    let name = name.unwrap_or(&raw.name);
    let named = name.len() <= MAX_SNAPSHOT_NAME_BYTES
        && name.split('@').chain(suffix).all(|part| validate::name("volume", part).is_ok());
    let size =
        raw.size_bytes > 0 && raw.size_bytes.is_multiple_of(pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE.into());
    let is_live = tree.layers.resolve(head) == LayerResolution::Live(head);
    if !named || !size || !is_live || raw.vtree_id != tree.id.get() || raw.pool_id != tree.pool.get() {
        return Err(format!("volume {id} is invalid: {} bytes in snapshot layer {head}", raw.size_bytes));
    }
    let token_mode = validate::token_mode(raw.token_mode).map_err(|_| format!("volume {id} has no IO token mode"))?;
    let protected = (raw.protected_until_ms != 0)
        .then_some(Protection { until: LogTime(raw.protected_until_log_ms), until_wall_ms: raw.protected_until_ms });
    let tick = Tick { policy: PolicyId(raw.policy_id), minute: Minute(raw.policy_minute) };
    Ok(Volume {
        id,
        name: raw.name,
        pool: tree.pool,
        size: ByteCount(raw.size_bytes),
        vtree: tree.id,
        layer,
        head,
        epoch: VolumeEpoch(raw.epoch),
        token_mode,
        created_wall_ms: raw.created_at_ms,
        data: VolumeData::Presumed,
        wrapped_key: raw.wrapped_key,
        frozen: raw.frozen,
        is_rewritten: raw.is_rewritten,
        snapshot_of: (raw.snapshot_of != 0).then_some(VolumeId(raw.snapshot_of)),
        // Any open snapshot barrier is dropped. The volume can keep the barrier's new head layer.
        barrier: None,
        created_by_barrier: (raw.taken_by != 0).then_some(BarrierId(raw.taken_by)),
        policy: None,
        tick: (raw.policy_id != 0).then_some(tick),
        protected,
        project: raw.project,
    })
}
