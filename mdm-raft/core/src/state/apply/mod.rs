//! Applies commands to the state. Each kind of object has its own file; this one has the steps that all commands share.

mod accounts;
mod audit;
mod auth;
mod cluster;
mod erasure;
mod health;
mod internal_volumes;
mod nvme;
mod pg;
mod projects;
mod rebuild;
mod recovery;
mod replication;
mod snapshot;
mod topology;
mod validate;
mod verification;
mod volume;
mod volume_backup;

use pflex_proto::{
    ids::{LogTime, Revision},
    pb::ErrorCause,
};

pub(super) use self::{accounts::Accounts, replication::peers::Peers, volume_backup::BackupTables};
pub use self::{pg::split::listed, snapshot::schedule::SnapshotObstacle};
use super::{
    Applied, MapEvent, State, each_table,
    model::{Moment, Position},
    rows::config::ConfigRow,
};
use crate::command::{
    Answer, Body, COMMAND_VERSION, Command, ErrorCode, Outcome, proto, releases::LAST_UNRECORDED_VERSION,
};

/// What applying a Raft command needs besides the state and the command: its revision and time.
#[derive(Clone, Copy, Debug)]
struct Context {
    revision: Revision,
    /// The revision of the previous command. Raft's internal entries may lie in between.
    previous: Revision,
    log_time: LogTime,
    /// The proposer's wall clock, for display. It affects only the end of a snapshot's deletion protection, together
    /// with log time.
    wall_time_ms: u64,
}

impl Context {
    const fn moment(self) -> Moment {
        Moment { revision: self.revision, at: self.log_time, wall_ms: self.wall_time_ms }
    }
}

/// Why the state machine rejected a command; nothing was changed.
#[derive(Debug)]
struct CommandRejection {
    code: ErrorCode,
    object: String,
    what: String,
    cause: ErrorCause,
    discreet: Option<Box<projects::Discreet>>,
}

impl CommandRejection {
    fn new(code: ErrorCode, object: impl Into<String>, what: impl Into<String>) -> Self {
        Self { code, object: object.into(), what: what.into(), cause: ErrorCause::Unspecified, discreet: None }
    }

    fn because(self, cause: ErrorCause) -> Self {
        Self { cause, ..self }
    }

    fn into_answer(self) -> Answer {
        Answer::Error(self.into_error())
    }

    fn into_error(self) -> proto::Error {
        proto::Error { code: self.code.into(), what: self.what, object: self.object, cause: self.cause.into() }
    }
}

type Effect = Result<Answer, CommandRejection>;

/// Returns the result of a command that changed the object `id`.
fn done(id: impl Into<u64>) -> Effect {
    Ok(Answer::Done(proto::Done { id: id.into() }))
}

/// Returns the result of a command that created the object `id`, or found that it `existed`.
fn created(id: impl Into<u64>, existed: bool) -> Effect {
    Ok(Answer::Created(proto::Created { id: id.into(), existed }))
}

impl State {
    /// Executes a command. `revision` is its Raft log index and `log_time` its time in that log (S17).
    ///
    /// # Panics
    /// If the command is newer than this binary supports, or out of order. Skipping or misapplying it would make the
    /// MDMs' states diverge, so this MDM halts instead (I8). In debug builds, also if an invariant is broken.
    pub fn apply(&mut self, revision: Revision, log_time: LogTime, command: &Command) -> Applied {
        assert!(
            command.version <= COMMAND_VERSION,
            "Raft log entry {revision} has command version {}, but this binary supports only \
                 {COMMAND_VERSION}; upgrade this MDM",
            command.version
        );
        let position = self.position();
        assert!(
            revision > position.revision,
            "Raft log entry {revision} is applied out of order, after {}",
            position.revision
        );
        let log_time = log_time.max(position.log_time);
        let recorded = if command.version > LAST_UNRECORDED_VERSION { command.version } else { 0 };
        let command_version_used = position.command_version_used.max(recorded);
        self.config.put(ConfigRow::Position(Position { revision, log_time, command_version_used, ..position }));

        let context = Context { revision, previous: position.revision, log_time, wall_time_ms: command.wall_time_ms };
        let outcome = self.execute_once(context, command);

        self.update_derived_state(context);
        if cfg!(debug_assertions) {
            let held = pflex_base::scan_probe::unrecorded(|| {
                self.invariants().check_step()?;
                self.invariants().check()?;
                self.invariants().check_projects(Some(command))
            });
            assert!(held.is_ok(), "Raft log entry {revision} broke an invariant: {}", held.err().unwrap_or_default());
        }
        let events = self.map_changes().into_iter().map(|change| MapEvent { revision, change }).collect();
        let mut rows = Vec::new();
        each_table!(self, table => table.drain(&mut rows));
        Applied { outcome, rows, events }
    }

