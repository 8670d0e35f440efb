//! Snapshot schedules in the API: changing and listing them, and reporting those that fail. `driver` runs them, and
//! `reconciler::snapshot::schedules` decides.
//!
//! **Invariant:** code that picks which snapshots a schedule deletes, or changes what that depends on (its retention,
//! its run history, the name of a snapshot), holds [`Schedules::lock_out_changes`] until the command is applied.

mod driver;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    health::{Code, Finding, Noun, ObjectState},
    planner::schedules::{Clocks, Failure, RunHistory, next_in_ms, prepare_change, retention, time_zone},
    state::{
        Explanation, State,
        model::{Calendar, Policy, PolicyId, Volume},
    },
};
use pflex_proto::{
    auth::roles::Role,
    grpc_error_status::{self, Reason},
    pb::{self, EntityKind},
};
use tonic::Status;

use crate::api::{Call, Mdm, View, convert, error};

/// The most snapshots that the preview of a schedule change lists as deleted: far below gRPC's 4 MiB limit.
const MAX_PREVIEWED: usize = 1_000;

/// Changes, lists and runs the snapshot schedules.
#[derive(Clone)]
pub(crate) struct Schedules {
    mdm: Mdm,
    changes: Arc<tokio::sync::RwLock<()>>,
    /// Why each snapshot schedule is failing; empty on followers. Lock order: the replicated state first.
    failures: Arc<Mutex<BTreeMap<PolicyId, Failure>>>,
}

