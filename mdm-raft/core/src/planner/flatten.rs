//! Decides which clones leave a volume tree before it reaches a limit. Pure.
//!
//! They leave in groups, because a group needs only one copy of the data that its clones share.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pflex_proto::{
    ids::{LogTime, Revision, VolumeId, VtreeId},
    layer_tree::MAX_CHAIN_LENGTH,
    pb::EntityKind,
};

use crate::{
    command::{Answer, Body, proto},
    state::{
        DeviceReports, State,
        limits::MAX_TREE_VOLUMES,
        model::{Entity, Fullness, Setting, Volume, VolumeTree},
    },
};

/// A schedule may snapshot all volumes at once, so a tree keeps room for this many snapshots of each.
const RESERVED_SNAPSHOTS: usize = 2;
/// A tree is crowded from this many volumes on, reserved ones included.
const CROWDED: usize = MAX_TREE_VOLUMES * 3 / 4;
/// The clones of one group. They pause together for the switch, and with a week of snapshots are not yet crowded.
const MAX_GROUP: usize = 64;
/// A volume is deep from this many stacked layers on.
const DEEP: usize = MAX_CHAIN_LENGTH - 15;
/// A deep volume is copied only if it has this many layers because of other volumes.
const MIN_INHERITED: usize = 16;
/// Each deep volume of a group may keep a layer for each other one.
const MAX_DEEP_GROUP: usize = MIN_INHERITED / 2;
/// Leaves most of the cluster's moves to operators.
const MAX_RUNNING: usize = 4;
/// The pause after a flatten that did not finish. It doubles up to eight minutes.
const BACKOFF_MS: u64 = 15_000;
const MAX_DOUBLINGS: u32 = 5;

/// How close a tree is to its limits.
pub(crate) struct TreeLoad<'a> {
    pub(crate) volumes: usize,
    pub(crate) is_crowded: bool,
    /// The deep volumes with their stacked layers, deepest first.
    pub(crate) deep: Vec<(&'a Volume, usize)>,
}

/// Why no clone leaves a tree that is near a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("the setting flatten.auto is 0")]
    Disabled,
    #[error("the cluster still uses the formats of release 0.4.0")]
    OldFormat,
    #[error("none of them can be moved now")]
    NoCandidate,
    #[error("the pool has too little free space")]
    NoRoom,
}

/// The background flattens of one leader term.
#[derive(Debug, Default)]
pub struct FlattenPlanner {
    /// The [`stamp`] at which each large tree was last found within its limits.
    checked: BTreeMap<VtreeId, (Revision, usize)>,
    attempts: BTreeMap<VtreeId, Attempt>,
    proposed: Option<VtreeId>,
}

#[derive(Debug)]
struct Attempt {
    to_tree: VtreeId,
    earlier_failures: u32,
    last_seen: LogTime,
}

impl FlattenPlanner {
    /// Returns whether a tree is near a limit or being flattened. Examines only the trees that have changed.
    pub fn has_candidates(&mut self, state: &State) -> bool {
        self.checked.retain(|id, _| state.tree(*id).is_some());
        let fine: Vec<_> = self.unchecked(state).filter(|tree| TreeLoad::of(state, tree).is_none()).collect();
        self.checked.extend(fine.into_iter().map(|tree| (tree.id, stamp(state, tree))));
        self.unchecked(state).next().is_some() || state.all_moves().any(|(_, moving)| moving.background)
    }

    /// Returns the command that starts the next flatten or cancels one, if that is due.
    pub fn poll(&mut self, state: &State, reports: &DeviceReports, now: LogTime) -> Option<Body> {
        self.attempts.retain(|id, attempt| {
            let Some(tree) = state.tree(*id) else { return false };
            if tree.moving.as_ref().is_some_and(|moving| moving.to_tree == attempt.to_tree) {
                attempt.last_seen = now;
            }
            state.tree(attempt.to_tree).is_none()
        });
        if let Some(cancel) = cancel_for_space(state, reports) {
            return Some(cancel);
        }
        if state.is_recovering() || state.all_moves().count() >= MAX_RUNNING {
            return None;
        }
        let backs_off =
            |it: &Attempt| now.get() < it.last_seen.get() + (BACKOFF_MS << it.earlier_failures.min(MAX_DOUBLINGS));
        let (tree, group) = self
            .unchecked(state)
            .filter(|tree| tree.moving.is_none() && !self.attempts.get(&tree.id).is_some_and(backs_off))
            .find_map(|tree| Some((tree.id, TreeLoad::of(state, tree)?.group(state, tree, reports).ok()?)))?;
        self.proposed = Some(tree);
        let background_volume_ids = group.iter().map(|volume| volume.id.get()).collect();
        Some(Body::BeginMove(proto::BeginMove { background_volume_ids, ..Default::default() }))
    }

    /// Records the result of the command that [`Self::poll`] returned last.
    pub fn started(&mut self, answer: &Answer, now: LogTime) {
        let (Some(tree), Answer::Created(target)) = (self.proposed.take(), answer) else { return };
        let earlier_failures = self.attempts.get(&tree).map_or(0, |it| it.earlier_failures + 1);
        self.attempts.insert(tree, Attempt { to_tree: VtreeId(target.id), earlier_failures, last_seen: now });
    }