    /// Updates the derived state, such as pool totals, from the rows that the current command changed.
    fn update_derived_state(&mut self, Context { revision, log_time, wall_time_ms, .. }: Context) {
        self.recovery_mut().adopt_late_trees();
        self.recovery_mut().drop_reports_of_served_pgs();
        self.drop_orphaned_properties();
        self.projects_mut().add_missing();
        self.refresh_names();
        self.cut_links_between_projects();
        self.replications_mut().repair_replications_after_recovery();
        self.replications_mut().advance_standbys();
        self.backups.follow(&self.sdcs, &self.policies, &self.volumes);
        self.volumes_mut().sync_internal_volumes();
        self.nvme_mut().follow_nvme();
        self.snapshots_mut().update_barriers(revision);
        self.health_mut().extend_losses_to_clones();
        self.verification_mut().follow_strays();
        self.verification_mut().update_differences();
        self.refresh_totals();
        self.rebuild_mut().update_jobs(Moment { revision, at: log_time, wall_ms: wall_time_ms });
    }

    /// Executes the command's body, without checking whether it is a retry.
    fn execute(&mut self, context: Context, command: &Command) -> Outcome {
        // Before ids are replaced, so that a refusal does not tell the name of another project's object.
        let allowed = self.projects().authorize(command);
        let command = &*self.admin().with_names(command);
        let answer = match allowed.and_then(|()| self.dispatch(context, command)) {
            Ok(answer) => {
                self.projects_mut().adopt_created(&command.project);
                self.erasure_mut().cancel_stalled_holder_moves();
                if let Some(body) = &command.body {
                    self.audit_mut().record_event(context, command, body);
                }
                self.pgs_mut().stamp_changed_pgs(context.revision);
                answer
            }
            Err(refusal) => {
                debug_assert!(
                    !self.has_effects(),
                    "internal error: a refused command changed the MDM state: {refusal:?}"
                );
                self.projects().refusal_for(&command.project, refusal).into_answer()
            }
        };
        Outcome::new(context.revision, answer)
    }

