//! Background flattens: volume moves that the MDM starts for a group of clones, within their pool.
//!
//! No user asked for them, so they refuse no request. New snapshots join the move, and deleted volumes leave it. After
//! any other change of their layers a clone stays behind with its snapshots. A request that must wait for a flatten gets
//! the cause `Flattening`, which is not stored as its outcome, so that its caller can send it again.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{VolumeId, VtreeId},
    layer_tree::Move,
    pb::ErrorCause,
};

use crate::{
    command::ErrorCode,
    planner::flatten::has_candidate,
    state::{
        apply::{CommandRejection, Context, Effect},
        feature,
        model::{BarrierPurpose, Volume, VolumeTree},
    },
};

impl feature::Volumes {
    /// Returns whether a volume can leave its tree now, without its users noticing.
    pub(crate) fn can_flatten_in_background(&self, volume: &Volume) -> bool {
        if volume.frozen || volume.snapshot_of.is_some() || volume.name.contains('@') {
            return false;
        }

        let is_idle = |member: &&Volume| {
            (member.frozen || !member.is_internal())
                && self.snapshots().check_no_open_barrier(member).is_ok()
                && self.check_clients_support_moves(&[member.id]).is_ok()
        };
        self.recovery().check_not_dormant(volume.pool).is_ok()
            && self.replications().check_can_change(volume).is_ok()
            && self.family_of(volume).iter().all(is_idle)
    }

    /// Leaves out the volumes that became busy or were deleted after the leader chose them.
    pub(super) fn begin_background_flatten(&mut self, context: Context, ids: &[u64]) -> Effect {
        let group = ids.iter().filter_map(|id| self.volume(VolumeId(*id)));
        let group: Vec<_> = group.filter(|volume| self.can_flatten_in_background(volume)).collect();
        let Some((first, pool)) = group.first().and_then(|first| Some((*first, self.pool(first.pool)?))) else {
            return Err(CommandRejection::new(ErrorCode::Stale, "flatten", "none of its volumes can be moved now"));
        };
        self.check_volume_can_move(first, &[], pool)?;
        let members = group.iter().filter(|it| it.vtree == first.vtree).flat_map(|volume| self.family_of(volume));
        let mut volumes: Vec<_> = members.map(|it| (it.snapshot_of.is_some(), it.id)).collect();
        volumes.sort_unstable();
        volumes.dedup();
        self.start_move(context, first.vtree, volumes.into_iter().map(|(_, id)| id).collect(), pool.id, true)
    }

    /// Makes a request wait at a limit of its tree, if a flatten is making room there or is due to.
    pub(in crate::state::apply) fn unless_flattening(
        &self,
        tree: VtreeId,
        limit: CommandRejection,
    ) -> CommandRejection {
        if self.background_flatten_of(tree).is_none() && !has_candidate(self, tree) {
            return limit;
        }
        let what = format!("{}, or wait for the flatten that is making room (`pflex volume moves`)", limit.what);
        CommandRejection { what, ..limit }.because(ErrorCause::Flattening)
    }

    /// Returns the background flatten out of a tree, if one is running.
    pub fn background_flatten_of(&self, tree: VtreeId) -> Option<&Move> {
        self.snapshots().tree(tree)?.moving.as_ref().filter(|moving| moving.background)
    }

    /// Adapts the background flattens to the volumes that the current command changed.
    pub(in crate::state) fn follow_background_flattens(&mut self) {
        let changed = self.volumes.changes().filter_map(|(_, before, now)| Some(before.or(now)?.vtree));
        for tree in changed.collect::<BTreeSet<_>>() {
            let Some(moving) = self.background_flatten_of(tree) else { continue };
            match self.remaining_members(tree, moving) {
                Some(volumes) if volumes == moving.volumes => {}
                Some(volumes) => {
                    let moving = Some(Move { volumes, ..moving.clone() });
                    self.update::<VolumeTree>(tree, |tree| tree.moving = moving);
                }
                None => self.drop_move(tree),
            }
        }
    }

    /// Returns `None` if the move cannot follow a change.
    fn remaining_members(&self, tree: VtreeId, moving: &Move) -> Option<Vec<VolumeId>> {
        let mut members = moving.volumes.clone();
        let is_member = |id| moving.volumes.contains(&id);
        // The source of a restore must still be in the tree when that ends.
        let is_source =
            |id| self.snapshots().all_barriers().any(|it| it.purpose == BarrierPurpose::Restore { snapshot: id });
        let mut staying: BTreeSet<_> = members.iter().copied().filter(|id| is_source(*id)).collect();
        let mut joining = Vec::new();
        for (id, before, now) in self.volumes.changes() {
            match (before, now) {
                (_, None) => members.retain(|member| *member != id),
                (None, Some(new)) if new.vtree == tree && new.snapshot_of.is_some_and(is_member) => {
                    match new.frozen && !moving.last {
                        true => joining.push((id, new.snapshot_of?)),
                        false => staying.extend(new.snapshot_of),
                    }
                }
                (Some(before), Some(now)) if is_member(id) && !self.keeps_content(before, now) => {
                    staying.insert(id);
                }
                (_, Some(_)) => {}
            }
        }
        if !staying.is_empty() {
            // The servers are pausing the present members, or about to switch them.
            if moving.last || self.barrier_of_move(moving).is_some() {
                return None;
            }
            staying = self.whole_families(&members, &staying)?;
        }
        // The layers of those that stay remain in `closed`, as after a deletion, so the copy goes on unchanged.
        members.retain(|id| !staying.contains(id));
        members.extend(joining.into_iter().filter(|(_, source)| !staying.contains(source)).map(|(id, _)| id));
        members
            .iter()
            .any(|id| self.volume(*id).is_some_and(|it| !it.frozen && it.snapshot_of.is_none()))
            .then_some(members)
    }

    /// Extends `some` of a move's members to their clones with all snapshots. `None` if such a clone was deleted.
    fn whole_families(&self, members: &[VolumeId], some: &BTreeSet<VolumeId>) -> Option<BTreeSet<VolumeId>> {
        let clones = members.iter().filter_map(|id| self.volume(*id)).filter(|it| it.snapshot_of.is_none());
        let families = clones.map(|it| self.family_of(it)).filter(|all| all.iter().any(|it| some.contains(&it.id)));
        Some(families.flatten().map(|it| it.id).collect()).filter(|all| some.is_subset(all))
    }

    /// Whether a volume at most got an empty layer on top of its head.
    fn keeps_content(&self, before: &Volume, now: &Volume) -> bool {
        let is_raised = self.snapshots().open_barrier_of(now).is_some_and(|barrier| match barrier.purpose {
            BarrierPurpose::Snapshots
            | BarrierPurpose::Clones
            | BarrierPurpose::Tick(_)
            | BarrierPurpose::Move { .. } => true,
            BarrierPurpose::Restore { .. } | BarrierPurpose::Shrink { .. } => false,
        });
        (before.frozen, before.snapshot_of) == (now.frozen, now.snapshot_of) && (before.head == now.head || is_raised)
    }
}