impl Schedules {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), changes: Arc::default(), failures: Arc::default() }
    }

    pub(in crate::api) async fn lock_out_changes(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.changes.write().await
    }

    /// Keeps the scheduler from choosing snapshots to delete. Holders do not exclude one another.
    pub(in crate::api) async fn hold_back(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.changes.read().await
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<PolicyId, Failure>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(in crate::api) async fn create_or_update_schedule(
        &self,
        call: &Call,
        request: pb::SetScheduleRequest,
    ) -> Result<pb::Schedule, Status> {
        let set = set_policy(&request)?;
        let clocks = self.clocks();
        call.refuse_foreign(EntityKind::Schedule, &set.name).or_else(|refusal| {
            // The state machine says that the name is in use.
            if set.must_be_new { Ok(()) } else { Err(refusal) }
        })?;
        let _exclusive = self.lock_out_changes().await;
        if call.caller().role() != Some(Role::Admin)
            && call.inspect(false, |state| hastens_backups(state, &set)).await?.1
        {
            let what = format!(
                "schedule {}: more backups, or backups at other times, would make its retention delete the present \
                 ones; this change needs the admin role",
                set.name
            );
            return Err(self.mdm.audit_denial(
                &call.caller().name(String::new()),
                grpc_error_status::status(Reason::NotAllowed, what),
            ));
        }
        // Leave an invalid snapshot schedule to the state machine to reject, so a retry gets the same answer.
        let prepare = |state: &State| match policy_before_and_after(state, &set) {
            Ok((Some(old), new)) => prepare_change(state, old, &new, clocks),
            Ok((None, _)) | Err(_) => Ok(None),
        };
        let prepared = call
            .inspect(false, prepare)
            .await?
            .1
            .map_err(|why| grpc_error_status::status(Reason::LimitReached, why))?;
        if let Some(body) = prepared.filter(|_| !call.is_dry_run()) {
            call.propose(None, body).await?;
        }
        let id = call.create(request.request, Body::SetPolicy(set)).await?;
        Ok(self.changed_schedule(id, request.schedule))
    }

    pub(in crate::api) async fn change_schedule_state(
        &self,
        call: &Call,
        request: pb::ChangeScheduleRequest,
    ) -> Result<pb::Schedule, Status> {
        let pb::ChangeScheduleRequest { request, schedule, new_name, paused, secure } = request;
        let body = Body::ChangePolicy(proto::ChangePolicy { name: schedule.clone(), new_name, paused, secure });
        let _exclusive = self.lock_out_changes().await;
        match call.propose_once(request, body).await? {
            (_, Answer::Done(done)) => Ok(self.changed_schedule(done.id, schedule)),
            _ => Err(error::unexpected_result()),
        }
    }

    /// The reply to a change. The schedule may have been deleted since.
    fn changed_schedule(&self, id: u64, name: String) -> pb::Schedule {
        let row = self
            .mdm
            .read_local(|state| self.schedule_rows(state, state.snapshots().policy(PolicyId(id)).into_iter()).pop());
        row.unwrap_or_else(|| pb::Schedule { id, name, ..pb::Schedule::default() })
    }

    pub(in crate::api) async fn preview_change(
        &self,
        call: &Call,
        request: &pb::SetScheduleRequest,
    ) -> Result<pb::SchedulePreview, Status> {
        let set = set_policy(request)?;
        let preview = |state: &State| {
            let (old, new) = policy_before_and_after(state, &set)?;
            let deleted = old.map(|old| retention::deleted_by_retention(state, old, &new.keep)).unwrap_or_default();
            Ok(pb::SchedulePreview {
                deleted_snapshots: deleted.iter().take(MAX_PREVIEWED).map(|row| row.name.clone()).collect(),
                deleted_count: deleted.len() as u64,
            })
        };
        call.inspect(false, preview).await?.1
    }

    pub(in crate::api) fn schedule_rows<'a>(
        &self,
        state: &State,
        policies: impl Iterator<Item = &'a Policy>,
    ) -> Vec<pb::Schedule> {
        policies.map(|policy| self.schedule_row(state, policy, state.volumes_assigned_to(policy.id))).collect()
    }

    /// Returns the schedules of the volumes and snapshots in the tree of `volume`, with only that tree's volumes.
    pub(in crate::api) fn schedule_rows_of_tree(&self, view: View<'_>, volume: &Volume) -> Vec<pb::Schedule> {
        let state = view.state();
        let members = || state.snapshots().volumes_of_tree(volume.vtree).filter(|member| view.sees(&member.project));
        let assigned = members().filter_map(|member| state.snapshots().policy(member.policy?));
        let owners = members().filter_map(|member| Some(retention::owner(state, member)?.0));
        let policies: BTreeMap<_, _> = assigned
            .chain(owners)
            .filter(|policy| view.sees(&policy.project))
            .map(|policy| (policy.id, policy))
            .collect();
        let row = |(id, policy)| self.schedule_row(state, policy, members().filter(move |it| it.policy == Some(id)));
        policies.into_iter().map(row).collect()
    }

    fn schedule_row<'a>(
        &self,
        state: &State,
        policy: &Policy,
        volumes: impl Iterator<Item = &'a Volume>,
    ) -> pb::Schedule {
        let clocks = self.clocks();
        let calendar = |it: &Calendar| pb::Calendar { at: it.at(), on: it.on(), time_zone: it.time_zone.clone() };
        pb::Schedule {
            id: policy.id.0,
            name: policy.name.clone(),
            every_minutes: policy.every_minutes,
            keep: policy.keep.clone(),
            next_in_ms: next_in_ms(state, policy, clocks),
            calendar: policy.calendar.as_ref().map(calendar),
            paused: policy.paused,
            secure: policy.secure,
            project: policy.project.clone(),
            failure: self.failures().get(&policy.id).map(|it| it.why.clone()).unwrap_or_default(),
            volumes: volumes.map(|volume| (volume.id.get(), volume.name.clone())).collect(),
        }
    }

    /// The failing snapshot schedules, as warnings for `pflex cluster status` and `pflex why`.
    pub(crate) fn failing_schedules(&self) -> Vec<Finding> {
        let failures = self.failures().clone();
        let finding = |(id, failure): (PolicyId, Failure)| {
            let object =
                self.mdm.read_local(|state| Some(Noun::Schedule.named(&state.snapshots().policy(id)?.name)))?;
            let related = failure.volumes.iter().map(|name| Noun::Volume.named(name)).collect();
            Some(Finding { related, ..Finding::warning(Code::ScheduleFailing, object, failure.why) })
        };
        failures.into_iter().filter_map(finding).collect()
    }

    fn clocks(&self) -> Clocks {
        Clocks { log: self.mdm.log_time(), wall_ms: wall_ms() }
    }
}

