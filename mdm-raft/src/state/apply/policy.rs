//! Snapshot schedules (`Policy`): automatic snapshots and their retention.
//!
//! A scheduled run (tick) is one command that both records the run and starts its snapshot barrier, so it happens once
//! even across leader changes. Expired snapshots are deleted by the `EndCut` that creates the new ones, never earlier.
//! `upkeep::schedules` decides when to propose a run.

use pflex_common::display::format_ms;
use pflex_proto::{
    ids::{LogTime, VolumeId},
    reference,
};

use super::{
    Context, Effect, Refusal,
    audit::{Deed, labels::counted},
    created,
    cut::Beginning,
    done,
    double::listed,
    validate,
};
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        limits::{MAX_CUT_VOLUMES, MAX_POLICIES, MAX_POLICY_LEVELS, MAX_SNAPSHOTS_PER_VOLUME},
        model::{Calendar, CutId, Minute, Policy, PolicyId, Purpose, Severity, Tick, Volume},
    },
};

/// Leaves room in the name of a snapshot for a dot and the minute.
const MAX_POLICY_NAME_BYTES: usize = 48;
/// A year.
const MAX_EVERY_MINUTES: u32 = 366 * 24 * 60;

/// Why a volume cannot have a scheduled snapshot now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Obstacle {
    /// Cause and remedy.
    pub why: String,
    /// Whether the obstacle persists until an operator acts.
    pub is_lasting: bool,
}

impl State {
    /// Returns the schedule with this id.
    pub fn policy(&self, id: PolicyId) -> Option<&Policy> {
        self.policies.get(id)
    }

    /// Returns all schedules, oldest first.
    pub fn all_policies(&self) -> impl ExactSizeIterator<Item = &Policy> {
        self.policies.values()
    }

    /// Returns the schedule with this name.
    pub fn policy_by_name(&self, name: &str) -> Option<&Policy> {
        self.policies.values().find(|policy| policy.name == name)
    }

    fn named_policy(&self, name: &str) -> Result<&Policy, Refusal> {
        self.policy_by_name(name).ok_or_else(|| validate::not_found("schedule", name))
    }

    /// The volumes on a schedule.
    pub fn followers(&self, policy: PolicyId) -> impl Iterator<Item = &Volume> {
        self.volumes.values().filter(move |volume| volume.policy == Some(policy))
    }

    /// Creates a schedule, or updates the one with this name. A new schedule first runs at its next due time.
    pub(super) fn set_policy(&mut self, context: Context, set: &proto::SetPolicy) -> Effect {
        let policy = self.checked_policy(set)?;
        let id = policy.id;
        if self.policies.contains(id) {
            self.policies.update(id, |row| *row = policy);
            return created(id.0, true);
        }
        let CutId(id) = self.next_cut();
        self.policies.put(Policy { id: PolicyId(id), last: Minute::of(context.log_time), ..policy });
        created(id, false)
    }

