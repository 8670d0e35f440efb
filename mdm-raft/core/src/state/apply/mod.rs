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
mod rebuild;
mod recovery;
mod replication;
mod snapshot;
mod topology;
mod validate;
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
    model::{Counters, Moment, Position, TokenChain},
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

/// Why the state machine rejected a command; nothing was changed.
#[derive(Debug)]
struct CommandRejection {
    code: ErrorCode,
    object: String,
    what: String,
    cause: ErrorCause,
}

impl CommandRejection {
    fn new(code: ErrorCode, object: impl Into<String>, what: impl Into<String>) -> Self {
        Self { code, object: object.into(), what: what.into(), cause: ErrorCause::Unspecified }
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
            let held = pflex_base::scan_probe::unrecorded(|| self.check_step().and_then(|()| self.check()));
            assert!(held.is_ok(), "Raft log entry {revision} broke an invariant: {}", held.err().unwrap_or_default());
        }
        let events = self.map_changes().into_iter().map(|change| MapEvent { revision, change }).collect();
        let mut rows = Vec::new();
        each_table!(self, table => table.drain(&mut rows));
        Applied { outcome, rows, events }
    }

    /// Updates the derived state, such as pool totals, from the rows that the current command changed.
    fn update_derived_state(&mut self, Context { revision, log_time, wall_time_ms, .. }: Context) {
        self.adopt_late_trees();
        self.drop_reports_of_served_pgs();
        self.drop_orphaned_properties();
        self.refresh_names();
        self.repair_replications_after_recovery();
        self.advance_standbys();
        self.backups.follow(&self.sdcs, &self.policies, &self.volumes);
        self.sync_internal_volumes();
        self.follow_nvme();
        self.update_barriers(revision);
        self.extend_losses_to_clones();
        self.refresh_totals();
        self.update_jobs(Moment { revision, at: log_time, wall_ms: wall_time_ms });
    }

    /// Executes the command's body, without checking whether it is a retry.
    fn execute(&mut self, context: Context, command: &Command) -> Outcome {
        let command = &*self.with_names(command);
        let answer = match self.dispatch(context, command) {
            Ok(answer) => {
                self.cancel_stalled_holder_moves();
                if let Some(body) = &command.body {
                    self.record_event(context, command, body);
                }
                self.stamp_changed_pgs(context.revision);
                answer
            }
            Err(refusal) => {
                debug_assert!(
                    !self.has_effects(),
                    "internal error: a refused command changed the MDM state: {refusal:?}"
                );
                refusal.into_answer()
            }
        };
        Outcome::new(context.revision, answer)
    }

    fn dispatch(&mut self, context: Context, command: &Command) -> Effect {
        let Some(body) = &command.body else {
            return Err(CommandRejection::new(ErrorCode::Invalid, "command", "it has no body"));
        };
        if let Body::BootstrapCluster(bootstrap) = body {
            return self.bootstrap(context, bootstrap);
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
            Body::OpenClientSession(open) => self.open_session(context, open),
            Body::CloseClientSession(_) => self.close_session(command),
            Body::RegisterComponent(register) => self.register(context, register),
            Body::SetComponentStatus(status) => self.set_status(context, status),
            Body::SetStatuses(set) => self.set_statuses(context, set),
            Body::RecordSample(sample) => self.record_sample(context, sample),
            Body::ChangeSettings(change) => self.change_settings(change),
            Body::CreateDomain(create) => self.create_domain(create),
            Body::CreatePool(create) => self.create_pool(create),
            Body::CreateSds(create) => {
                let if_not_exists = create.if_not_exists || self.tolerates_existing_component();
                self.create_sds(&proto::CreateSds { if_not_exists, ..create.clone() })
            }
            Body::CreateSdc(create) => {
                let if_not_exists = create.if_not_exists || self.tolerates_existing_component();
                self.create_sdc(&proto::CreateSdc { if_not_exists, ..create.clone() })
            }
            Body::Delete(delete) => self.delete(context, delete),
            Body::Rename(rename) => self.rename(rename),
            Body::RemoveDevice(remove) => self.remove_device(remove),
            Body::CreateFaultSet(create) => self.create_fault_set(create),
            Body::AssignDevice(assign) => self.assign_device(assign),
            Body::CreateVolume(create) => self.create_volume(context, create),
            Body::ResizeVolume(resize) => self.resize_volume(resize),
            Body::RewrapKeys(rewrap) => self.rewrap_keys(context, rewrap),
            Body::MapVolume(map) => self.map_volume(context, map),
            Body::MapVolumeIf(map) => self.map_volume_if(context, map),
            Body::SetAccessLimit(set) => self.set_access_limit(set),
            Body::SetLabels(set) => self.set_labels(set),
            Body::SetAttributes(set) => self.set_attributes(set),
            Body::AdoptFormat(_) | Body::TrackLosses(_) => done(0_u64),
            Body::AcknowledgeLosses(acknowledge) => self.acknowledge_losses(acknowledge),
            Body::EndRevocations(end) => self.end_revocations(end),
            Body::RecordEvent(event) => self.record_warning(context, event),
            Body::UnmapVolume(unmap) => self.unmap_volume(context, unmap),
            Body::LimitMapping(limit) => self.limit_mapping(limit),
            Body::ReconfigurePgs(reconfigure) => self.reconfigure_pgs(reconfigure),
            Body::SdsLost(lost) => self.sds_lost(context, lost),
            Body::SdsReturned(returned) => self.sds_returned(context, returned),
            Body::JudgeSds(judge) => self.apply_sds_verdicts(context, judge),
            Body::MoveCopies(moves) => self.move_replicas(context, moves),
            Body::MoveLeads(moves) => self.transfer_primaries(moves),
            Body::Drain(drain) => self.drain(context, drain),
            Body::Rebalance(rebalance) => self.rebalance(context, rebalance),
            Body::EnterMaintenance(enter) => self.enter_maintenance(context, enter),
            Body::ExitMaintenance(exit) => self.exit_maintenance(context, exit),
            Body::JudgeDisk(judge) => self.set_disk_slow(judge),
            Body::DoubleGroups(double) => self.split_pgs(double),
            Body::SetRebuildPolicy(set) => self.set_rebuild_policy(set),
            Body::NoteDevice(note) => self.record_device_faults(context, note),
            Body::StartScrub(start) => self.start_scrub(context, start),
            Body::EndScrub(end) => self.end_scrub(context, end),
            Body::FreezePg(freeze) => self.freeze_pg(context, freeze),
            Body::PromotePg(promote) => self.promote_pg(promote),
            Body::UnfreezePg(unfreeze) => self.unfreeze_pg(unfreeze),
            Body::RefuseDevice(refuse) => self.refuse_device(refuse),
            Body::AdoptDevice(adopt) => self.adopt_device(context, adopt),
            Body::ResetDevice(reset) => self.reset_device(reset),
            Body::HoldEvictions(hold) => self.hold_evictions(context, hold),
            Body::ApproveSdc(approve) => self.approve_sdc(context, approve),
            Body::IssueTokens(issue) => self.issue_tokens(context, issue),
            Body::RecordMdms(record) => self.record_mdms(context, record),
            Body::RemoveConsole(remove) => self.remove_console(remove),
            Body::BeginLeadership(begin) => self.begin_leadership(context, begin),
            Body::EndRecovery(end) => self.end_recovery(end),
            Body::ReportGroups(report) => self.report_pgs(report),
            Body::ReportCatalog(part) => self.report_catalog(context, part),
            Body::AckTokens(ack) => self.ack_tokens(ack),
            Body::NoteBadTokens(note) => self.record_rejected_tokens(context, note),
            Body::JudgeRoom(judge) => self.record_pool_fullness(judge),
            Body::JudgeClock(judge) => self.record_clock_skew(context, judge),
            Body::JudgeReach(judge) => self.record_reachability(context, judge),
            Body::RotateSecret(rotate) => self.rotate_secret(rotate),
            Body::SignWithSecret(sign) => self.sign_with_secret(context, sign),
            Body::DropSecret(drop) => self.drop_secret(context, drop),
            Body::CreateSnapshot(_) | Body::SetSnapshotState(_) => {
                let what = "this snapshot command is obsolete; use `BeginCut`";
                Err(CommandRejection::new(ErrorCode::Invalid, "snapshot", what))
            }
            Body::BeginCut(begin) => self.begin_barrier(context, command, begin),
            Body::DeleteSnapshots(delete) => self.delete_snapshots(context, delete),
            Body::SetPoolThresholds(set) => self.set_pool_thresholds(set),
            Body::SetClusterName(set) => self.set_cluster_name(set),
            Body::SetMinInSync(set) => self.set_min_in_sync(set),
            Body::SetCompression(set) => self.set_compression(set),
            Body::DiscardDevice(discard) => self.discard_device(discard),
            Body::SetCopies(set) => self.set_copies(set),
            Body::RetryCut(retry) => self.retry_barrier(context, retry),
            Body::EndCut(end) => self.end_barrier(context, end),
            Body::AbandonCut(abandon) => self.abandon_barrier(context, abandon),
            Body::BeginMove(begin) => self.begin_move(context, begin),
            Body::AdvanceMove(advance) => self.advance_move(context, advance),
            Body::AbandonMove(abandon) => self.abandon_move(abandon),
            Body::NoteLayerSupport(note) => self.record_layer_support(note),
            Body::CloneSnapshot(clone) => self.clone_snapshot(context, clone),
            Body::UndeleteVolume(undelete) => self.undelete_volume(context, undelete),
            Body::ThawSnapshot(thaw) => self.make_snapshot_writable(thaw),
            Body::ProtectSnapshot(protect) => self.protect_snapshot(context, protect),
            Body::SetPolicy(set) => self.set_policy(context, set),
            Body::ChangePolicy(change) => self.change_policy(change),
            Body::DeletePolicy(delete) => self.delete_policy(delete),
            Body::FollowPolicy(follow) => self.assign_policy(follow),
            Body::RunTick(run) => self.run_tick(context, run),
            Body::CreateUser(create) => self.accounts.create_user(context, create),
            Body::ChangeUser(change) => self.accounts.change_user(change),
            Body::DeleteUser(delete) => self.accounts.delete_user(delete),
            Body::OpenLogin(open) => self.accounts.open_login(context, open),
            Body::RefreshLogin(refresh) => self.accounts.refresh_login(context, refresh),
            Body::EndLogins(end) => self.accounts.end_logins(end),
            Body::CreateKey(create) => self.accounts.create_key(context, create),
            Body::DeleteKey(delete) => self.accounts.delete_key(delete),
            Body::CreateLoginCode(create) => self.accounts.create_login_code(context, create),
            Body::CloseAccess(close) => self.set_authentication_required(close),
            Body::NoteRefusals(note) => self.record_rejected_callers(context, note),
            Body::MakeAuthority(make) => self.create_ca(context, make),
            Body::DropAuthority(drop) => self.drop_ca(context, drop),
            Body::CreateJoinToken(create) => self.create_join_token(context, create),
            Body::DeleteJoinToken(delete) => self.delete_join_token(delete),
            Body::Join(join) => self.join(context, join),
            Body::Backup(command) => self.apply_backup(context, command),
            Body::Replication(command) => self.apply_replication(context, command),
            Body::Nvme(command) => self.apply_nvme(context, command),
        }
    }

    /// Allocates an id from the counter that `next` advances.
    fn allocate_id<Id>(&mut self, next: impl FnOnce(&mut Counters) -> Id) -> Id {
        let mut counters = self.counters();
        let id = next(&mut counters);
        self.config.put(ConfigRow::Counters(counters));
        id
    }

    fn put_token_chain(&mut self, chain: TokenChain) {
        self.config.put(ConfigRow::TokenChain(chain));
    }
}
