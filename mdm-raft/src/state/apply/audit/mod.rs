//! Builds the audit event for each command that changed the state: who did what to which object.
//!
//! Tokens, samples, leaderships and sessions produce no events. Tokens have their own hash-chained record, samples are
//! a record themselves, and the others are routine.

mod copies;
pub(super) mod labels;
mod recovery;

use pflex_proto::ids::ClientId;

use labels::counted;

use super::Context;
use crate::{
    command::{Body, Command},
    state::{
        PgState, State,
        limits::MAX_EVENTS,
        model::{Event, EventPart, Severity},
    },
};

/// The maximum number of changes listed individually in an event's text.
const LISTED: usize = 8;

/// The actor recorded for commands without a session.
const LEADER: &str = "the leader";

/// The content of an audit event, before it gets its revision and time.
pub(super) struct Deed {
    pub(super) kind: &'static str,
    pub(super) object: String,
    pub(super) what: String,
    /// The actor. Replaced by the session's name if the command has a session.
    pub(super) who: String,
    pub(super) severity: Severity,
    pub(super) parts: Vec<EventPart>,
}

impl Deed {
    pub(super) fn new(kind: &'static str, object: impl Into<String>, what: impl Into<String>) -> Self {
        let (object, what) = (object.into(), what.into());
        Self { kind, object, what, who: LEADER.to_owned(), severity: Severity::Info, parts: Vec::new() }
    }

    /// Merges several events into one whose text lists the first `LISTED`. Each is also kept as a part.
    pub(super) fn of_several(kind: &'static str, deeds: Vec<Self>) -> Self {
        let severity = deeds.iter().map(|deed| deed.severity).max().unwrap_or(Severity::Info);
        let mut said: Vec<String> =
            deeds.iter().take(LISTED).map(|deed| format!("{} {}", deed.object, deed.what)).collect();
        if deeds.len() > LISTED {
            said.push(format!("and {} more", deeds.len() - LISTED));
        }
        let part = |Self { kind, object, what, .. }| EventPart { kind: kind.to_owned(), object, what };
        let what = said.join("; ");
        Self { parts: deeds.into_iter().map(part).collect(), ..Self::new(kind, "cluster", what).severe(severity) }
    }

    pub(super) fn by(self, who: impl Into<String>) -> Self {
        Self { who: who.into(), ..self }
    }

