//! Decides which clones leave a volume tree before it reaches a limit. Pure.
//!
//! They leave in groups, because a group needs only one copy of the data that its clones share.
//!
//! The state machine calls [`has_candidate`], so a change of its result needs a new command version.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pflex_proto::{
    ids::{LogTime, Revision, VolumeId, VtreeId},
    layer_tree::MAX_CHAIN_LENGTH,
    pb::{EntityKind, ErrorCause},
};

use crate::{
    command::{Answer, Body, proto},
    state::{
        DeviceReports, State, Unsettled,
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
/// Below the limit, a deep volume is copied only if it has this many layers because of other volumes.
const MIN_INHERITED: usize = 16;
/// Each deep volume of a group may keep a layer for each other one.
const MAX_DEEP_GROUP: usize = MIN_INHERITED / 2;
/// Leaves most of the cluster's moves to operators.
const MAX_RUNNING: usize = 4;
/// The pause after a flatten that did not finish. It doubles up to eight minutes.
const BACKOFF_MS: u64 = 15_000;
const MAX_DOUBLINGS: u32 = 5;
/// The unchanged trees that one pass examines again.
pub(crate) const RECHECKED_TREES: usize = 8;

/// How close a tree is to its limits.
pub(crate) struct TreeLoad<'a> {
    pub(crate) volumes: usize,
    pub(crate) is_crowded: bool,
    /// The stacked layers at which snapshots and clones are refused.
    pub(crate) max_depth: usize,
    /// The writable volumes that are deeper than their own snapshots explain, with their stacked layers, deepest first.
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
    #[error("the pool's usage is not counted yet")]
    Uncounted,
    #[error("{0}")]
    Unsettled(Unsettled),
}

/// The background flattens of one leader term.
#[derive(Debug, Default)]
pub struct FlattenPlanner {
    /// The revision at which each large tree last needed no flatten.
    checked: BTreeMap<VtreeId, Revision>,
    /// The unchanged tree that was examined again last.
    rechecked: Option<VtreeId>,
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
    /// Returns whether a tree needs a flatten or has one.
    pub fn has_candidates(&mut self, state: &State) -> bool {
        let mut is_needed = false;
        let trees = if check_enabled(state).is_ok() { self.trees_to_examine(state) } else { Vec::new() };
        for tree in trees {
            if TreeLoad::of(state, tree).is_some_and(|load| load.needs_flatten(state, tree)) {
                is_needed = true;
            // The end of a barrier adds snapshots without changing the tree's revision.
            } else if state.snapshots().volumes_of_tree(tree.id).all(|volume| volume.barrier.is_none()) {
                self.checked.insert(tree.id, tree.changed);
            }
        }
        is_needed || state.volumes().all_moves().any(|(_, moving)| moving.background)
    }

    /// Returns the trees that have changed, and a few others in turn: a tree's revision misses a volume that comes or
    /// goes while its layer stays.
    pub(crate) fn trees_to_examine<'a>(&mut self, state: &'a State) -> Vec<&'a VolumeTree> {
        let next = self.checked.keys().copied().filter(|id| Some(*id) > self.rechecked);
        let next: Vec<_> = next.take(RECHECKED_TREES).collect();
        self.rechecked = next.get(RECHECKED_TREES - 1).copied();
        for id in next {
            self.checked.remove(&id);
        }
        self.unchecked(state).collect()
    }

    /// Returns the command that starts the next flatten or cancels one, if that is due.
    pub fn poll(&mut self, state: &State, reports: &DeviceReports, now: LogTime) -> Option<Body> {
        self.attempts.retain(|id, attempt| {
            let Some(tree) = state.snapshots().tree(*id) else { return false };
            if tree.moving.as_ref().is_some_and(|moving| moving.to_tree == attempt.to_tree) {
                attempt.last_seen = now;
            }
            state.snapshots().tree(attempt.to_tree).is_none()
        });
        if let Some(cancel) = cancel_for_space(state, reports) {
            return Some(cancel);
        }
        if state.is_recovering() || state.volumes().all_moves().count() >= MAX_RUNNING {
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
        state.large_trees().filter(move |tree| self.checked.get(&tree.id) != Some(&tree.changed))
    }
}

/// Returns whether a flatten will start in a tree, provided that its copy fits into the pool.
pub(crate) fn has_candidate(state: &State, tree: VtreeId) -> bool {
    let Some(tree) = state.snapshots().tree(tree).filter(|_| check_enabled(state).is_ok()) else { return false };
    state.pool(tree.pool).is_some_and(|pool| pool.fullness.is_none())
        && TreeLoad::of(state, tree).is_some_and(|load| !load.candidates(state, tree, 1).is_empty())
}