    fn dispatch(&mut self, context: Context, command: &Command) -> Effect {
        let Some(body) = &command.body else {
            return Err(CommandRejection::new(ErrorCode::Invalid, "command", "it has no body"));
        };
        if let Body::BootstrapCluster(bootstrap) = body {
            return self.admin_mut().bootstrap(context, bootstrap);
        }
        if self.cluster().is_none() {
            return Err(CommandRejection::new(
                ErrorCode::NotBootstrapped,
                "cluster",
                "it is not bootstrapped yet; try again",
            ));
        }
        match body {
            Body::BootstrapCluster(_) => unreachable!("handled above"),
            Body::OpenClientSession(open) => self.sessions_mut().open_session(context, open, &command.project),
            Body::CloseClientSession(_) => self.sessions_mut().close_session(command),
            Body::RegisterComponent(register) => self.topology_mut().register(context, register),
            Body::SetComponentStatus(status) => self.health_mut().set_status(context, status),
            Body::SetStatuses(set) => self.health_mut().set_statuses(context, set),
            Body::RecordSample(sample) => self.health_mut().record_sample(context, sample),
            Body::ChangeSettings(change) => self.admin_mut().change_settings(change),
            Body::CreateDomain(create) => self.topology_mut().create_domain(create),
            Body::CreatePool(create) => self.topology_mut().create_pool(create),
            Body::CreateSds(create) => {
                let if_not_exists = create.if_not_exists || self.topology().tolerates_existing_component();
                self.topology_mut().create_sds(&proto::CreateSds { if_not_exists, ..create.clone() })
            }
            Body::CreateSdc(create) => {
                let if_not_exists = create.if_not_exists || self.topology().tolerates_existing_component();
                self.topology_mut().create_sdc(&proto::CreateSdc { if_not_exists, ..create.clone() })
            }
            Body::Delete(delete) => self.topology_mut().delete(context, delete),
            Body::Rename(rename) => self.admin_mut().rename(rename),
            Body::RemoveDevice(remove) => self.topology_mut().remove_device(remove),
            Body::CreateFaultSet(create) => self.topology_mut().create_fault_set(create),
            Body::AssignDevice(assign) => self.topology_mut().assign_device(assign),
            Body::CreateVolume(create) => self.volumes_mut().create_volume(context, create, &command.project),
            Body::ResizeVolume(resize) => self.volumes_mut().resize_volume(resize),
            Body::RewrapKeys(rewrap) => self.volumes_mut().rewrap_keys(context, rewrap),
            Body::MapVolume(map) => {
                let map = self.volumes().with_default_limits(map);
                self.volumes_mut().map_volume(context, &map)
            }
            Body::MapVolumeIf(map) => self.admin_mut().map_volume_if(context, map),
            Body::SetAccessLimit(set) => self.admin_mut().set_access_limit(set),
            Body::SetLabels(set) => self.admin_mut().set_labels(set),
            Body::SetAttributes(set) => self.admin_mut().set_attributes(set),
            Body::AdoptFormat(_) | Body::TrackLosses(_) | Body::ConfirmOff(_) => done(0_u64),
            Body::UpdateGrace(update) => self.auth_mut().update_grace(context, update),
            Body::AcknowledgeLosses(acknowledge) => self.health_mut().acknowledge_losses(acknowledge),
            Body::EndRevocations(end) => self.volumes_mut().end_revocations(end),
            Body::RecordEvent(event) => self.audit_mut().record_warning(context, event),
            Body::UnmapVolume(unmap) => self.volumes_mut().unmap_volume(context, unmap),
            Body::LimitMapping(limit) => self.volumes_mut().limit_mapping(limit),
            Body::ReconfigurePgs(reconfigure) => self.pgs_mut().reconfigure_pgs(reconfigure),
            Body::SdsLost(lost) => self.health_mut().sds_lost(context, lost),
            Body::SdsReturned(returned) => self.health_mut().sds_returned(context, returned),
            Body::JudgeSds(judge) => self.health_mut().apply_sds_verdicts(context, judge),
            Body::MoveCopies(moves) => self.rebuild_mut().move_replicas(context, moves),
            Body::MoveLeads(moves) => self.pgs_mut().transfer_primaries(moves),
            Body::Drain(drain) => self.rebuild_mut().drain(context, drain),
            Body::Rebalance(rebalance) => self.rebuild_mut().rebalance(context, rebalance),
            Body::EnterMaintenance(enter) => self.topology_mut().enter_maintenance(context, enter),
            Body::ExitMaintenance(exit) => self.topology_mut().exit_maintenance(context, exit),
            Body::JudgeDisk(judge) => self.topology_mut().set_disk_slow(judge),
            Body::DoubleGroups(double) => self.pgs_mut().split_pgs(double),
            Body::SetRebuildPolicy(set) => self.rebuild_mut().set_rebuild_policy(set),
            Body::NoteDevice(note) => self.health_mut().record_device_faults(context, note),
            Body::StartScrub(start) => self.health_mut().start_scrub(context, start),
            Body::EndScrub(end) => self.health_mut().end_scrub(context, end),
            Body::BeginContentChecks(_) => self.verification_mut().begin_content_checks(),
            Body::RecordComparisons(record) => self.verification_mut().record_comparisons(record),
            Body::KeepReplicas(keep) => self.verification_mut().keep_replicas(keep),
            Body::FreezePg(freeze) => self.pgs_mut().freeze_pg(context, freeze),
            Body::PromotePg(promote) => self.pgs_mut().promote_pg(promote),
            Body::UnfreezePg(unfreeze) => self.pgs_mut().unfreeze_pg(unfreeze),
            Body::RefuseDevice(refuse) => self.topology_mut().refuse_device(refuse),
            Body::AdoptDevice(adopt) => self.topology_mut().adopt_device(context, adopt),
            Body::ResetDevice(reset) => self.topology_mut().reset_device(reset),
            Body::HoldEvictions(hold) => self.health_mut().hold_evictions(context, hold),
            Body::ApproveSdc(approve) => self.volumes_mut().approve_sdc(context, approve),
            Body::IssueTokens(issue) => self.auth_mut().issue_tokens(context, issue),
            Body::RecordMdms(record) => self.admin_mut().record_mdms(context, record),
            Body::ChangeAlerts(changes) => self.alerts_mut().change_alerts(changes),
            Body::ChangeNode(change) => self.nodes_mut().change_node(context, change),
            Body::RemoveConsole(remove) => self.topology_mut().remove_console(remove),
            Body::BeginLeadership(begin) => self.admin_mut().begin_leadership(context, begin),
            Body::EndRecovery(end) => self.recovery_mut().end_recovery(end),
            Body::ReportGroups(report) => self.recovery_mut().report_pgs(report),
            Body::ReportCatalog(part) => self.recovery_mut().report_catalog(context, part),
            Body::AckTokens(ack) => self.auth_mut().ack_tokens(ack),
            Body::NoteBadTokens(note) => self.auth_mut().record_rejected_tokens(context, note),
            Body::JudgeRoom(judge) => self.health_mut().record_pool_fullness(judge),
            Body::JudgeClock(judge) => self.health_mut().record_clock_skew(context, judge),
            Body::JudgeReach(judge) => self.health_mut().record_reachability(context, judge),
            Body::RotateSecret(rotate) => self.auth_mut().rotate_secret(rotate),
            Body::SignWithSecret(sign) => self.auth_mut().sign_with_secret(context, sign),
            Body::DropSecret(drop) => self.auth_mut().drop_secret(context, drop),
            Body::CreateSnapshot(_) | Body::SetSnapshotState(_) => {
                let what = "this snapshot command is obsolete; use `BeginCut`";
                Err(CommandRejection::new(ErrorCode::Invalid, "snapshot", what))
            }
            Body::BeginCut(begin) => self.snapshots_mut().begin_barrier(context, command, begin),
            Body::DeleteSnapshots(delete) => self.snapshots_mut().delete_snapshots(context, delete),
            Body::SetPoolThresholds(set) => self.topology_mut().set_pool_thresholds(set),
            Body::SetClusterName(set) => self.admin_mut().set_cluster_name(set),
            Body::SetMinInSync(set) => self.pgs_mut().set_min_in_sync(set),
            Body::SetCompression(set) => self.erasure_mut().set_compression(set),
            Body::DiscardDevice(discard) => self.erasure_mut().discard_device(discard),
            Body::SetCopies(set) => self.pgs_mut().set_copies(set),
            Body::RetryCut(retry) => self.snapshots_mut().retry_barrier(context, retry),
            Body::EndCut(end) => self.snapshots_mut().end_barrier(context, end),
            Body::AbandonCut(abandon) => self.snapshots_mut().abandon_barrier(context, abandon),
            Body::BeginMove(begin) => self.volumes_mut().begin_move(context, begin),
            Body::AdvanceMove(advance) => self.volumes_mut().advance_move(context, advance),
            Body::AbandonMove(abandon) => self.volumes_mut().abandon_move(abandon),
            Body::NoteLayerSupport(note) => self.topology_mut().record_layer_support(note),
            Body::CloneSnapshot(clone) => self.snapshots_mut().clone_snapshot(context, clone),
            Body::UndeleteVolume(undelete) => self.snapshots_mut().undelete_volume(context, undelete),
            Body::ThawSnapshot(thaw) => self.snapshots_mut().make_snapshot_writable(thaw),
            Body::ProtectSnapshot(protect) => self.snapshots_mut().protect_snapshot(context, protect),
            Body::SetPolicy(set) => self.snapshots_mut().set_policy(context, set),
            Body::ChangePolicy(change) => self.snapshots_mut().change_policy(change),
            Body::DeletePolicy(delete) => self.snapshots_mut().delete_policy(delete),
            Body::FollowPolicy(follow) => self.snapshots_mut().assign_policy(follow),
            Body::RunTick(run) => self.snapshots_mut().run_tick(context, run),
            Body::SetProject(set) => self.projects_mut().set(set),
            Body::DeleteProject(delete) => self.projects_mut().delete(context, delete),
            Body::AssignProject(assign) => self.projects_mut().assign(assign),
            Body::CreateUser(create) => {
                self.projects().named_or_none(&create.project)?;
                self.accounts.create_user(context, create)
            }
            Body::ChangeUser(change) => {
                self.projects().named_or_none(change.project())?;
                self.accounts.change_user(change)
            }
            Body::DeleteUser(delete) => self.accounts.delete_user(delete),
            Body::OpenLogin(open) => self.accounts.open_login(context, open),
            Body::RefreshLogin(refresh) => self.accounts.refresh_login(context, refresh),
            Body::EndLogins(end) => self.accounts.end_logins(end),
            Body::CreateKey(create) => {
                self.projects().named_or_none(&create.project)?;
                self.accounts.create_key(context, create)
            }
            Body::DeleteKey(delete) => self.accounts.delete_key(delete),
            Body::CreateLoginCode(create) => self.accounts.create_login_code(context, create),
            Body::CloseAccess(close) => self.auth_mut().set_authentication_required(close),
            Body::NoteRefusals(note) => self.auth_mut().record_rejected_callers(context, note),
            Body::MakeAuthority(make) => self.auth_mut().create_ca(context, make),
            Body::DropAuthority(drop) => self.auth_mut().drop_ca(context, drop),
            Body::CreateJoinToken(create) => self.auth_mut().create_join_token(context, create),
            Body::DeleteJoinToken(delete) => self.auth_mut().delete_join_token(delete),
            Body::Join(join) => self.auth_mut().join(context, join),
            Body::Backup(command) => self.backups_mut().apply_backup(context, command),
            Body::Replication(command) => self.replications_mut().apply_replication(context, command),
            Body::Nvme(command) => self.nvme_mut().apply_nvme(context, command),
        }
    }
}