    /// Returns the schedule that the command would produce, without applying it. A new schedule has id 0.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn preview_policy(&self, set: &proto::SetPolicy) -> Result<Policy, proto::Error> {
        self.checked_policy(set).map_err(Refusal::into_error)
    }

    fn checked_policy(&self, set: &proto::SetPolicy) -> Result<Policy, Refusal> {
        let old = self.policy_by_name(&set.name);
        let name = match old {
            Some(policy) if set.must_be_new => return Err(validate::exists("schedule", &policy.name)),
            Some(policy) => policy.name.clone(),
            None if reference::id_of(&set.name).is_some() => return Err(validate::not_found("schedule", &set.name)),
            None => validate::name("schedule", &set.name)?,
        };
        let object = format!("schedule {name}");
        if name.len() > MAX_POLICY_NAME_BYTES {
            let what = format!(
                "its name must have at most {MAX_POLICY_NAME_BYTES} bytes, because its snapshots are called \
                     NAME.N"
            );
            return Err(validate::invalid(object, what));
        }
        if set.every_minutes == 0 || set.every_minutes > MAX_EVERY_MINUTES {
            let what = format!(
                "the interval must be from 1 minute to {}, got {}",
                format_minutes(MAX_EVERY_MINUTES),
                format_minutes(set.every_minutes)
            );
            return Err(validate::invalid(object, what));
        }
        let all = set.keep.iter().map(|keep| *keep as usize).fold(0, usize::saturating_add);
        // Reserve one slot, because the new snapshot is taken before the oldest is deleted.
        let most = MAX_SNAPSHOTS_PER_VOLUME - 1;
        if set.keep.is_empty() || set.keep.contains(&0) || set.keep.len() > MAX_POLICY_LEVELS || all > most {
            let what = format!(
                "the retention must have 1 to {MAX_POLICY_LEVELS} levels of at least 1 snapshot each, and at \
                     most {most} snapshots in total; got {all} snapshots in {} levels",
                set.keep.len()
            );
            return Err(validate::invalid(object, what));
        }
        let invalid = |what| validate::invalid(&object, what);
        let calendar = match &set.calendar {
            Some(new) => Some(Calendar::parse(&new.at, &new.on, &new.time_zone).map_err(invalid)?),
            None => old.and_then(|old| old.calendar.clone()).filter(|_| !set.remove_calendar),
        };
        calendar.iter().try_for_each(|calendar| calendar.check_interval(set.every_minutes)).map_err(invalid)?;
        if old.is_none() && self.policies.len() >= MAX_POLICIES {
            return Err(validate::limit(object, MAX_POLICIES, "schedules"));
        }
        let (id, last) = old.map(|old| (old.id, old.last)).unwrap_or_default();
        Ok(Policy { id, name, every_minutes: set.every_minutes, keep: set.keep.clone(), last, calendar })
    }

    pub(super) fn set_policy_deed(set: &proto::SetPolicy) -> Deed {
        let keep = set.keep.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let mut what = format!("takes a snapshot every {} and keeps {keep}", format_minutes(set.every_minutes));
        if let Some(Ok(calendar)) = set.calendar.as_ref().map(|it| Calendar::parse(&it.at, &it.on, &it.time_zone)) {
            what += format!("; at {} {} {}", calendar.at(), calendar.time_zone, calendar.on()).trim_end();
        }
        Deed::new("schedule.set", format!("schedule {}", set.name), what)
    }

    /// Deletes a schedule. Its snapshots remain as ordinary snapshots.
    pub(super) fn delete_policy(&mut self, delete: &proto::DeletePolicy) -> Effect {
        let id = self.named_policy(&delete.name)?.id;
        let followers: Vec<VolumeId> = self.followers(id).map(|volume| volume.id).collect();
        followers.into_iter().for_each(|volume| self.volumes.update(volume, |volume| volume.policy = None));
        self.policies.remove(id);
        done(id.0)
    }

    pub(super) fn delete_policy_deed(delete: &proto::DeletePolicy) -> Deed {
        Deed::new("schedule.delete", format!("schedule {}", delete.name), "deleted; its snapshots stay")
    }

    /// Assigns a volume to a schedule, or unassigns it if the schedule name is empty.
    pub(super) fn follow_policy(&mut self, follow: &proto::FollowPolicy) -> Effect {
        let volume = self.named_volume(&follow.volume)?;
        let (id, frozen, object) = (volume.id, volume.frozen, format!("volume {}", volume.name));
        if follow.policy.is_empty() {
            self.volumes.update(id, |volume| volume.policy = None);
            return done(id.get());
        }
        let policy = self.named_policy(&follow.policy)?.id;
        if frozen {
            let what = "it is a read-only snapshot; only writable volumes can be on a schedule";
            return Err(Refusal::new(ErrorCode::Precondition, object, what));
        }
        if self.followers(policy).filter(|other| other.id != id).count() >= MAX_CUT_VOLUMES {
            return Err(validate::limit(object, MAX_CUT_VOLUMES, "volumes of one schedule"));
        }
        self.volumes.update(id, |volume| volume.policy = Some(policy));
        done(id.get())
    }

    pub(super) fn follow_policy_deed(follow: &proto::FollowPolicy) -> Deed {
        let what = match follow.policy.as_str() {
            "" => "removed from its schedule".to_owned(),
            policy => format!("added to schedule {policy}"),
        };
        Deed::new("volume.schedule", format!("volume {}", follow.volume), what)
    }

    /// Starts one snapshot barrier for all volumes of a schedule. A volume that cannot be snapshotted now is skipped
    /// and named in the event, so that it does not delay the others.
    pub(super) fn run_tick(&mut self, context: Context, run: &proto::RunTick) -> Effect {
        let (id, minute) = (PolicyId(run.policy_id), Minute(run.minute));
        let object = format!("schedule {id}");
        let Some(policy) = self.policies.get(id).cloned() else {
            return Err(Refusal::new(ErrorCode::NotFound, object, "it was deleted"));
        };
        if minute <= policy.last {
            return Err(Refusal::new(
                ErrorCode::Stale,
                object,
                format!("its run of minute {} has already happened", minute.0),
            ));
        }
        if policy.due(Minute::of(context.log_time)) != Some(minute) {
            let what = format!("minute {} is not its latest due run", minute.0);
            return Err(validate::invalid(object, what));
        }
        self.may_begin_cuts()?;
        let mut beginning = Beginning::new(Purpose::Tick(Tick { policy: id, minute }));
        for volume in self.followers(id) {
            // Ignore the error: the volume is skipped, and the event names it.
            drop(beginning.add(self, volume, &format!("{}.{}", policy.name, minute.0)));
        }
        let has_room = beginning.has_room(self).is_ok();
        self.policies.update(id, |policy| policy.last = minute);
        if beginning.is_empty() || !has_room {
            return done(id.0);
        }
        let cut = self.begin(context, beginning);
        created(cut.0, false)
    }

    pub(super) fn run_tick_deed(&self, run: &proto::RunTick) -> Deed {
        let id = PolicyId(run.policy_id);
        let (name, missed) = self.policies.changes().find(|(changed, ..)| *changed == id).map_or_else(
            || (id.to_string(), 0),
            |(_, before, now)| {
                let ticks = |policy: &Policy| policy.last.0 / u64::from(policy.every_minutes);
                let (before, now) = (before.map_or(0, ticks), now.map_or(0, ticks));
                (self.policies.get(id).map_or_else(String::new, |policy| policy.name.clone()), now - before - 1)
            },
        );
        let begun = self.cuts.changes().find_map(|(cut, before, _)| before.is_none().then_some(cut));
        let (taken, left): (Vec<&Volume>, Vec<&Volume>) =
            self.followers(id).partition(|volume| begun.is_some() && volume.cut == begun);
        let mut what = format!("snapshots of {} are being taken", counted(taken.len(), "volume"));
        if !left.is_empty() {
            let names: Vec<String> = left.iter().map(|volume| volume.name.clone()).collect();
            what = format!("{what}; skipped {}, which cannot be snapshotted now", listed(&names));
        }
        if missed > 0 {
            what = format!("{what}; missed {}", counted(usize::try_from(missed).unwrap_or(usize::MAX), "earlier run"));
        }
        let severity = if left.is_empty() && missed == 0 { Severity::Info } else { Severity::Warning };
        Deed::new("schedule.tick", format!("schedule {name}"), what).severe(severity)
    }

    /// Deletes the oldest snapshots of `volumes` that exceed each retention level after `tick`. Snapshots that are
    /// mapped, writable, protected or being copied are left for a later run.
    pub(super) fn let_surplus_go(&mut self, context: Context, tick: Tick, volumes: &[VolumeId]) {
        let Some(policy) = self.policies.get(tick.policy) else { return };
        let volumes = volumes.iter().filter_map(|id| self.volumes.get(*id));
        let surplus: Vec<VolumeId> = volumes
            .flat_map(|volume| self.surplus_of_tick(policy, tick.minute, volume))
            .filter(|snapshot| self.is_free_to_go(context.log_time, context.wall_time_ms, snapshot))
            .map(|snapshot| snapshot.id)
            .collect();
        surplus.into_iter().for_each(|id| drop(self.volumes.remove(id)));
    }

    /// Returns the volume's snapshots that exceed the retention once `tick` has taken its snapshot. Not all may be
    /// deletable.
    pub fn surplus_of_tick(&self, policy: &Policy, tick: Minute, volume: &Volume) -> Vec<&Volume> {
        let mut taken: Vec<(Minute, &Volume)> = self
            .snapshots_of(volume)
            .filter_map(|snapshot| Some((snapshot.tick.filter(|of| of.policy == policy.id)?.minute, snapshot)))
            .collect();
        taken.sort_by_key(|(minute, _)| std::cmp::Reverse(*minute));
        let mut surplus = Vec::new();
        for (level, keep) in policy.keep.iter().enumerate() {
            // The new snapshot is not in `taken` yet, but counts towards its level.
            let keep = *keep as usize - usize::from(policy.level(tick) == level);
            let older = taken.iter().filter(|(minute, _)| policy.level(*minute) == level).skip(keep);
            surplus.extend(older.map(|(_, snapshot)| *snapshot));
        }
        surplus
    }

    /// Whether a schedule may delete this snapshot now.
    pub fn is_free_to_go(&self, now: LogTime, wall_ms: u64, snapshot: &Volume) -> bool {
        snapshot.frozen
            && self.not_being_cut(snapshot).is_ok()
            && self.mappings_of(snapshot.id).next().is_none()
            && !snapshot.protected.is_some_and(|protected| protected.holds(now, wall_ms))
    }

    /// Returns why a snapshot with this name would be refused now, or `None` if it can be taken.
    pub fn snapshot_obstacle(&self, volume: &Volume, name: &str) -> Option<Obstacle> {
        let mut beginning = Beginning::new(Purpose::Snapshots);
        let checked = self.may_begin_cuts().and_then(|()| beginning.add(self, volume, name));
        let refusal = checked.and_then(|()| beginning.has_room(self)).err()?;
        let is_full = self.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME;
        let why = if is_full {
            format!("the limit of {MAX_SNAPSHOTS_PER_VOLUME} snapshots is reached; delete some of its snapshots")
        } else {
            refusal.what
        };
        Some(Obstacle { why, is_lasting: is_full || refusal.code != ErrorCode::Precondition })
    }
}

fn format_minutes(minutes: u32) -> String {
    format_ms(u64::from(minutes) * 60_000)
}