    fn unchecked<'a>(&self, state: &'a State) -> impl Iterator<Item = &'a VolumeTree> {
        state.all_trees().filter(move |tree| is_large(tree) && self.checked.get(&tree.id) != Some(&stamp(state, tree)))
    }
}

impl<'a> TreeLoad<'a> {
    /// Returns `None` unless the tree is crowded or has a deep volume.
    pub(crate) fn of(state: &'a State, tree: &VolumeTree) -> Option<Self> {
        if !is_large(tree) {
            return None;
        }
        let volumes: Vec<_> = state.volumes_of_tree(tree.id).collect();
        let mut snapshots: BTreeMap<VolumeId, usize> = BTreeMap::new();
        volumes.iter().filter_map(|it| it.snapshot_of).for_each(|of| *snapshots.entry(of).or_default() += 1);
        let is_deep = |(volume, depth): &(&Volume, usize)| {
            // The count of direct snapshots spares most volumes the search for their family.
            *depth >= DEEP
                && *depth > snapshots.get(&volume.id).unwrap_or(&0) + MIN_INHERITED
                && *depth >= state.family_of(volume).len() + MIN_INHERITED
        };
        let roots = volumes.iter().filter(|it| it.snapshot_of.is_none() && !it.frozen && !it.is_internal());
        let mut deep: Vec<_> = roots.map(|it| (*it, tree.layers.depth(it.head))).filter(is_deep).collect();
        deep.sort_by_key(|(_, depth)| Reverse(*depth));
        let is_crowded = weight(&volumes) >= CROWDED;
        (is_crowded || !deep.is_empty()).then_some(Self { volumes: volumes.len(), is_crowded, deep })
    }

    /// Returns the volumes that should leave the tree next.
    pub(crate) fn group(
        &self,
        state: &'a State,
        tree: &VolumeTree,
        reports: &DeviceReports,
    ) -> Result<Vec<&'a Volume>, Obstacle> {
        if state.settings().get(Setting::FlattenAuto) == 0 {
            return Err(Obstacle::Disabled);
        }
        if !state.has_attributes() {
            return Err(Obstacle::OldFormat);
        }
        if state.pool(tree.pool).is_none_or(|pool| state.pool_space(pool, reports).fullness.is_some()) {
            return Err(Obstacle::NoRoom);
        }
        let bound = powerflex_relatives(state, tree.id);
        let can_leave = |volume: &&Volume| {
            state.can_flatten_in_background(volume)
                && (bound.is_empty() || state.family_of(volume).iter().all(|it| !bound.contains(&it.id)))
        };
        let mut group: Vec<_> =
            self.deep.iter().map(|(volume, _)| *volume).filter(can_leave).take(MAX_DEEP_GROUP).collect();
        // Moving the whole tree would change nothing.
        if group.iter().map(|volume| state.family_of(volume).len()).sum::<usize>() == self.volumes {
            group.pop();
        }
        if group.is_empty() && self.is_crowded {
            let (clones, mut room) = (state.volumes_of_tree(tree.id).skip(1).collect::<Vec<_>>(), MAX_TREE_VOLUMES / 2);
            let fits =
                |volume: &&Volume| room.checked_sub(weight(&state.family_of(volume))).map(|left| room = left).is_some();
            // The newest clones have written the least.
            group = clones.into_iter().rev().filter(can_leave).take(MAX_GROUP).filter(fits).collect();
        }
        if group.is_empty() {
            return Err(Obstacle::NoCandidate);
        }
        while !state.has_room_to_flatten(&group, reports) {
            group.truncate(group.len() / 2);
            if group.is_empty() {
                return Err(Obstacle::NoRoom);
            }
        }
        Ok(group)
    }
}

/// Applications need the space more, and a flatten's size is only an estimate.
fn cancel_for_space(state: &State, reports: &DeviceReports) -> Option<Body> {
    let is_short = |pool| state.pool_space(pool, reports).fullness.is_some_and(|it| it.stage != Fullness::Filling);
    let (_, moving) =
        state.all_moves().find(|(_, it)| it.background && state.pool(it.to_pool).is_some_and(is_short))?;
    let (to_tree_id, why) = (moving.to_tree.get(), "its pool is nearly full".to_owned());
    Some(Body::AbandonMove(proto::AbandonMove { to_tree_id, why, ..Default::default() }))
}

/// Returns the clones that the PowerFlex API shows as snapshots, and their sources. They must stay in one tree.
fn powerflex_relatives(state: &State, tree: VtreeId) -> BTreeSet<VolumeId> {
    let pair = |volume: &Volume| {
        let properties = state.properties_of(Entity { kind: EntityKind::Volume, id: volume.id.get() })?;
        Some([volume.id, VolumeId(properties.attributes().ancestor_id?)])
    };
    state.volumes_of_tree(tree).filter_map(pair).flatten().collect()
}

/// Whether a tree has enough layers to be near a limit.
pub(crate) const fn is_large(tree: &VolumeTree) -> bool {
    tree.layers.live.len() >= DEEP
}

/// Identifies a tree's load. The revision alone does not cover its volumes.
fn stamp(state: &State, tree: &VolumeTree) -> (Revision, usize) {
    (tree.changed, state.volumes_of_tree(tree.id).count())
}

fn weight(volumes: &[&Volume]) -> usize {
    volumes.len() + RESERVED_SNAPSHOTS * volumes.iter().filter(|volume| !volume.frozen).count()
}
