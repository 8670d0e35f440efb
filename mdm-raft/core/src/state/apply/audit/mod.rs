//! Builds the audit event for each command that changed the state: who did what to which object.
//!
//! IO tokens, health samples and exactly-once sessions produce no events. IO tokens have their
//! own hash-chained record, samples are a record themselves, and the others are routine.

pub(super) mod object_names;
mod recovery;
mod replicas;

use object_names::counted;
use pflex_proto::ids::ClientId;

use super::{Accounts, Context, Effect, done, validate};
use crate::{
    command::{Body, Command, proto},
    state::{
        PgState, State,
        limits::MAX_EVENTS,
        model::{Event, EventPart, Severity},
    },
};

/// The maximum number of changes listed individually in an audit event's text.
const MAX_LISTED: usize = 8;

/// The actor that an audit event names if no API client sent the command: the MDM leader.
const LEADER: &str = "the leader";

/// The content of an audit event, before it gets its revision and time.
pub(super) struct AuditEvent {
    pub(super) kind: &'static str,
    pub(super) object: String,
    pub(super) what: String,
    /// Who caused the event. If an API client sent the command, the name of its exactly-once session replaces this.
    pub(super) who: String,
    pub(super) severity: Severity,
    pub(super) parts: Vec<EventPart>,
}

impl AuditEvent {
    pub(super) fn new(kind: &'static str, object: impl Into<String>, what: impl Into<String>) -> Self {
        let (object, what) = (object.into(), what.into());
        Self { kind, object, what, who: LEADER.to_owned(), severity: Severity::Info, parts: Vec::new() }
    }

    /// Merges several audit events into one whose text lists the first `MAX_LISTED`. Each is also kept as a part.
    pub(super) fn merged(kind: &'static str, audit_events: Vec<Self>) -> Self {
        let severity = audit_events.iter().map(|audit_event| audit_event.severity).max().unwrap_or(Severity::Info);
        let mut texts: Vec<String> = audit_events
            .iter()
            .take(MAX_LISTED)
            .map(|audit_event| format!("{} {}", audit_event.object, audit_event.what))
            .collect();
        if audit_events.len() > MAX_LISTED {
            texts.push(format!("and {} more", audit_events.len() - MAX_LISTED));
        }
        let part = |Self { kind, object, what, .. }| EventPart { kind: kind.to_owned(), object, what };
        let what = texts.join("; ");
        Self {
            parts: audit_events.into_iter().map(part).collect(),
            ..Self::new(kind, "cluster", what).with_severity(severity)
        }
    }

    pub(super) fn by(self, who: impl Into<String>) -> Self {
        Self { who: who.into(), ..self }
    }

    pub(super) fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

impl State {
    /// Records the audit event of the command being applied, if it changed anything.
    pub(super) fn record_event(&mut self, context: Context, command: &Command, body: &Body) {
        if !self.has_effects() {
            return;
        }
        let Some(mut audit_event) = self.audit_event(body) else { return };
        if let Some(session) = self.sessions.get(ClientId(command.client_id)) {
            audit_event.who.clone_from(&session.name);
        }
        if let Some((groups, severity)) = self.summarize_pg_changes() {
            audit_event.what = format!("{}; {groups}", audit_event.what);
            audit_event.severity = audit_event.severity.max(severity);
        }
        self.put_event(context, audit_event);
    }

    pub(super) fn record_warning(&mut self, context: Context, event: &proto::RecordEvent) -> Effect {
        let kind = match event.kind() {
            proto::record_event::Kind::LogFilter => "log.filter",
            proto::record_event::Kind::ScheduleFailure => "schedule.fail",
            proto::record_event::Kind::IoInterruption => "io.interrupt",
        };
        let (what, who) = (validate::text("event", "text", &event.what)?, event.who.as_deref().unwrap_or(LEADER));
        self.put_event(context, AuditEvent::new(kind, &event.object, what).by(who).with_severity(Severity::Warning));
        done(0_u64)
    }

    pub(super) fn put_event(&mut self, context: Context, audit_event: AuditEvent) {
        self.events.put(Event {
            revision: context.revision,
            at: context.log_time,
            at_wall_ms: context.wall_time_ms,
            severity: audit_event.severity,
            kind: audit_event.kind.to_owned(),
            object: audit_event.object,
            what: audit_event.what,
            who: audit_event.who,
            parts: audit_event.parts,
        });
        while self.events.len() > MAX_EVENTS {
            let Some(oldest) = self.events.values().next().map(|event| event.revision) else { return };
            self.events.remove(oldest);
        }
    }

