//! Which snapshots belong to a schedule, and which of them are too many.
//!
//! A snapshot belongs to the schedule that took it for as long as it is called `SCHEDULE.N`, with the name that the
//! schedule had then. Its level is the one in the run history. `RunTick` records none, so its snapshots have the level
//! that follows from their minute; [`pin_levels`] records those before the schedule changes.

use std::collections::BTreeSet;

use pflex_proto::ids::VolumeId;

use super::RunHistory;
use crate::state::{
    State,
    model::{Barrier, BarrierPurpose, Minute, Policy, Tick, Volume},
};

/// A volume snapshot that a snapshot schedule took.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledSnapshot<'a> {
    /// The scheduled snapshot's row in the metadata's volume table.
    pub snapshot: &'a Volume,
    /// The number of the scheduled run that took the snapshot: the N in its name, `SCHEDULE.N`.
    pub number: u64,
    /// The retention level (such as hourly or daily) that the snapshot was taken at.
    pub level: usize,
}

/// Returns the snapshot schedule that took a snapshot, and the number of the run that took it.
pub fn owner<'a>(state: &'a State, snapshot: &Volume) -> Option<(&'a Policy, u64)> {
    let (name, number) = split_name(snapshot)?;
    let mut named =
        state.snapshots().all_policies().filter(|policy| policy.name_at(snapshot.created_by_barrier) == name);
    let policy = named.find(|it| was_taken_by(it, snapshot, number, || RunHistory::has_run(state, it, number)))?;
    Some((policy, number))
}

/// Returns a snapshot with its run number and retention level, if this snapshot schedule took it.
pub fn scheduled_snapshot<'a>(
    policy: &Policy,
    history: &RunHistory,
    snapshot: &'a Volume,
) -> Option<ScheduledSnapshot<'a>> {
    let (_, number) = split_name(snapshot).filter(|(name, _)| *name == policy.name_at(snapshot.created_by_barrier))?;
    let recorded = history.level(number, snapshot.snapshot_of?);
    let level = recorded.unwrap_or_else(|| policy.level(Minute(number)));
    was_taken_by(policy, snapshot, number, || recorded.is_some()).then_some(ScheduledSnapshot {
        snapshot,
        number,
        level,
    })
}

/// The schedule's snapshots of a volume, the newest first.
pub fn retained<'a>(
    state: &'a State,
    policy: &Policy,
    history: &RunHistory,
    volume: &Volume,
) -> Vec<ScheduledSnapshot<'a>> {
    let mut kept: Vec<_> =
        state.snapshots_of(volume).filter_map(|snapshot| scheduled_snapshot(policy, history, snapshot)).collect();
    kept.sort_by_key(|entry| std::cmp::Reverse(entry.snapshot.id));
    kept
}

/// Those of `kept` that exceed `keep`, counting one more of level `incoming`. Levels that `keep` lacks count as its
/// last one.
pub fn surplus<'a>(kept: &[ScheduledSnapshot<'a>], keep: &[u32], incoming: Option<usize>) -> Vec<&'a Volume> {
    let mut remaining = keep.to_vec();
    let mut take_slot = |level: usize| {
        let left = remaining.iter_mut().take(level + 1).last();
        left.is_none_or(|left| std::mem::replace(left, left.saturating_sub(1)) > 0)
    };
    if let Some(level) = incoming {
        take_slot(level);
    }
    kept.iter().filter(|entry| !take_slot(entry.level) && entry.snapshot.frozen).map(|entry| entry.snapshot).collect()
}

/// The snapshots that the schedule keeps now and would delete with the retention counts `keep`.
pub fn deleted_by_retention<'a>(state: &'a State, policy: &Policy, keep: &[u32]) -> Vec<&'a Volume> {
    let history = RunHistory::load(state, policy);
    let deleted_of = |volume| {
        let kept = retained(state, policy, &history, volume);
        let anyway: BTreeSet<VolumeId> = surplus(&kept, &policy.keep, None).iter().map(|row| row.id).collect();
        surplus(&kept, keep, None).into_iter().rev().filter(move |row| !anyway.contains(&row.id))
    };
    state.snapshots().volumes_on_policy(policy.id).flat_map(deleted_of).collect()
}

