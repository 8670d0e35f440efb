//! Builds the audit event for each command that changed the state: who did what to which object.
//!
//! IO tokens, health samples and exactly-once sessions produce no events. IO tokens have their
//! own hash-chained record, samples are a record themselves, and the others are routine.

mod audience;
pub(super) mod object_names;
mod recovery;
mod replicas;

use object_names::counted;
use pflex_proto::ids::{ClientId, Revision};

use super::{Accounts, Context, Effect, done, validate};
use crate::{
    command::{Body, Command, proto},
    state::{
        Checksum, PgState, Tag, feature,
        limits::MAX_EVENTS,
        model::{Event, GRACE_EVENT, Severity},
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
    pub(super) parts: Vec<Self>,
    /// Otherwise only the parts are stored that a project sees in place of the event.
    pub(super) keeps_all_parts: bool,
    /// The project that sees the event, or empty for none. `None` leaves that to the event's object.
    pub(super) project: Option<String>,
}

impl AuditEvent {
    pub(super) fn new(kind: &'static str, object: impl Into<String>, what: impl Into<String>) -> Self {
        let object = object.into();
        let what = what.into();
        Self {
            kind,
            object,
            what,
            who: LEADER.to_owned(),
            severity: Severity::Info,
            parts: Vec::new(),
            keeps_all_parts: true,
            project: None,
        }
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
        let what = texts.join("; ");
        Self { parts: audit_events, ..Self::new(kind, "cluster", what).with_severity(severity) }
    }

    pub(super) fn by(self, who: impl Into<String>) -> Self {
        Self { who: who.into(), ..self }
    }

    pub(super) fn for_project(self, project: &str) -> Self {
        Self { project: Some(project.to_owned()), ..self }
    }

    pub(super) fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

impl feature::Audit {
    /// Records the audit event of the command being applied, if it changed anything.
    pub(super) fn record_event(&mut self, context: Context, command: &Command, body: &Body) {
        // An administrator's word changes only what the leader knows.
        if !self.has_effects() && !matches!(body, Body::ConfirmOff(_)) {
            return;
        }
        let Some(audit_event) = self.audit_event(body) else { return };
        let project = match command.project.as_str() {
            "" if self.projects().has_boundary_rules() => self.audience_of(&audit_event),
            "" => self.audience_by_changes(&audit_event),
            project => project.to_owned(),
        };
        let discreet = self.projects().body_for(&project, body).and_then(|body| self.audit_event(&body));
        let mut audit_event = discreet.unwrap_or(audit_event).for_project(&project);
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
            proto::record_event::Kind::Grace => GRACE_EVENT,
        };
        let what = validate::text("event", "text", &event.what)?;
        let who = event.who.as_deref().unwrap_or(LEADER);
        let warning = AuditEvent::new(kind, &event.object, what).by(who).with_severity(Severity::Warning);
        self.put_event(context, if self.is_shared_client(&event.object) { warning.for_project("") } else { warning });
        done(0_u64)
    }

    pub(super) fn put_event(&mut self, context: Context, audit_event: AuditEvent) {
        let project = audit_event.project.clone().unwrap_or_else(|| self.audience_of(&audit_event));
        let parts = self.stored_parts(&audit_event, &project);
        self.put(Event {
            revision: context.revision,
            at: context.log_time,
            at_wall_ms: context.wall_time_ms,
            severity: audit_event.severity,
            kind: audit_event.kind.to_owned(),
            object: audit_event.object,
            what: audit_event.what,
            who: audit_event.who,
            parts,
            project: project.clone(),
        });
        while self.events.len() > MAX_EVENTS {
            let Some(oldest) = self.event_to_forget(&project) else { return };
            self.remove::<Event>(oldest);
        }
    }

    /// Returns the event that leaves the full table for a further one of `project`, which may be empty.
    fn event_to_forget(&self, project: &str) -> Option<Revision> {
        let mut own = self.events.tagged(Tag::ChargedTo(Checksum::of(project)));
        let drops_own = self.projects().drops_own_rows(project, own.len(), MAX_EVENTS);
        if drops_own { own.next() } else { self.events.values().next() }.map(|event| event.revision)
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
        let degraded = count(PgState::Degraded);
        let unavailable = count(PgState::Unavailable);
        let waiting = changed.iter().filter(|(_, now)| self.pgs().is_below_min_in_sync(now)).count();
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
            | Body::UpdateGrace(_)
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
            Body::ReportGroups(report)
                if !report.last
                    && self.pools.changes().next().is_none()
                    && self.recovery().reported_too_late(report).is_empty() =>
            {
                return None;
            }
            Body::ReportGroups(report) => self.report_pgs_event(report),
            Body::FreezePg(freeze) => self.pgs().freeze_pg_event(freeze),
            Body::PromotePg(promote) => self.pgs().promote_pg_event(promote),
            Body::UnfreezePg(unfreeze) => self.pgs().unfreeze_pg_event(unfreeze),
            Body::RefuseDevice(_) => self.topology().refuse_device_event()?,
            Body::AdoptDevice(adopt) => self.topology().adopt_device_event(adopt)?,
            Body::ResetDevice(reset) => self.topology().reset_device_event(reset),
            Body::BootstrapCluster(bootstrap) => feature::Admin::bootstrap_event(bootstrap),
            Body::RegisterComponent(register) => self.topology().register_event(register),
            Body::SetComponentStatus(set) => self.health().set_status_event(set),
            Body::SetStatuses(set) => self.health().set_statuses_event(set),
            Body::JudgeRoom(judge) => self.health().pool_fullness_event(judge)?,
            Body::JudgeClock(_) => self.health().clock_skew_event()?,
            Body::JudgeReach(_) => self.health().reachability_event()?,
            Body::ChangeSettings(change) => feature::Admin::change_settings_event(change),
            Body::CreateDomain(create) => feature::Topology::create_domain_event(create),
            Body::CreatePool(create) => feature::Topology::create_pool_event(create),
            Body::CreateSds(create) => feature::Topology::create_sds_event(create),
            Body::CreateFaultSet(create) => feature::Topology::create_fault_set_event(create),
            Body::AssignDevice(assign) => feature::Topology::assign_device_event(assign),
            Body::CreateSdc(create) => feature::Topology::create_sdc_event(create),
            Body::Delete(delete) => feature::Topology::delete_event(delete),
            Body::Rename(rename) => feature::Admin::rename_event(rename),
            Body::RemoveDevice(remove) => feature::Topology::remove_device_event(remove),
            Body::BeginCut(begin) => self.snapshots().begin_barrier_event(begin),
            Body::DeleteSnapshots(_) => self.snapshots().delete_snapshots_event(),
            Body::SetPoolThresholds(set) => feature::Topology::set_pool_thresholds_event(set),
            Body::SetClusterName(set) => feature::Admin::set_cluster_name_event(set),
            Body::SetCompression(set) => feature::Erasure::set_compression_event(set),
            Body::DiscardDevice(discard) => feature::Erasure::discard_device_event(discard),
            Body::SetMinInSync(set) => self.pgs().set_min_in_sync_event(set),
            Body::SetCopies(set) => feature::Pgs::set_copies_event(set),
            Body::EndCut(_) | Body::AbandonCut(_) if self.volumes().has_ended_move_barrier() => return None,
            Body::EndCut(_) if self.volumes().has_ended_internal_barrier() => return None,
            Body::AbandonCut(_) if self.volumes().has_ended_internal_barrier() => self.backups().job_end_event(0)?,
            Body::EndCut(_) => self.snapshots().end_barrier_event(),
            Body::BeginMove(_) | Body::AdvanceMove(_) => self.volumes().volume_move_event(None)?,
            Body::AbandonMove(abandon) => self.volumes().volume_move_event(Some(&abandon.why))?,
            Body::AbandonCut(abandon) => self.snapshots().abandon_barrier_event(abandon),
            Body::CloneSnapshot(clone) => feature::Snapshots::clone_snapshot_event(clone),
            Body::UndeleteVolume(undelete) => feature::Snapshots::undelete_volume_event(undelete),
            Body::ThawSnapshot(thaw) => feature::Snapshots::make_snapshot_writable_event(thaw),
            Body::ProtectSnapshot(protect) => feature::Snapshots::protect_snapshot_event(protect),
            Body::SetPolicy(set) => feature::Snapshots::set_policy_event(set),
            Body::ChangePolicy(change) => feature::Snapshots::change_policy_event(change),
            Body::DeletePolicy(delete) => feature::Snapshots::delete_policy_event(delete),
            Body::FollowPolicy(follow) => feature::Snapshots::assign_policy_event(follow),
            Body::RunTick(run) => self.snapshots().run_tick_event(run),
            Body::CreateVolume(create) => feature::Volumes::create_volume_event(create),
            Body::ResizeVolume(resize) => feature::Volumes::resize_volume_event(resize),
            Body::RewrapKeys(_) => self.volumes().rewrap_keys_event(),
            Body::MapVolume(map) => feature::Volumes::map_volume_event(map),
            Body::LimitMapping(limit) => feature::Volumes::limit_mapping_event(limit),
            Body::MapVolumeIf(map) => feature::Volumes::map_volume_event(&self.admin().without_conditions(map)),
            Body::SetAccessLimit(set) => feature::Admin::set_access_limit_event(set),
            Body::SetLabels(set) => feature::Admin::set_labels_event(set),
            Body::SetAttributes(set) => self.admin().set_attributes_event(set)?,
            Body::UnmapVolume(unmap) => feature::Volumes::unmap_volume_event(unmap),
            Body::ApproveSdc(approve) => feature::Volumes::approve_sdc_event(approve),
            Body::ReconfigurePgs(reconfigure) => self.pgs().reconfigure_pgs_event(reconfigure),
            Body::MoveCopies(moves) => self.rebuild().move_replicas_event(moves),
            Body::MoveLeads(moves) => self.pgs().transfer_primaries_event(moves),
            Body::Drain(drain) => feature::Rebuild::drain_event(drain),
            Body::Rebalance(rebalance) => feature::Rebuild::rebalance_event(rebalance),
            Body::EnterMaintenance(enter) => self.topology().enter_maintenance_event(enter),
            Body::ExitMaintenance(exit) => feature::Topology::exit_maintenance_event(exit),
            Body::JudgeDisk(judge) => feature::Topology::disk_slow_event(judge),
            Body::DoubleGroups(double) => self.pgs().split_pgs_event(double),
            Body::SetRebuildPolicy(set) => feature::Rebuild::set_rebuild_policy_event(set),
            Body::StartScrub(start) => feature::Health::start_scrub_event(start),
            Body::EndScrub(end) => self.health().end_scrub_event(end),
            Body::NoteDevice(note) => self.health().device_faults_event(note),
            Body::SdsLost(lost) => self.health().sds_lost_event(lost),
            Body::SdsReturned(returned) => self.health().sds_returned_event(returned),
            Body::JudgeSds(judge) => self.health().sds_verdicts_event(judge)?,
            Body::NoteBadTokens(note) => self.auth().rejected_tokens_event(note)?,
            Body::RecordMdms(record) => feature::Admin::record_mdms_event(record),
            Body::ChangeAlerts(changes) => feature::Alerts::change_alerts_event(changes)?,
            Body::ChangeNode(change) => feature::Nodes::change_node_event(change)?,
            Body::RemoveConsole(remove) => AuditEvent::new("mgmt.remove", format!("mgmt {}", remove.name), "removed"),
            Body::EndRecovery(end) => self.end_recovery_event(end),
            Body::BeginContentChecks(_) => self.verification().begin_content_checks_event()?,
            Body::RecordComparisons(_) => self.verification().record_comparisons_event()?,
            Body::KeepReplicas(keep) => self.verification().keep_replicas_event(keep),
            Body::AcknowledgeLosses(acknowledge) => feature::Health::acknowledge_losses_event(acknowledge),
            Body::ConfirmOff(confirm) => self.auth().confirm_off_event(confirm),
            Body::RotateSecret(_) => self.auth().rotate_secret_event(),
            Body::SignWithSecret(sign) => feature::Auth::sign_with_secret_event(sign),
            Body::DropSecret(drop) => feature::Auth::drop_secret_event(drop),
            Body::HoldEvictions(hold) => feature::Health::hold_evictions_event(hold),
            Body::SetProject(set) => self.projects().set_event(set),
            Body::DeleteProject(it) => AuditEvent::new("project.delete", format!("project {}", it.name), "deleted"),
            Body::AssignProject(assign) => self.projects().assign_event(assign),
            Body::CreateUser(create) => Accounts::create_user_event(create),
            Body::ChangeUser(change) => Accounts::change_user_event(change),
            Body::DeleteUser(delete) => Accounts::delete_user_event(delete),
            Body::OpenLogin(open) => self.accounts.open_login_event(open),
            Body::EndLogins(end) => self.accounts.end_logins_event(end),
            Body::CreateKey(create) => Accounts::create_key_event(create),
            Body::DeleteKey(delete) => Accounts::delete_key_event(delete),
            Body::CloseAccess(close) => feature::Auth::authentication_required_event(close),
            Body::MakeAuthority(make) => feature::Auth::create_ca_event(make),
            Body::DropAuthority(drop) => feature::Auth::drop_ca_event(drop),
            Body::CreateJoinToken(create) => feature::Auth::create_join_token_event(create),
            Body::DeleteJoinToken(_) => feature::Auth::delete_join_token_event(),
            Body::Join(join) => self.auth().join_event(join),
            Body::Backup(command) => self.backups().backup_event(command)?,
            Body::Replication(command) => self.replications().replication_event(command)?,
            Body::Nvme(command) => self.nvme().nvme_event(command)?,
        })
    }
}