    /// Summarizes the PG configuration changes of the current command, or returns `None` if there are none.
    fn summarize_pg_changes(&self) -> Option<(String, Severity)> {
        // A PG whose configuration was only activated keeps its epoch and does not count as changed (safety rule S11).
        let changed = self.pgs.changes().filter_map(|(_, before, now)| Some((before, now?)));
        let changed: Vec<_> = changed
            .filter(|(before, now)| before.is_none_or(|before| before.config.epoch != now.config.epoch))
            .collect();
        if changed.is_empty() {
            return None;
        }
        let count = |state| changed.iter().filter(|(_, now)| self.pg_state(now) == state).count();
        let (degraded, unavailable) = (count(PgState::Degraded), count(PgState::Unavailable));
        let waiting = changed.iter().filter(|(_, now)| self.is_below_min_in_sync(now)).count();
        let moved =
            changed.iter().filter(|(before, now)| before.is_some_and(|b| b.config.primary != now.config.primary));
        let mut parts = vec![format!("{} reconfigured", counted(changed.len(), "placement group"))];
        for (count, what) in [
            (moved.count(), "with a new primary"),
            (degraded, "degraded"),
            (waiting, "with too few in-sync replicas for writes"),
            (unavailable, "unavailable"),
        ] {
            if count > 0 {
                parts.push(format!("{count} {what}"));
            }
        }
        let severity = if unavailable + waiting > 0 { Severity::Critical } else { Severity::Info };
        Some((parts.join(", "), severity))
    }