/// Whether the end of a `RunTick` barrier would delete a snapshot of this volume that must stay. That command derives
/// levels from the present retention and ignores names, and it must go on doing so on members of every release.
pub fn tick_deletes_too_much(
    state: &State,
    policy: &Policy,
    history: &RunHistory,
    minute: Minute,
    volume: &Volume,
) -> bool {
    let incoming = history.level(minute.0, volume.id).unwrap_or_else(|| policy.level(minute));
    let allowed = surplus(&retained(state, policy, history, volume), &policy.keep, Some(incoming));
    let deleted = state.snapshots().snapshots_to_prune(policy, minute, volume);
    deleted.iter().any(|row| row.frozen && !allowed.iter().any(|other| other.id == row.id))
}

/// Like [`tick_deletes_too_much`], for an open barrier, whose schedule or snapshots may have changed since it began.
pub fn barrier_deletes_too_much(state: &State, barrier: &Barrier) -> bool {
    let BarrierPurpose::Tick(tick) = barrier.purpose else { return false };
    let Some(policy) = state.snapshots().policy(tick.policy) else { return false };
    let history = RunHistory::load(state, policy);
    let mut volumes = barrier.volumes.iter().filter_map(|entry| state.volume(entry.volume));
    volumes.any(|volume| tick_deletes_too_much(state, policy, &history, tick.minute, volume))
}

/// The due minute of the snapshot schedule's run whose snapshot barrier is still in progress, if any.
pub fn open_tick(state: &State, policy: &Policy) -> Option<Minute> {
    state.snapshots().all_barriers().find_map(|barrier| match barrier.purpose {
        BarrierPurpose::Tick(Tick { policy: id, minute }) if id == policy.id => Some(minute),
        _other => None,
    })
}

/// Records the level of every snapshot of the schedule, and forgets the entries that have none. If they do not all fit,
/// those of volumes that have left the schedule are forgotten too: nothing deletes their snapshots.
pub fn pin_levels(state: &State, policy: &Policy, history: &mut RunHistory) {
    let names = policy.former_names.iter().map(|former| &former.name).chain([&policy.name]);
    let named = names.flat_map(|name| state.snapshots_named_after(name));
    let members: Vec<_> = named.filter_map(|snapshot| scheduled_snapshot(policy, history, snapshot)).collect();
    let open = open_tick(state, policy).map(|minute| minute.0);
    let pin = |history: &mut RunHistory, members: &mut dyn Iterator<Item = &ScheduledSnapshot<'_>>| {
        let mut used: BTreeSet<_> =
            members.flat_map(|it| [(it.number, None), (it.number, it.snapshot.snapshot_of)]).collect();
        used.extend(open.map(|number| (number, None)));
        let newest = history.number;
        history.levels.retain(|key, _| key.0 == newest || used.contains(key));
        for key in used.into_iter().filter(|(_, volume)| volume.is_none()) {
            history.levels.entry(key).or_insert_with(|| policy.level(Minute(key.0)));
        }
    };
    pin(history, &mut members.iter());
    if !history.fits() {
        let followers: BTreeSet<_> =
            state.snapshots().volumes_on_policy(policy.id).map(|volume| Some(volume.id)).collect();
        pin(history, &mut members.iter().filter(|entry| followers.contains(&entry.snapshot.snapshot_of)));
    }
}

/// Splits a snapshot name of the form `VOLUME@SCHEDULE.N` into the schedule's name and the run number.
fn split_name(snapshot: &Volume) -> Option<(&str, u64)> {
    let (name, number) = snapshot.name.rsplit_once('@')?.1.rsplit_once('.')?;
    Some((name, number.parse().ok().filter(|_| !number.starts_with('0'))?))
}

fn was_taken_by(policy: &Policy, snapshot: &Volume, number: u64, is_recorded: impl FnOnce() -> bool) -> bool {
    match snapshot.tick {
        Some(tick) => tick == Tick { policy: policy.id, minute: Minute(number) },
        // Barriers and schedules share one id sequence. An older snapshot is of an earlier schedule with the same name.
        None => snapshot.created_by_barrier.is_some_and(|barrier| barrier.0 > policy.id.0) && is_recorded(),
    }
}