/// A volume as users see it: `policy_id` names the schedule that will delete it, however it was taken.
pub(crate) fn listed_volume(state: &State, row: &Volume) -> pb::Volume {
    let revocations = state.volumes().revocations_of(row.id).iter().map(convert::revocation).collect();
    let volume = pb::Volume { revocations, ..convert::volume_in(state, row) };
    let (policy_id, policy_minute) = match retention::owner(state, row) {
        Some((policy, number)) => (policy.id.0, number),
        None if row.tick.is_some_and(|tick| state.snapshots().policy(tick.policy).is_some()) => (0, 0),
        // Leave the snapshot of a deleted schedule as it is, so that it still names the schedule that took it.
        None => return volume,
    };
    pb::Volume { policy_id, policy_minute, ..volume }
}

/// The retention level (such as hourly or daily) of a snapshot that belongs to a schedule.
pub(crate) fn level_of(state: &State, snapshot: &Volume) -> Option<u32> {
    let (policy, _) = retention::owner(state, snapshot)?;
    let level = retention::scheduled_snapshot(policy, &RunHistory::load(state, policy), snapshot)?.level;
    level.min(policy.keep.len() - 1).try_into().ok()
}

/// The `pflex why` explanation for `schedule NAME` or a bare name, before failures are added.
pub(crate) fn explain(state: &State, object: &str) -> Option<Explanation> {
    let name = object.trim();
    let policy = state.snapshots().policy_by_name(name.strip_prefix("schedule ").unwrap_or(name).trim())?;
    let what = match state.snapshots().volumes_on_policy(policy.id).count() {
        0 => "no volume is assigned; add one with `pflex schedule assign`".to_owned(),
        1 => "1 volume is assigned".to_owned(),
        volumes => format!("{volumes} volumes are assigned"),
    };
    let state = if policy.paused { ObjectState::Paused } else { ObjectState::Ok };
    Some(Explanation::new(Noun::Schedule.named(&policy.name), state, [what]))
}

/// Builds the Raft command that creates or changes a snapshot schedule. The time zone is checked here, because applying
/// a command must not depend on this host.
fn set_policy(request: &pb::SetScheduleRequest) -> Result<proto::SetPolicy, Status> {
    let pb::SetScheduleRequest { schedule: name, every_minutes, keep, must_be_new, calendar, remove_calendar, .. } =
        request.clone();
    if let Some(calendar) = calendar.as_ref().filter(|calendar| !calendar.time_zone.is_empty()) {
        time_zone(&calendar.time_zone).map_err(|why| grpc_error_status::status(Reason::Invalid, why))?;
    }
    let calendar = calendar.map(|pb::Calendar { at, on, time_zone }| proto::Calendar { at, on, time_zone });
    Ok(proto::SetPolicy { name, every_minutes, keep, must_be_new, calendar, remove_calendar })
}

/// Whether the change can bring a backup forward. Only an administrator may delete backups, which a retention then
/// would.
fn hastens_backups(state: &State, set: &proto::SetPolicy) -> bool {
    let Ok((Some(old), new)) = policy_before_and_after(state, set) else { return false };
    let mut backups = state.backups().all_backup_schedules().filter(|backups| backups.policy == old.id);
    backups.any(|backups| new.calendar != old.calendar || backups.minutes_between(&new) < backups.minutes_between(old))
}

/// Returns the snapshot schedule as it is now, and as it would be after the command `set`.
fn policy_before_and_after<'a>(
    state: &'a State,
    set: &proto::SetPolicy,
) -> Result<(Option<&'a Policy>, Policy), Status> {
    let set = proto::SetPolicy { name: state.resolve(EntityKind::Schedule, &set.name), ..set.clone() };
    let new = state.snapshots().preview_policy(&set).map_err(|refusal| error::from_rejection(&refusal))?;
    Ok((state.snapshots().policy_by_name(&set.name), new))
}
