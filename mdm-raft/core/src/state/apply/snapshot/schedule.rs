//! Snapshot schedules (`Policy`): automatic snapshots and their retention.
//!
//! A scheduled run (tick) is one command that both records the run and starts its snapshot barrier, so it happens once
//! even across leader changes. Expired snapshots are deleted by the `EndCut` that creates the new ones, never earlier.
//! `planner::schedules` decides when to propose a run.

use pflex_base::display::format_ms;
use pflex_proto::{
    id_in_place_of_name,
    ids::{LogTime, VolumeId},
    pb::ErrorCause,
};

use super::barrier::StagedBarrier;
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Context, Effect,
            audit::{AuditEvent, object_names::counted},
            created, done,
            pg::split::listed,
            validate,
        },
        feature,
        limits::{MAX_BARRIER_VOLUMES, MAX_POLICIES, MAX_POLICY_LEVELS, MAX_SNAPSHOTS_PER_VOLUME},
        model::{BarrierId, BarrierPurpose, Calendar, Minute, Policy, PolicyId, Severity, Tick, Volume},
    },
};

/// Limits a schedule's name so that its snapshots' names have room for a dot and the minute of the run.
const MAX_POLICY_NAME_BYTES: usize = 48;
/// The longest interval of a snapshot schedule: a year.
const MAX_EVERY_MINUTES: u32 = 366 * 24 * 60;

/// Why a volume cannot have a scheduled snapshot now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotObstacle {
    /// Why the volume cannot have a scheduled snapshot, and the remedy, as a sentence for operators.
    pub why: String,
    /// Whether the volume's scheduled snapshots stay blocked until an operator acts.
    pub is_persistent: bool,
    /// Whether it waits for a background flatten.
    pub is_flattening: bool,
}

impl feature::Snapshots {
    /// Returns the snapshot schedule with this id.
    pub fn policy(&self, id: PolicyId) -> Option<&Policy> {
        self.policies.get(id)
    }

    /// Returns all snapshot schedules, oldest first.
    pub fn all_policies(&self) -> impl ExactSizeIterator<Item = &Policy> {
        self.policies.values()
    }

    /// Returns the snapshot schedule with this name.
    pub fn policy_by_name(&self, name: &str) -> Option<&Policy> {
        self.policies.values().find(|policy| policy.name == name)
    }

    pub(in crate::state::apply) fn named_policy(&self, name: &str) -> Result<&Policy, CommandRejection> {
        self.policy_by_name(name).ok_or_else(|| validate::not_found("schedule", name))
    }

    /// Returns the volumes that are assigned to a snapshot schedule. A standby volume is skipped until it is promoted.
    pub fn volumes_on_policy(&self, policy: PolicyId) -> impl Iterator<Item = &Volume> {
        self.volumes_assigned_to(policy).filter(|volume| !volume.frozen)
    }

    /// Creates a snapshot schedule, or updates the one with this name. A new schedule first runs at its next due time.
    pub(in crate::state::apply) fn set_policy(&mut self, context: Context, set: &proto::SetPolicy) -> Effect {
        let policy = self.checked_policy(set)?;
        let id = policy.id;
        if self.policies.contains(id) {
            self.update::<Policy>(id, |row| *row = policy);
            return created(id.0, true);
        }
        let BarrierId(id) = self.next_barrier_id();
        self.put(Policy { id: PolicyId(id), last: Minute::containing(context.log_time), ..policy });
        created(id, false)
    }

