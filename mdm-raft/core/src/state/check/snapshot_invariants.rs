//! Invariants of volume trees, snapshots and snapshot barriers.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{ByteOffset, LayerId, VolumeId, VtreeId},
    layer_tree::{LayerResolution, RUN_LENGTH, Tree},
};

use crate::state::{
    feature,
    limits::{MAX_BARRIERS, MAX_SNAPSHOTS_PER_VOLUME, MAX_TREE_VOLUMES},
    model::{BarrierPurpose, Registration, Volume, VolumeTree},
    rows::config::ConfigRow,
};

impl feature::Invariants {
    /// Checks that no volume writes a layer that another one reads, and that no volume tree keeps unreferenced layers.
    pub(super) fn check_layers(&self) -> Result<(), String> {
        let mut heads: BTreeMap<(VtreeId, LayerId), u32> = BTreeMap::new();
        let mut snapshots: BTreeMap<VolumeId, usize> = BTreeMap::new();
        for volume in self.volumes.values() {
            *heads.entry((volume.vtree, volume.head)).or_default() += 1;
            if let Some(of) = volume.snapshot_of.filter(|_| !volume.is_internal()) {
                *snapshots.entry(of).or_default() += 1;
            }
            self.check_head(volume)?;
        }
        for volume in self.volumes.values().filter(|volume| !volume.frozen) {
            let name = &volume.name;
            let head = volume.head;
            hold!(
                heads[&(volume.vtree, head)] == 1,
                "volume {name} writes snapshot layer {head}, which another volume uses"
            );
        }
        let most = snapshots.values().max().copied().unwrap_or_default();
        hold!(most <= MAX_SNAPSHOTS_PER_VOLUME, "a volume has {most} snapshots, more than the limit");
        self.trees.values().try_for_each(|tree| self.check_tree(tree))?;
        self.check_barriers()
    }

    fn check_head(&self, volume: &Volume) -> Result<(), String> {
        let name = &volume.name;
        let head = volume.head;
        let follows = volume.policy.is_none_or(|policy| self.policies.contains(policy));
        hold!(follows, "volume {name} is on a deleted schedule");
        let Some(tree) = self.trees.get(volume.vtree) else {
            let plain =
                head == volume.layer && !volume.frozen && volume.snapshot_of.is_none() && volume.barrier.is_none();
            hold!(plain, "volume {name} has snapshot layers and no volume tree");
            return Ok(());
        };
        hold!(tree.pool == volume.pool, "volume {name} is in another pool than its volume tree");
        hold!(
            tree.layers.resolve(head) == LayerResolution::Live(head),
            "volume {name} has snapshot layer {head}, which is not alive"
        );
        let seen = tree.layers.live.iter().any(|node| node.below == Some(head));
        hold!(volume.frozen || !seen, "volume {name} writes snapshot layer {head}, which has child layers");
        Ok(())
    }

    fn check_tree(&self, tree: &VolumeTree) -> Result<(), String> {
        let id = tree.id;
        tree.layers.check().map_err(|(what, layer)| format!("volume tree {id} is invalid: {what} of layer {layer}"))?;
        let volumes = self.snapshots().volumes_of_tree(id).count();
        hold!(volumes > 0, "volume tree {id} has no volume");
        hold!(volumes <= MAX_TREE_VOLUMES, "volume tree {id} has {volumes} volumes, more than the limit");
        hold!(
            self.snapshots().without_unreferenced_layers(tree) == tree.layers,
            "volume tree {id} has unreferenced layers"
        );
        if let Some(moving) = &tree.moving {
            let is_here = |volume: &VolumeId| self.volumes.get(*volume).is_some_and(|volume| volume.vtree == id);
            let is_live = |layer: &LayerId| tree.layers.resolve(*layer) == LayerResolution::Live(*layer);
            hold!(moving.volumes.iter().all(is_here), "volume tree {id} moves a volume that it does not have");
            hold!(
                moving.closed.union(&moving.copying).all(is_live),
                "volume tree {id} released a layer that is being copied"
            );
            hold!(self.pools.contains(moving.to_pool), "volume tree {id} moves volumes to a pool that is gone");
        }
        let servers = self.devices.values().filter(|device| device.pool == Some(tree.pool)).map(|device| device.sds);
        let lacks_support = |registration: &Registration| registration.lacks_layer_support();
        let outdated = servers
            .filter_map(|sds| self.sds.get(sds))
            .find(|sds| sds.registration.as_ref().is_some_and(lacks_support));
        hold!(
            outdated.is_none(),
            "sds {} would write over volume tree {id}",
            outdated.map_or("", |sds| sds.name.as_str())
        );
        Ok(())
    }