    fn audit_event(&self, body: &Body) -> Option<AuditEvent> {
        Some(match body {
            Body::OpenClientSession(_)
            | Body::CloseClientSession(_)
            | Body::IssueTokens(_)
            | Body::AckTokens(_)
            | Body::BeginLeadership(_)
            | Body::RefreshLogin(_)
            | Body::CreateLoginCode(_)
            | Body::NoteRefusals(_)
            | Body::RecordEvent(_)
            | Body::AdoptFormat(_)
            | Body::TrackLosses(_)
            | Body::EndRevocations(_)
            | Body::RetryCut(_)
            | Body::NoteLayerSupport(_)
            // `ReportCatalog` (a server's upload of its stored cluster map) records its audit event itself.
            | Body::ReportCatalog(_)
            // These obsolete commands are always rejected, so they have no audit event.
            | Body::CreateSnapshot(_)
            | Body::SetSnapshotState(_)
            | Body::RecordSample(_) => {
                return None;
            }
            Body::ReconfigurePgs(_) if self.summarize_pg_changes().is_none() => return None,
            // A device's recovery report comes in parts, of which only the last gets an audit event, unless one changes
            // a pool.
            Body::ReportGroups(report) if !report.last && self.pools.changes().next().is_none() && self.reported_too_late(report).is_empty() => return None,
            Body::ReportGroups(report) => self.report_pgs_event(report),
            Body::FreezePg(freeze) => self.freeze_pg_event(freeze),
            Body::PromotePg(promote) => self.promote_pg_event(promote),
            Body::UnfreezePg(unfreeze) => self.unfreeze_pg_event(unfreeze),
            Body::RefuseDevice(_) => self.refuse_device_event()?,
            Body::AdoptDevice(adopt) => self.adopt_device_event(adopt)?,
            Body::ResetDevice(reset) => self.reset_device_event(reset),
            Body::BootstrapCluster(bootstrap) => Self::bootstrap_event(bootstrap),
            Body::RegisterComponent(register) => self.register_event(register),
            Body::SetComponentStatus(set) => self.set_status_event(set),
            Body::SetStatuses(set) => self.set_statuses_event(set),
            Body::JudgeRoom(judge) => self.pool_fullness_event(judge)?,
            Body::JudgeClock(_) => self.clock_skew_event()?,
            Body::JudgeReach(_) => self.reachability_event()?,
            Body::ChangeSettings(change) => Self::change_settings_event(change),
            Body::CreateDomain(create) => Self::create_domain_event(create),
            Body::CreatePool(create) => Self::create_pool_event(create),
            Body::CreateSds(create) => Self::create_sds_event(create),
            Body::CreateFaultSet(create) => Self::create_fault_set_event(create),
            Body::AssignDevice(assign) => Self::assign_device_event(assign),
            Body::CreateSdc(create) => Self::create_sdc_event(create),
            Body::Delete(delete) => Self::delete_event(delete),
            Body::Rename(rename) => Self::rename_event(rename),
            Body::RemoveDevice(remove) => Self::remove_device_event(remove),
            Body::BeginCut(begin) => self.begin_barrier_event(begin),
            Body::DeleteSnapshots(_) => self.delete_snapshots_event(),
            Body::SetPoolThresholds(set) => Self::set_pool_thresholds_event(set),
            Body::SetClusterName(set) => Self::set_cluster_name_event(set),
            Body::SetCompression(set) => Self::set_compression_event(set),
            Body::DiscardDevice(discard) => Self::discard_device_event(discard),
            Body::SetMinInSync(set) => self.set_min_in_sync_event(set),
            Body::SetCopies(set) => Self::set_copies_event(set),
            Body::EndCut(_) | Body::AbandonCut(_) if self.has_ended_move_barrier() => return None,
            Body::EndCut(_) if self.has_ended_internal_barrier() => return None,
            Body::AbandonCut(_) if self.has_ended_internal_barrier() => self.job_end_event(0)?,
            Body::EndCut(_) => self.end_barrier_event(),
            Body::BeginMove(_) | Body::AdvanceMove(_) => self.volume_move_event(None)?,
            Body::AbandonMove(abandon) => self.volume_move_event(Some(&abandon.why))?,
            Body::AbandonCut(abandon) => self.abandon_barrier_event(abandon),
            Body::CloneSnapshot(clone) => Self::clone_snapshot_event(clone),
            Body::UndeleteVolume(undelete) => Self::undelete_volume_event(undelete),
            Body::ThawSnapshot(thaw) => Self::make_snapshot_writable_event(thaw),
            Body::ProtectSnapshot(protect) => Self::protect_snapshot_event(protect),
            Body::SetPolicy(set) => Self::set_policy_event(set),
            Body::ChangePolicy(change) => Self::change_policy_event(change),
            Body::DeletePolicy(delete) => Self::delete_policy_event(delete),
            Body::FollowPolicy(follow) => Self::assign_policy_event(follow),
            Body::RunTick(run) => self.run_tick_event(run),
            Body::CreateVolume(create) => Self::create_volume_event(create),
            Body::ResizeVolume(resize) => Self::resize_volume_event(resize),
            Body::RewrapKeys(_) => self.rewrap_keys_event(),
            Body::MapVolume(map) => Self::map_volume_event(map),
            Body::LimitMapping(limit) => Self::limit_mapping_event(limit),
            Body::MapVolumeIf(map) => Self::map_volume_event(&self.without_conditions(map)),
            Body::SetAccessLimit(set) => Self::set_access_limit_event(set),
            Body::SetLabels(set) => Self::set_labels_event(set),
            Body::SetAttributes(set) => self.set_attributes_event(set)?,
            Body::UnmapVolume(unmap) => Self::unmap_volume_event(unmap),
            Body::ApproveSdc(approve) => Self::approve_sdc_event(approve),
            Body::ReconfigurePgs(reconfigure) => self.reconfigure_pgs_event(reconfigure),
            Body::MoveCopies(moves) => self.move_replicas_event(moves),
            Body::MoveLeads(moves) => self.transfer_primaries_event(moves),
            Body::Drain(drain) => Self::drain_event(drain),
            Body::Rebalance(rebalance) => Self::rebalance_event(rebalance),
            Body::EnterMaintenance(enter) => self.enter_maintenance_event(enter),
            Body::ExitMaintenance(exit) => Self::exit_maintenance_event(exit),
            Body::JudgeDisk(judge) => Self::disk_slow_event(judge),
            Body::DoubleGroups(double) => self.split_pgs_event(double),
            Body::SetRebuildPolicy(set) => Self::set_rebuild_policy_event(set),
            Body::StartScrub(start) => Self::start_scrub_event(start),
            Body::EndScrub(end) => self.end_scrub_event(end),
            Body::NoteDevice(note) => self.device_faults_event(note),
            Body::SdsLost(lost) => self.sds_lost_event(lost),
            Body::SdsReturned(returned) => self.sds_returned_event(returned),
            Body::JudgeSds(judge) => self.sds_verdicts_event(judge)?,
            Body::NoteBadTokens(note) => self.rejected_tokens_event(note)?,
            Body::RecordMdms(record) => Self::record_mdms_event(record),
            Body::RemoveConsole(remove) => AuditEvent::new("mgmt.remove", format!("mgmt {}", remove.name), "removed"),
            Body::EndRecovery(end) => self.end_recovery_event(end),
            Body::AcknowledgeLosses(acknowledge) => Self::acknowledge_losses_event(acknowledge),
            Body::RotateSecret(_) => self.rotate_secret_event(),
            Body::SignWithSecret(sign) => Self::sign_with_secret_event(sign),
            Body::DropSecret(drop) => Self::drop_secret_event(drop),
            Body::HoldEvictions(hold) => Self::hold_evictions_event(hold),
            Body::CreateUser(create) => Accounts::create_user_event(create),
            Body::ChangeUser(change) => Accounts::change_user_event(change),
            Body::DeleteUser(delete) => Accounts::delete_user_event(delete),
            Body::OpenLogin(open) => self.accounts.open_login_event(open),
            Body::EndLogins(end) => self.accounts.end_logins_event(end),
            Body::CreateKey(create) => Accounts::create_key_event(create),
            Body::DeleteKey(delete) => Accounts::delete_key_event(delete),
            Body::CloseAccess(close) => Self::authentication_required_event(close),
            Body::MakeAuthority(make) => Self::create_ca_event(make),
            Body::DropAuthority(drop) => Self::drop_ca_event(drop),
            Body::CreateJoinToken(create) => Self::create_join_token_event(create),
            Body::DeleteJoinToken(_) => Self::delete_join_token_event(),
            Body::Join(join) => self.join_event(join),
            Body::Backup(command) => self.backup_event(command)?,
            Body::Replication(command) => self.replication_event(command)?,
            Body::Nvme(command) => self.nvme_event(command)?,
        })
    }
}