    pub(super) fn severe(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

impl State {
    /// Records the audit event of the command being applied, if it changed anything.
    pub(super) fn note_event(&mut self, context: Context, command: &Command, body: &Body) {
        if !self.has_effects() {
            return;
        }
        let Some(mut deed) = self.deed(body) else { return };
        if let Some(session) = self.sessions.get(ClientId(command.client_id)) {
            deed.who.clone_from(&session.name);
        }
        if let Some((groups, severity)) = self.group_changes() {
            deed.what = format!("{}; {groups}", deed.what);
            deed.severity = deed.severity.max(severity);
        }
        self.put_event(context, deed);
    }

    pub(super) fn put_event(&mut self, context: Context, deed: Deed) {
        self.events.put(Event {
            revision: context.revision,
            at: context.log_time,
            at_wall_ms: context.wall_time_ms,
            severity: deed.severity,
            kind: deed.kind.to_owned(),
            object: deed.object,
            what: deed.what,
            who: deed.who,
            parts: deed.parts,
        });
        while self.events.len() > MAX_EVENTS {
            let Some(oldest) = self.events.values().next().map(|event| event.revision) else { return };
            self.events.remove(oldest);
        }
    }

    /// Summarizes the PG configuration changes of the current command, or returns `None` if there are none.
    fn group_changes(&self) -> Option<(String, Severity)> {
        // Activation alone (S11) keeps the epoch and does not count as a change.
        let changed = self.pgs.changes().filter_map(|(_, before, now)| Some((before, now?)));
        let changed: Vec<_> = changed
            .filter(|(before, now)| before.is_none_or(|before| before.config.epoch != now.config.epoch))
            .collect();
        if changed.is_empty() {
            return None;
        }
        let count = |state| changed.iter().filter(|(_, now)| self.pg_state(now) == state).count();
        let (degraded, unavailable) = (count(PgState::Degraded), count(PgState::Unavailable));
        let moved =
            changed.iter().filter(|(before, now)| before.is_some_and(|b| b.config.primary != now.config.primary));
        let mut parts = vec![format!("{} reconfigured", counted(changed.len(), "placement group"))];
        for (count, what) in
            [(moved.count(), "with a new primary"), (degraded, "degraded"), (unavailable, "unavailable")]
        {
            if count > 0 {
                parts.push(format!("{count} {what}"));
            }
        }
        let severity = if unavailable > 0 { Severity::Critical } else { Severity::Info };
        Some((parts.join(", "), severity))
    }

    fn deed(&self, body: &Body) -> Option<Deed> {
        Some(match body {
            Body::OpenClientSession(_)
            | Body::CloseClientSession(_)
            | Body::IssueTokens(_)
            | Body::AckTokens(_)
            | Body::BeginLeadership(_)
            | Body::RefreshLogin(_)
            | Body::CreateLoginCode(_)
            | Body::NoteRefusals(_)
            | Body::RetryCut(_)
            | Body::NoteLayerSupport(_)
            // Writes its own event.
            | Body::ReportCatalog(_)
            // Always refused.
            | Body::CreateSnapshot(_)
            | Body::SetSnapshotState(_)
            | Body::RecordSample(_) => {
                return None;
            }
            Body::ReconfigurePgs(_) if self.group_changes().is_none() => return None,
            // Intermediate parts need no event; the registration after the last part records one.
            Body::ReportGroups(report) if !report.last && self.pools.changes().next().is_none() && self.reported_too_late(report).is_empty() => return None,
            Body::ReportGroups(report) => self.report_groups_deed(report),
            Body::FreezePg(freeze) => self.freeze_pg_deed(freeze),
            Body::PromotePg(promote) => self.promote_pg_deed(promote),
            Body::UnfreezePg(unfreeze) => self.unfreeze_pg_deed(unfreeze),
            Body::RefuseDevice(_) => self.refuse_device_deed()?,
            Body::ResetDevice(reset) => self.reset_device_deed(reset),
            Body::BootstrapCluster(bootstrap) => Self::bootstrap_deed(bootstrap),
            Body::RegisterComponent(register) => self.register_deed(register),
            Body::SetComponentStatus(set) => self.set_status_deed(set),
            Body::SetStatuses(set) => self.set_statuses_deed(set),
            Body::JudgeRoom(judge) => self.judge_room_deed(judge)?,
            Body::JudgeClock(_) => self.judge_clock_deed()?,
            Body::JudgeReach(_) => self.judge_reach_deed()?,
            Body::ChangeSettings(change) => Self::change_settings_deed(change),
            Body::CreateDomain(create) => Self::create_domain_deed(create),
            Body::CreatePool(create) => Self::create_pool_deed(create),
            Body::CreateSds(create) => Self::create_sds_deed(create),
            Body::CreateFaultSet(create) => Self::create_fault_set_deed(create),
            Body::AssignDevice(assign) => Self::assign_device_deed(assign),
            Body::CreateSdc(create) => Self::create_sdc_deed(create),
            Body::Delete(delete) => Self::delete_deed(delete),
            Body::Rename(rename) => Self::rename_deed(rename),
            Body::RemoveDevice(remove) => Self::remove_device_deed(remove),
            Body::BeginCut(begin) => self.begin_cut_deed(begin),
            Body::DeleteSnapshots(_) => self.delete_snapshots_deed(),
            Body::SetCopies(set) => Self::set_copies_deed(set),
            Body::EndCut(_) | Body::AbandonCut(_) if self.has_ended_cut_of_move() => return None,
            Body::EndCut(_) => self.end_cut_deed(),
            Body::BeginMove(_) | Body::AdvanceMove(_) => self.move_deed(None)?,
            Body::AbandonMove(abandon) => self.move_deed(Some(&abandon.why))?,
            Body::AbandonCut(abandon) => self.abandon_cut_deed(abandon),
            Body::CloneSnapshot(clone) => Self::clone_snapshot_deed(clone),
            Body::UndeleteVolume(undelete) => Self::undelete_volume_deed(undelete),
            Body::ThawSnapshot(thaw) => Self::thaw_snapshot_deed(thaw),
            Body::ProtectSnapshot(protect) => Self::protect_snapshot_deed(protect),
            Body::SetPolicy(set) => Self::set_policy_deed(set),
            Body::DeletePolicy(delete) => Self::delete_policy_deed(delete),
            Body::FollowPolicy(follow) => Self::follow_policy_deed(follow),
            Body::RunTick(run) => self.run_tick_deed(run),
            Body::CreateVolume(create) => Self::create_volume_deed(create),
            Body::ResizeVolume(resize) => Self::resize_volume_deed(resize),
            Body::RewrapKeys(_) => self.rewrap_keys_deed(),
            Body::MapVolume(map) => Self::map_volume_deed(map),
            Body::LimitMapping(limit) => Self::limit_mapping_deed(limit),
            Body::MapVolumeIf(map) => Self::map_volume_deed(&self.without_conditions(map)),
            Body::SetAccessLimit(set) => Self::set_access_limit_deed(set),
            Body::SetLabels(set) => Self::set_labels_deed(set),
            Body::UnmapVolume(unmap) => Self::unmap_volume_deed(unmap),
            Body::ApproveSdc(approve) => Self::approve_sdc_deed(approve),
            Body::ReconfigurePgs(reconfigure) => self.reconfigure_pgs_deed(reconfigure),
            Body::MoveCopies(moves) => self.move_copies_deed(moves),
            Body::MoveLeads(moves) => self.move_leads_deed(moves),
            Body::Drain(drain) => Self::drain_deed(drain),
            Body::Rebalance(rebalance) => Self::rebalance_deed(rebalance),
            Body::EnterMaintenance(enter) => self.enter_maintenance_deed(enter),
            Body::ExitMaintenance(exit) => Self::exit_maintenance_deed(exit),
            Body::JudgeDisk(judge) => Self::judge_disk_deed(judge),
            Body::DoubleGroups(double) => self.double_groups_deed(double),
            Body::SetRebuildPolicy(set) => Self::set_rebuild_policy_deed(set),
            Body::StartScrub(start) => Self::start_scrub_deed(start),
            Body::EndScrub(end) => self.end_scrub_deed(end),
            Body::NoteDevice(note) => self.note_device_deed(note),
            Body::SdsLost(lost) => self.sds_lost_deed(lost),
            Body::SdsReturned(returned) => self.sds_returned_deed(returned),
            Body::JudgeSds(judge) => self.judge_sds_deed(judge)?,
            Body::NoteBadTokens(note) => self.note_bad_tokens_deed(note)?,
            Body::RecordMdms(record) => Self::record_mdms_deed(record),
            Body::EndRecovery(end) => self.end_recovery_deed(end),
            Body::RotateSecret(_) => self.rotate_secret_deed(),
            Body::SignWithSecret(sign) => Self::sign_with_secret_deed(sign),
            Body::DropSecret(drop) => Self::drop_secret_deed(drop),
            Body::HoldEvictions(hold) => Self::hold_evictions_deed(hold),
            Body::CreateUser(create) => Self::create_user_deed(create),
            Body::ChangeUser(change) => Self::change_user_deed(change),
            Body::DeleteUser(delete) => Self::delete_user_deed(delete),
            Body::OpenLogin(open) => self.open_login_deed(open),
            Body::EndLogins(end) => self.end_logins_deed(end),
            Body::CreateKey(create) => Self::create_key_deed(create),
            Body::DeleteKey(delete) => Self::delete_key_deed(delete),
            Body::CloseAccess(close) => Self::close_access_deed(close),
            Body::MakeAuthority(make) => Self::make_authority_deed(make),
            Body::DropAuthority(drop) => Self::drop_authority_deed(drop),
            Body::CreateJoinToken(create) => Self::create_join_token_deed(create),
            Body::DeleteJoinToken(_) => Self::delete_join_token_deed(),
            Body::Join(join) => self.join_deed(join),
        })
    }
}
