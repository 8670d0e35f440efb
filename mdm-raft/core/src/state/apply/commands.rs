//! For each Raft command: its handler, its audit event, and the fields in which `id:N` may stand for a name.

use pflex_proto::{id_in_place_of_name, pb::EntityKind};

use super::{Accounts, CommandRejection, Context, Effect, audit::AuditEvent, done};
use crate::{
    command::{Body, Command, ErrorCode, proto},
    state::{State, feature},
};

impl State {
    pub(super) fn dispatch(&mut self, context: Context, command: &Command) -> Effect {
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
            Body::RecordNodes(record) => self.nodes_mut().record_nodes(record),
            Body::ChangeUpgrade(change) => self.nodes_mut().change_upgrade(context, change),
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

impl feature::Audit {
    pub(super) fn audit_event(&self, body: &Body) -> Option<AuditEvent> {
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
            Body::ChangeNode(change) => self.nodes().change_node_event(change)?,
            Body::RecordNodes(_) => return None,
            Body::ChangeUpgrade(_) => self.nodes().change_upgrade_event()?,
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

/// Lists the fields of a Raft command that name an object, by shared or mutable borrow.
macro_rules! references {
    ($body:expr, $($borrow:tt)+) => {{
        use EntityKind::{Domain, FaultSet, Pool, Schedule, Sdc, Volume};
        // The command's `Object` enum uses the same numbers as `EntityKind`.
        let kind = |raw: i32| EntityKind::try_from(raw).unwrap_or_default();
        match $body {
            Body::CreatePool(it) => vec![(Domain, $($borrow)+ it.domain)],
            Body::CreateFaultSet(it) => vec![(Domain, $($borrow)+ it.domain)],
            Body::CreateSds(it) => vec![(Domain, $($borrow)+ it.domain), (FaultSet, $($borrow)+ it.fault_set)],
            Body::CreateVolume(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::AssignDevice(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetRebuildPolicy(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::Delete(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::Rename(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::SetAttributes(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::SetLabels(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::ApproveSdc(it) => vec![(Sdc, $($borrow)+ it.name)],
            Body::ResizeVolume(it) => vec![(Volume, $($borrow)+ it.name)],
            Body::SetAccessLimit(it) => vec![(Volume, $($borrow)+ it.volume)],
            Body::MapVolume(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::MapVolumeIf(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::LimitMapping(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::UnmapVolume(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::SetCopies(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetMinInSync(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetCompression(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetPoolThresholds(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::BeginCut(it) => {
                let volumes = ($($borrow)+ it.targets).into_iter().map(|target| $($borrow)+ target.volume);
                let snapshot = ($($borrow)+ it.options).into_iter().map(|options| $($borrow)+ options.snapshot);
                volumes.chain(snapshot).map(|name| (Volume, name)).collect()
            }
            Body::DeleteSnapshots(it) => ($($borrow)+ it.snapshots).into_iter().map(|name| (Volume, name)).collect(),
            Body::BeginMove(it) => vec![(Volume, $($borrow)+ it.volume), (Pool, $($borrow)+ it.pool)],
            Body::AbandonMove(it) => vec![(Volume, $($borrow)+ it.volume)],
            Body::KeepReplicas(it) => vec![(Volume, $($borrow)+ it.volume), (EntityKind::Sds, $($borrow)+ it.sds)],
            Body::UndeleteVolume(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::ThawSnapshot(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::ProtectSnapshot(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::SetPolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::ChangePolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::DeletePolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::FollowPolicy(it) => vec![(Volume, $($borrow)+ it.volume), (Schedule, $($borrow)+ it.policy)],
            _by_name_only => Vec::new(),
        }
    }};
}

impl Body {
    /// Returns whether this Raft command refers to any object by id instead of by name.
    pub fn refers_by_id(&self) -> bool {
        references!(self, &).iter().any(|(_, name)| id_in_place_of_name::id_of(name).is_some())
    }

    /// Returns the names or ids of the volumes that this Raft command refers to.
    pub fn volume_references(&self) -> Vec<&String> {
        references!(self, &).into_iter().filter(|(kind, _)| *kind == EntityKind::Volume).map(|(_, name)| name).collect()
    }

    /// Returns the objects that the command names in the fields of this table.
    pub fn references(&self) -> Vec<(EntityKind, &String)> {
        references!(self, &)
    }

    /// Returns the command with each object name or `id:N` reference replaced by the result of `resolve`.
    #[must_use]
    pub fn resolved(mut self, resolve: impl Fn(EntityKind, &str) -> String) -> Self {
        for (kind, name) in references!(&mut self, &mut) {
            *name = resolve(kind, name);
        }
        self
    }
}