    /// Returns the snapshot schedule that the command would produce, without applying it. A new schedule has id 0.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn preview_policy(&self, set: &proto::SetPolicy) -> Result<Policy, proto::Error> {
        self.checked_policy(set).map_err(CommandRejection::into_error)
    }

    fn checked_policy(&self, set: &proto::SetPolicy) -> Result<Policy, CommandRejection> {
        let old = self.policy_by_name(&set.name);
        let name = match old {
            Some(policy) if set.must_be_new => return Err(validate::exists("schedule", &policy.name)),
            Some(policy) => policy.name.clone(),
            None if id_in_place_of_name::id_of(&set.name).is_some() => {
                return Err(validate::not_found("schedule", &set.name));
            }
            None => policy_name(&set.name)?,
        };
        let object = format!("schedule {name}");
        if set.every_minutes == 0 || set.every_minutes > MAX_EVERY_MINUTES {
            let what = format!(
                "the snapshot interval must be from 1 minute to {}, got {}",
                format_minutes(MAX_EVERY_MINUTES),
                format_minutes(set.every_minutes)
            );
            return Err(validate::invalid(object, what));
        }
        let all = set.keep.iter().map(|keep| *keep as usize).fold(0, usize::saturating_add);
        // The retention stays one below the snapshot limit, because the new snapshot is taken before the oldest is
        // deleted.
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
        let unchanged = old.cloned().unwrap_or_default();
        Ok(Policy { name, every_minutes: set.every_minutes, keep: set.keep.clone(), calendar, ..unchanged })
    }

    pub(in crate::state::apply) fn set_policy_event(set: &proto::SetPolicy) -> AuditEvent {
        let keep = set.keep.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let mut what = format!("takes a snapshot every {} and keeps {keep}", format_minutes(set.every_minutes));
        if let Some(Ok(calendar)) = set.calendar.as_ref().map(|it| Calendar::parse(&it.at, &it.on, &it.time_zone)) {
            what += format!("; at {} {} {}", calendar.at(), calendar.time_zone, calendar.on()).trim_end();
        }
        AuditEvent::new("schedule.set", format!("schedule {}", set.name), what)
    }

    /// Deletes a snapshot schedule. Its snapshots remain as ordinary snapshots.
    pub(in crate::state::apply) fn delete_policy(&mut self, delete: &proto::DeletePolicy) -> Effect {
        let id = self.named_policy(&delete.name)?.id;
        let assigned: Vec<VolumeId> = self.volumes_assigned_to(id).map(|volume| volume.id).collect();
        assigned.into_iter().for_each(|volume| self.update::<Volume>(volume, |volume| volume.policy = None));
        self.remove::<Policy>(id);
        done(id.0)
    }

    pub(in crate::state::apply) fn delete_policy_event(delete: &proto::DeletePolicy) -> AuditEvent {
        AuditEvent::new("schedule.delete", format!("schedule {}", delete.name), "deleted; its snapshots stay")
    }

    /// Assigns a volume to a snapshot schedule, or unassigns it if the schedule name is empty.
    pub(in crate::state::apply) fn assign_policy(&mut self, follow: &proto::FollowPolicy) -> Effect {
        let volume = self.named_volume(&follow.volume)?;
        let id = volume.id;
        let frozen = volume.frozen;
        let object = format!("volume {}", volume.name);
        if follow.policy.is_empty() {
            self.update::<Volume>(id, |volume| volume.policy = None);
            self.replications_mut().forget_peer_schedule(id);
            return done(id.get());
        }
        let policy = self.named_policy(&follow.policy)?;
        feature::Projects::check_schedule(policy, &volume.name, &volume.project)?;
        let policy = policy.id;
        self.replications().check_not_standby(volume)?;
        if frozen {
            let what = "it is a read-only snapshot; only writable volumes can be on a schedule";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if self.volumes_on_policy(policy).filter(|other| other.id != id).count() >= MAX_BARRIER_VOLUMES {
            return Err(validate::limit(object, MAX_BARRIER_VOLUMES, "volumes of one schedule"));
        }
        self.update::<Volume>(id, |volume| volume.policy = Some(policy));
        self.replications_mut().forget_peer_schedule(id);
        done(id.get())
    }

    pub(in crate::state::apply) fn assign_policy_event(follow: &proto::FollowPolicy) -> AuditEvent {
        let what = match follow.policy.as_str() {
            "" => "removed from its snapshot schedule".to_owned(),
            policy => format!("added to schedule {policy}"),
        };
        AuditEvent::new("volume.schedule", format!("volume {}", follow.volume), what)
    }

    /// Starts one snapshot barrier for all volumes of a schedule. A volume that cannot be snapshotted now is skipped
    /// and named in the event, so that it does not delay the others.
    pub(in crate::state::apply) fn run_tick(&mut self, context: Context, run: &proto::RunTick) -> Effect {
        let id = PolicyId(run.policy_id);
        let minute = Minute(run.minute);
        let object = format!("schedule {id}");
        let Some(policy) = self.policies.get(id).cloned() else {
            return Err(CommandRejection::new(ErrorCode::NotFound, object, "it was deleted"));
        };
        if minute <= policy.last {
            return Err(CommandRejection::new(
                ErrorCode::Stale,
                object,
                format!("its snapshot run of minute {} has already happened", minute.0),
            ));
        }
        if policy.due(Minute::containing(context.log_time)) != Some(minute) {
            let what = format!("minute {} is not its latest due snapshot run", minute.0);
            return Err(validate::invalid(object, what));
        }
        self.check_barriers_allowed()?;
        let mut staged = StagedBarrier::new(BarrierPurpose::Tick(Tick { policy: id, minute }));
        for volume in self.volumes_on_policy(id) {
            // A volume whose scheduled snapshot cannot be taken is skipped, and the audit event names it.
            drop(staged.add(self, volume, &format!("{}.{}", policy.name, minute.0)));
        }
        let is_within_limits = staged.check_volume_limits(self).is_ok();
        self.update::<Policy>(id, |policy| policy.last = minute);
        if staged.is_empty() || !is_within_limits {
            return done(id.0);
        }
        let barrier = self.commit_staged_barrier(context, staged);
        created(barrier.0, false)
    }

    pub(in crate::state::apply) fn run_tick_event(&self, run: &proto::RunTick) -> AuditEvent {
        let id = PolicyId(run.policy_id);
        let (name, missed) = self.policies.changes().find(|(changed, ..)| *changed == id).map_or_else(
            || (id.to_string(), 0),
            |(_, before, now)| {
                let ticks = |policy: &Policy| policy.last.0 / u64::from(policy.every_minutes);
                let before = before.map_or(0, ticks);
                let now = now.map_or(0, ticks);
                (self.policies.get(id).map_or_else(String::new, |policy| policy.name.clone()), now - before - 1)
            },
        );
        let begun = self.barriers.changes().find_map(|(barrier, before, _)| before.is_none().then_some(barrier));
        let (taken, left): (Vec<&Volume>, Vec<&Volume>) =
            self.volumes_on_policy(id).partition(|volume| begun.is_some() && volume.barrier == begun);
        let mut what = format!("snapshots of {} are being taken", counted(taken.len(), "volume"));
        if !left.is_empty() {
            let names: Vec<String> = left.iter().map(|volume| volume.name.clone()).collect();
            what = format!("{what}; skipped {}, which cannot be snapshotted now", listed(&names));
        }
        if missed > 0 {
            what = format!("{what}; missed {}", counted(usize::try_from(missed).unwrap_or(usize::MAX), "earlier run"));
        }
        let severity = if left.is_empty() && missed == 0 { Severity::Info } else { Severity::Warning };
        AuditEvent::new("schedule.tick", format!("schedule {name}"), what).with_severity(severity)
    }

    /// Deletes the oldest snapshots of `volumes` that exceed each retention level after `tick`. Snapshots that are
    /// mapped, writable, protected or being copied are left for a later run.
    pub(in crate::state::apply) fn prune_snapshots(&mut self, context: Context, tick: Tick, volumes: &[VolumeId]) {
        let Some(policy) = self.policies.get(tick.policy) else { return };
        let volumes = volumes.iter().filter_map(|id| self.volumes.get(*id));
        let surplus: Vec<VolumeId> = volumes
            .flat_map(|volume| self.snapshots_to_prune(policy, tick.minute, volume))
            .filter(|snapshot| self.is_prunable(context.log_time, context.wall_time_ms, snapshot))
            .map(|snapshot| snapshot.id)
            .collect();
        self.volumes_mut().remove_snapshots(surplus);
    }

    /// Returns the volume's snapshots that exceed the retention once `tick` has taken its snapshot. Not all may be
    /// deletable.
    pub fn snapshots_to_prune(&self, policy: &Policy, tick: Minute, volume: &Volume) -> Vec<&Volume> {
        let mut taken: Vec<(Minute, &Volume)> = self
            .snapshots_of(volume)
            .filter_map(|snapshot| Some((snapshot.tick.filter(|of| of.policy == policy.id)?.minute, snapshot)))
            .collect();
        taken.sort_by_key(|(minute, _)| std::cmp::Reverse(*minute));
        let mut surplus = Vec::new();
        for (level, keep) in policy.keep.iter().enumerate() {
            // The new scheduled snapshot is not in `taken` yet, but counts towards its retention level.
            let keep = *keep as usize - usize::from(policy.level(tick) == level);
            let older = taken.iter().filter(|(minute, _)| policy.level(*minute) == level).skip(keep);
            surplus.extend(older.map(|(_, snapshot)| *snapshot));
        }
        surplus
    }

    /// Whether a schedule may delete this snapshot now.
    pub fn is_prunable(&self, now: LogTime, wall_ms: u64, snapshot: &Volume) -> bool {
        snapshot.frozen
            && self.check_no_open_barrier(snapshot).is_ok()
            && self.mappings_of(snapshot.id).next().is_none()
            && !snapshot.protected.is_some_and(|protected| protected.is_in_effect(now, wall_ms))
    }

    /// Returns why a snapshot with this name would be refused now, or `None` if it can be taken.
    pub fn snapshot_obstacle(&self, volume: &Volume, name: &str) -> Option<SnapshotObstacle> {
        let mut staged = StagedBarrier::new(BarrierPurpose::Snapshots);
        let checked = self.check_barriers_allowed().and_then(|()| staged.add(self, volume, name));
        let refusal = checked.and_then(|()| staged.check_volume_limits(self)).err()?;
        let is_full = self.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME;
        let why = if is_full {
            format!("the limit of {MAX_SNAPSHOTS_PER_VOLUME} snapshots is reached; delete some of its snapshots")
        } else {
            refusal.what
        };
        let is_flattening = refusal.cause == ErrorCause::Flattening;
        let is_persistent = is_full || (refusal.code != ErrorCode::Precondition && !is_flattening);
        Some(SnapshotObstacle { why, is_persistent, is_flattening })
    }
}

/// Validates a new name for a schedule.
pub(super) fn policy_name(name: &str) -> Result<String, CommandRejection> {
    let name = validate::name("schedule", name)?;
    if name.len() > MAX_POLICY_NAME_BYTES {
        let what = format!(
            "its name must have at most {MAX_POLICY_NAME_BYTES} bytes, because its snapshots are called NAME.N"
        );
        return Err(validate::invalid(format!("schedule {name}"), what));
    }
    Ok(name)
}

fn format_minutes(minutes: u32) -> String {
    format_ms(u64::from(minutes) * 60_000)
}