    fn check_barriers(&self) -> Result<(), String> {
        hold!(
            self.barriers.len() <= MAX_BARRIERS,
            "{} snapshot barriers are open, more than the limit",
            self.barriers.len()
        );
        let mut names = BTreeSet::new();
        for barrier in self.barriers.values() {
            let id = barrier.id;
            hold!(id <= self.counters().barrier, "snapshot barrier {id} has an id that was never allocated");
            for one in &barrier.volumes {
                let Some(volume) = self.volumes.get(one.volume).filter(|volume| volume.barrier == Some(id)) else {
                    return Err(format!("volume {} is not marked as part of snapshot barrier {id}", one.volume));
                };
                let tree = self.trees.get(volume.vtree).map(|tree| &tree.layers);
                let is_stacked = tree.and_then(|tree| tree.live.iter().find(|node| node.layer == volume.head));
                let is_stacked = is_stacked.is_some_and(|node| node.below == Some(one.from));
                hold!(
                    is_stacked,
                    "the head of volume {} is not on the layer that snapshot barrier {id} closes",
                    volume.name
                );
                hold!(
                    one.name.is_empty() || names.insert(&one.name),
                    "two snapshot barriers create volume {}",
                    one.name
                );
                hold!(
                    self.volume_by_name(&one.name).is_none(),
                    "snapshot barrier {id} creates volume {}, which exists",
                    one.name
                );
            }
        }
        let lost = |volume: &&Volume| volume.barrier.is_some_and(|barrier| !self.barriers.contains(barrier));
        let lost = self.volumes.values().find(lost);
        hold!(
            lost.is_none(),
            "volume {} is in a snapshot barrier that has ended",
            lost.map_or("", |volume| volume.name.as_str())
        );
        Ok(())
    }

    /// Checks that the current command did not change the data that any volume sees. New layers are allowed, because
    /// they are empty.
    pub(super) fn check_layers_step(&self) -> Result<(), String> {
        let former: BTreeMap<_, _> = self.volumes.changes().map(|(id, before, _)| (id, before)).collect();
        for (id, before, now) in self.trees.changes() {
            let Some(now) = now else { continue };
            let first = Tree::new();
            // The invariant check compares the target volume tree of a volume move with its source tree.
            let fills = |tree: &&VolumeTree| tree.moving.as_ref().is_some_and(|moving| moving.to_tree == id);
            let before = before.or_else(|| self.trees.changes().filter_map(|(_, before, _)| before).find(fills));
            let before = before.map_or(&first, |before| &before.layers);
            let gone = before.retired.iter().flat_map(|gone| [gone.first, gone.last]);
            let known: Vec<LayerId> = before.live.iter().map(|node| node.layer).chain(gone).collect();
            // Volume trees that devices report after a restore (layer rule L13) include the snapshot restores and
            // volume moves since the backup.
            let is_reported =
                self.reported_trees.contains(id) || self.reported_trees.changes().any(|(known, ..)| known == id);
            // A volume tree that a server reports after the recovery lacks the head layers that the MDM added
            // meanwhile. They were never written.
            let is_replaced = |layer: &&LayerId| is_reported && layer.get() / RUN_LENGTH >= before.since;
            let was_recovering =
                self.config.changes().any(|(_, row, _)| matches!(row, Some(ConfigRow::Cluster(it)) if it.recovering));
            for layer in known.iter().filter(|layer| !is_replaced(layer)) {
                let was = before.resolve(*layer);
                let is = now.layers.resolve(*layer);
                hold!(is != LayerResolution::Newer, "volume tree {id} has forgotten layer {layer}");
                // A volume tree that a server reports after the recovery may also bring back layers that were deleted
                // in the meantime.
                let is_late = is_reported && !was_recovering;
                hold!(
                    was != LayerResolution::Unreferenced || is == was || is_late,
                    "volume tree {id} revived the released layer {layer}"
                );
            }
            let has_same_layers = *before == now.layers;
            for volume in self.snapshots().volumes_of_tree(id).filter(|_| !is_reported) {
                let was = former.get(&volume.id).copied();
                // A standby volume advances to each new recovery point.
                if was.flatten().is_some_and(Volume::is_standby) {
                    continue;
                }
                let Some(head) = was.unwrap_or(Some(volume)).map(|before| before.head) else { continue };
                let head = self
                    .restored_from(volume.id)
                    .or_else(|| self.restored_in_place(volume))
                    .map_or(head, |snapshot| snapshot.head);
                // Comparing each layer for each volume of a full tree would stall the MDM of a test.
                if has_same_layers && head == volume.head {
                    continue;
                }
                let was = before.view(head);
                let is = now.layers.view(volume.head);
                if was == is {
                    continue;
                }
                let sees = |layer: &&LayerId| was.sees(**layer, ByteOffset(0)) != is.sees(**layer, ByteOffset(0));
                let other = known.iter().find(sees);
                hold!(
                    other.is_none(),
                    "volume {} changed its view of snapshot layer {}",
                    volume.name,
                    other.map(|layer| layer.to_string()).unwrap_or_default()
                );
            }
        }
        for (id, before, now) in self.volumes.changes() {
            let (Some(before), Some(now)) = (before, now) else { continue };
            hold!(now.head >= before.head, "volume {id} went back to snapshot layer {}", now.head);
            let moved = now.frozen && (!before.frozen || now.head != before.head);
            // During a recovery, the volumes may be newer than the replications.
            let may_move =
                now.is_standby() && (self.replications().replication_of(id).is_some() || self.is_recovering());
            hold!(!moved || may_move, "read-only snapshot {id} has changed");
        }
        self.check_attempts()
    }