/// Returns the cause of a final refusal, if a request for these volumes waits for a flatten that lacks the room. The
/// state machine cannot tell, because only the leader knows the pools' usage.
pub fn waits_in_vain(state: &State, volumes: &[String], reports: &DeviceReports) -> Option<ErrorCause> {
    let named = volumes.iter().filter_map(|name| state.volume_by_name(&state.resolve(EntityKind::Volume, name)));
    let volumes: Vec<_> = named.collect();
    let trees: BTreeSet<_> = volumes.iter().map(|volume| volume.vtree).collect();
    let mut cause = None;
    for tree in trees.into_iter().filter_map(|id| state.snapshots().tree(id)) {
        if tree.moving.is_some() {
            return None;
        }
        let Some(load) = TreeLoad::of(state, tree) else { continue };
        match load.group(state, tree, reports) {
            Ok(_) | Err(Obstacle::Uncounted) => return None,
            Err(Obstacle::NoRoom | Obstacle::Unsettled(_)) => {
                let is_too_deep = |it: &&Volume| it.vtree == tree.id && tree.layers.depth(it.head) >= load.max_depth;
                let is_chain = volumes.iter().any(is_too_deep);
                cause = cause.max(Some(if is_chain { ErrorCause::ChainTooLong } else { ErrorCause::Unspecified }));
            }
            Err(Obstacle::Disabled | Obstacle::OldFormat | Obstacle::NoCandidate) => {}
        }
    }
    cause
}

impl<'a> TreeLoad<'a> {
    /// Returns `None` unless the tree is crowded or has a deep volume.
    pub(crate) fn of(state: &'a State, tree: &VolumeTree) -> Option<Self> {
        if !is_large(tree) {
            return None;
        }
        let volumes: Vec<_> = state.snapshots().volumes_of_tree(tree.id).collect();
        let mut snapshots: BTreeMap<VolumeId, usize> = BTreeMap::new();
        volumes.iter().filter_map(|it| it.snapshot_of).for_each(|of| *snapshots.entry(of).or_default() += 1);
        // The number of a volume's own snapshots has a limit and a finding of its own.
        let is_deep = |(volume, depth): &(&Volume, usize)| {
            let rounds = || state.volumes().move_of(volume).map_or(0, |moving| moving.round as usize);
            let own = || 1 + snapshots.get(&volume.id).unwrap_or(&0) + usize::from(volume.barrier.is_some()) + rounds();
            *depth >= DEEP && *depth > own()
        };
        let writable = volumes.iter().filter(|it| !it.frozen && !it.is_internal());
        let mut deep: Vec<_> = writable.map(|it| (*it, tree.layers.depth(it.head))).filter(is_deep).collect();
        deep.sort_by_key(|(_, depth)| Reverse(*depth));
        let is_crowded = weight(&volumes) >= CROWDED;
        if !is_crowded && deep.is_empty() {
            return None;
        }
        Some(Self {
            volumes: volumes.len(),
            is_crowded,
            max_depth: state.snapshots().max_user_depth(volumes.first()?),
            deep,
        })
    }

    pub(crate) fn needs_flatten(&self, state: &State, tree: &VolumeTree) -> bool {
        self.is_crowded || self.worth_copying(state, tree).next().is_some()
    }

    /// Returns the volumes that should leave the tree next.
    pub(crate) fn group(
        &self,
        state: &'a State,
        tree: &VolumeTree,
        reports: &DeviceReports,
    ) -> Result<Vec<&'a Volume>, Obstacle> {
        check_enabled(state)?;
        let upgrade = state.verification().awaits_upgrade().then_some(Unsettled::Unverified);
        if let Some(unsettled) = upgrade.or_else(|| state.verification().unsettled_tree(tree.id, tree.pool)) {
            return Err(Obstacle::Unsettled(unsettled));
        }
        if state.pool(tree.pool).is_none_or(|pool| state.capacity().pool_space(pool, reports).fullness.is_some()) {
            return Err(Obstacle::NoRoom);
        }
        let mut group = self.candidates(state, tree, MAX_GROUP);
        if group.is_empty() {
            return Err(Obstacle::NoCandidate);
        }
        while !state.capacity().has_room_to_flatten(&group, reports).ok_or(Obstacle::Uncounted)? {
            group.truncate(group.len() / 2);
            if group.is_empty() {
                return Err(Obstacle::NoRoom);
            }
        }
        Ok(group)
    }

    /// Returns the deep volumes that gain enough from a flatten, each with its inherited layers.
    fn worth_copying(&self, state: &State, tree: &VolumeTree) -> impl Iterator<Item = (&'a Volume, usize)> {
        self.deep.iter().filter(|(volume, _)| volume.snapshot_of.is_none()).filter_map(move |&(volume, depth)| {
            let inherited = inherited_layers(state, tree, volume);
            (inherited >= if depth >= self.max_depth { 1 } else { MIN_INHERITED }).then_some((volume, inherited))
        })
    }

    /// Returns the next group, whatever its size in bytes. `wanted` only shortens the search in a crowded tree.
    fn candidates(&self, state: &'a State, tree: &VolumeTree, wanted: usize) -> Vec<&'a Volume> {
        let bound = powerflex_relatives(state, tree.id);
        let can_leave = |volume: &&Volume| {
            state.volumes().can_flatten_in_background(volume)
                && (bound.is_empty() || state.volumes().family_of(volume).iter().all(|it| !bound.contains(&it.id)))
        };
        let mut deep = self.worth_copying(state, tree).filter(|(volume, _)| can_leave(volume));
        let mut group = match deep.next() {
            // In a group it might keep the few layers that it has to lose.
            Some((volume, inherited)) if inherited < MIN_INHERITED => vec![volume],
            first => {
                let others = deep.filter(|(_, inherited)| *inherited >= MIN_INHERITED);
                first.into_iter().chain(others).map(|(volume, _)| volume).take(MAX_DEEP_GROUP).collect()
            }
        };
        // Moving the whole tree would change nothing.
        if group.iter().map(|volume| state.volumes().family_of(volume).len()).sum::<usize>() == self.volumes {
            group.pop();
        }
        if group.is_empty() && self.is_crowded {
            let clones = state.snapshots().volumes_of_tree(tree.id).skip(1).collect::<Vec<_>>();
            let mut room = MAX_TREE_VOLUMES / 2;
            let fits = |volume: &&Volume| {
                room.checked_sub(weight(&state.volumes().family_of(volume))).map(|left| room = left).is_some()
            };
            // The newest clones have written the least.
            group = clones.into_iter().rev().filter(can_leave).take(MAX_GROUP).filter(fits).take(wanted).collect();
        }
        group
    }
}

fn check_enabled(state: &State) -> Result<(), Obstacle> {
    if state.settings().get(Setting::FlattenAuto) == 0 {
        return Err(Obstacle::Disabled);
    }
    if state.has_attributes() { Ok(()) } else { Err(Obstacle::OldFormat) }
}

/// Returns how many stacked layers a volume would lose in a tree of its own.
fn inherited_layers(state: &State, tree: &VolumeTree, volume: &Volume) -> usize {
    let down = |from| std::iter::successors(Some(from), |layer| tree.layers.parent(*layer));
    let chain: BTreeSet<_> = down(volume.head).collect();
    // A snapshot keeps the layer at which its own chain joins the volume's.
    let family = state.volumes().family_of(volume).into_iter().map(|member| member.head);
    let own = family.chain(state.snapshots().open_barrier_of(volume).map(|barrier| barrier.from));
    let kept: BTreeSet<_> = own.filter_map(|head| down(head).find(|layer| chain.contains(layer))).collect();
    chain.len() - kept.len()
}

/// Applications need the space more, and a flatten's size is only an estimate.
fn cancel_for_space(state: &State, reports: &DeviceReports) -> Option<Body> {
    let is_short =
        |pool| state.capacity().pool_space(pool, reports).fullness.is_some_and(|it| it.stage != Fullness::Filling);
    let (_, moving) =
        state.volumes().all_moves().find(|(_, it)| it.background && state.pool(it.to_pool).is_some_and(is_short))?;
    let to_tree_id = moving.to_tree.get();
    let why = "its pool is nearly full".to_owned();
    Some(Body::AbandonMove(proto::AbandonMove { to_tree_id, why, ..Default::default() }))
}

/// Returns the clones that the PowerFlex API shows as snapshots, and their sources. They must stay in one tree.
fn powerflex_relatives(state: &State, tree: VtreeId) -> BTreeSet<VolumeId> {
    let pair = |volume: &Volume| {
        let properties = state.properties_of(Entity { kind: EntityKind::Volume, id: volume.id.get() })?;
        Some([volume.id, VolumeId(properties.attributes().ancestor_id?)])
    };
    state.snapshots().volumes_of_tree(tree).filter_map(pair).flatten().collect()
}

/// Whether a tree has enough layers to be near a limit.
pub(crate) const fn is_large(tree: &VolumeTree) -> bool {
    tree.layers.live.len() >= DEEP
}

fn weight(volumes: &[&Volume]) -> usize {
    volumes.len() + RESERVED_SNAPSHOTS * volumes.iter().filter(|volume| !volume.frozen).count()
}