    /// Returns the snapshot that the current command rolled `volume` back to, if any.
    fn restored_from(&self, volume: VolumeId) -> Option<&Volume> {
        let mut ended = self.barriers.changes().filter(|(.., now)| now.is_none()).filter_map(|(_, before, _)| before);
        let barrier = ended.find(|barrier| barrier.closed_layer(volume).is_some())?;
        let BarrierPurpose::Restore { snapshot } = barrier.purpose else { return None };
        self.volumes
            .get(snapshot)
            .filter(|_| self.volumes.values().any(|safety| safety.created_by_barrier == Some(barrier.id)))
    }

    /// Returns the staging volume of the backup that the current command has restored into `volume`, if any.
    fn restored_in_place(&self, volume: &Volume) -> Option<&Volume> {
        // The end of a recovery also raises heads and removes staging volumes, but finishes no job.
        self.backups.jobs().changes().find(|(.., now)| now.is_none())?;
        self.volumes
            .changes()
            .find(|(id, before, _)| *id == volume.id && before.is_some_and(|it| it.head != volume.head))?;
        let mut removed = self.volumes.changes().filter(|(.., now)| now.is_none()).filter_map(|(_, before, _)| before);
        removed.find(|it| it.is_internal() && !it.frozen && it.snapshot_of == Some(volume.id))
    }

    /// Checks that a change of primary invalidates a snapshot barrier attempt, and that an invalid attempt creates no
    /// volume (layer rule L4).
    fn check_attempts(&self) -> Result<(), String> {
        for (id, before, now) in self.pgs.changes().filter(|_| !self.barriers.is_empty()) {
            let primary_of = |pg: &crate::state::model::Pg| {
                let member = |device| pg.config.in_sync.iter().find(|member| member.device == device).copied();
                (pg.config.primary, pg.config.primary.and_then(member))
            };
            let stays = before.zip(now).is_some_and(|(before, now)| primary_of(before) == primary_of(now));
            hold!(
                stays || !self.snapshots().has_running_barrier(id.pool),
                "a snapshot barrier attempt continues although pg {id} changed its primary"
            );
        }
        for (id, before, _) in self.barriers.changes().filter(|(.., now)| now.is_none()) {
            let void = before.and_then(|barrier| barrier.void.as_ref());
            let made = self.volumes.values().any(|volume| volume.created_by_barrier == Some(id));
            hold!(void.is_none() || !made, "snapshot barrier {id} was void and created a volume");
        }
        Ok(())
    }
}
