//! The `Cluster` service: health status with reasons, leadership transfer, membership changes and backups.

use std::{collections::BTreeSet, time::Duration};

use pflex_common::display::format_duration;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::MdmId,
    pb::{
        self, AddNodeRequest, BackupRequest, ChangeMembersReply, ClusterMember, ClusterStatus, ClusterStatusRequest,
        EndRecoveryReply, EndRecoveryRequest, IdentifyRequest, Identity, Reason as HealthReason, RemoveNodeRequest,
        ReplaceNodeRequest, RotateSecretReply, RotateSecretRequest, SnapshotReply, SnapshotRequest,
        TransferLeaderReply, TransferLeaderRequest, cluster_server::Cluster,
    },
};
use tonic::{Request, Response, Status};

use super::membership;
use crate::{
    api::{Api, dry_run, recovery::metadata_backup, state_to_protobuf},
    command::{Body, COMMAND_VERSION, proto},
    raft::group::{GroupStatus, MemberStatus, MembershipError, Role},
    state::{
        DeviceReports, State,
        model::{Fullness, JobState, Volume, VolumeData, describe_clock_skew},
    },
};

/// An MDM without contact to a quorum for this long is reported in the status. Longer than an election, which takes
/// about 1 s.
const MAX_SILENCE: Duration = Duration::from_millis(2_500);
/// The client's retry delay while an earlier membership change is in progress.
pub(crate) const BUSY_RETRY_MS: u64 = 100;
/// The timeout of a leadership transfer, which takes one message and one election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

#[tonic::async_trait]
impl Cluster for Api {
    async fn status(&self, request: Request<ClusterStatusRequest>) -> Result<Response<ClusterStatus>, Status> {
        let (device_reports, soft_state) = (self.device_reports(), self.soft_state());
        let (revision, mut answer) = self
            .read(request.into_inner().stale, |state| ClusterStatus {
                name: state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default(),
                keys: self.key_states(state),
                command_version_used: state.position().command_version_used,
                ..status_from_state(state, &device_reports, &soft_state)
            })
            .await?;
        self.add_transfer_reasons(&mut answer.reasons);
        let group = self.group().status();
        answer.cluster_id = self.cluster().as_bytes().to_vec();
        answer.revision = revision.get();
        answer.leader = group.leader.map_or(0, MdmId::get);
        answer.term = group.term;
        answer.log_time_ms = self.log_time().get();
        answer.members = members(&group).await;
        for member in answer.members.iter().filter(|member| member.state != UP) {
            answer.reasons.push(warning(
                format!("mdm {}", member.id),
                format!("down (unreachable); reachable MDMs: {}", count_up(&answer.members)),
            ));
        }
        if let [old, .., new] = group.voters.as_slice() {
            answer.reasons.push(warning("mdm".to_owned(), describe_joint_consensus(old, new)));
        }
        let this_mdm = format!("mdm {}", group.id);
        let silence = self.group().since_quorum_contact();
        match self.group().member_status() {
            MemberStatus::Member if silence < MAX_SILENCE => {}
            MemberStatus::Member => {
                // Without a quorum this MDM knows only the last leader, not whether there is one now.
                answer.leader = 0;
                let why = format!(
                    "no contact with a quorum for {}; its view of the cluster may be outdated",
                    format_duration(silence)
                );
                answer.reasons.push(critical(this_mdm, why));
            }
            MemberStatus::Waiting => {
                let why = "waiting to be added to the cluster; run `pflex cluster add-node` or `pflex cluster \
                     replace-node` against the other MDMs";
                answer.reasons.push(critical(this_mdm, why.to_owned()));
            }
            MemberStatus::Removed => {
                answer.leader = 0;
                let why = "removed from the cluster and can be stopped; its view of the cluster is outdated";
                answer.reasons.push(critical(this_mdm, why.to_owned()));
            }
        }
        if answer.leader == 0 {
            answer.reasons.push(critical(
                "mdm".to_owned(),
                "no leader is elected, so the cluster accepts no changes; check that a majority of MDMs is running"
                    .to_owned(),
            ));
        }
        answer.reasons.extend(self.missing_history().map(|why| critical("cluster".to_owned(), why)));
        self.add_nvme_reasons(&mut answer.reasons);
        self.add_stalls(&mut answer.reasons);
        answer.health = overall_health(&answer.reasons).to_owned();
        Ok(Response::new(answer))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        self.require_leader()?;
        let group = self.group().status();
        let to = match request.into_inner().to {
            0 => most_up_to_date_voter(&group).ok_or_else(|| {
                grpc_error_status::status(
                    Reason::Precondition,
                    "cannot transfer leadership: there is no other voting MDM",
                )
            })?,
            id if group.voters.iter().any(|voters| voters.contains(&MdmId(id))) => MdmId(id),
            id if group.members.contains_key(&MdmId(id)) => {
                let what = format!("cannot transfer leadership to MDM {id}: it is still being added");
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            id => {
                return Err(grpc_error_status::status(
                    Reason::NotFound,
                    format!("MDM {id} is not a member of this cluster"),
                ));
            }
        };
        // Probe the target first: after starting a leadership transfer to an unreachable MDM, the leader would accept
        // no writes until the next election.
        if !membership::probe_members(group.members.iter().filter(|(id, _)| **id == to), group.id).await[&to] {
            let what = format!("cannot transfer leadership to MDM {to}: it is unreachable; see `pflex cluster status`");
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        let mut leader = self.group().leader();
        self.group().transfer_leader(to).await.map_err(membership_error)?;
        let transferred = leader.wait_for(|view| view.leader.as_ref().is_some_and(|leader| leader.id == to));
        match tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await {
            Ok(Ok(view)) => Ok(Response::new(TransferLeaderReply { leader: to.get(), term: view.term })),
            Ok(Err(_)) | Err(_) => {
                let what = format!(
                    "leadership transfer to MDM {to} did not finish within {} s; check the leader with `pflex \
                         cluster status`",
                    TRANSFER_TIMEOUT.as_secs()
                );
                Err(grpc_error_status::status(Reason::UnknownOutcome, what))
            }
        }
    }

    async fn identify(&self, _: Request<IdentifyRequest>) -> Result<Response<Identity>, Status> {
        let identity = self.group().identity();
        Ok(Response::new(Identity {
            cluster_id: identity.cluster.as_bytes().to_vec(),
            id: identity.node.get(),
            store: identity.store.as_bytes().to_vec(),
            addresses: Some(self.addresses().clone()),
            standing: self.group().member_status().text().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            command_version: COMMAND_VERSION,
        }))
    }

    async fn add_node(&self, request: Request<AddNodeRequest>) -> Result<Response<ChangeMembersReply>, Status> {
        let (api, request) = (self.clone(), request.into_inner());
        self.check_may_add_member(request.id)?;
        run_to_completion(async move { api.add_member(request).await }).await
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Result<Response<ChangeMembersReply>, Status> {
        let (api, request) = (self.clone(), request.into_inner());
        run_to_completion(async move { api.remove_member(request).await }).await
    }

    async fn replace_node(&self, request: Request<ReplaceNodeRequest>) -> Result<Response<ChangeMembersReply>, Status> {
        let (api, request) = (self.clone(), request.into_inner());
        run_to_completion(async move { api.replace_member(request).await }).await
    }

    async fn snapshot(&self, _: Request<SnapshotRequest>) -> Result<Response<SnapshotReply>, Status> {
        let api = self.clone();
        run_to_completion(async move { api.build_snapshot().await }).await
    }

    async fn end_recovery(&self, request: Request<EndRecoveryRequest>) -> Result<Response<EndRecoveryReply>, Status> {
        let EndRecoveryRequest { request, without } = request.into_inner();
        self.propose_once(request, Body::EndRecovery(proto::EndRecovery { without })).await?;
        let is_empty = |volume: &&Volume| volume.data == VolumeData::Missing;
        let without_data =
            self.read_local(|state| state.user_volumes().filter(is_empty).map(|row| row.name.clone()).collect());
        Ok(Response::new(EndRecoveryReply { without_data }))
    }

    async fn rotate_secret(
        &self,
        request: Request<RotateSecretRequest>,
    ) -> Result<Response<RotateSecretReply>, Status> {
        self.start_secret_rotation(request.into_inner()).await.map(Response::new)
    }

    async fn set_name(
        &self,
        request: Request<pb::SetClusterNameRequest>,
    ) -> Result<Response<pb::SetClusterNameReply>, Status> {
        let pb::SetClusterNameRequest { request, name } = request.into_inner();
        self.propose_once(request, Body::SetClusterName(proto::SetClusterName { name })).await?;
        Ok(Response::new(pb::SetClusterNameReply {}))
    }

    type BackupStream = metadata_backup::BackupParts;

    async fn backup(&self, request: Request<BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        self.back_up(request.into_inner().stale).await.map(Response::new)
    }
}

impl Api {
    /// Returns the cluster status from local state, without network calls. Other MDMs are assessed by the time of their
    /// last Raft response, which only the leader knows.
    pub(crate) fn local_status(&self) -> ClusterStatus {
        let (device_reports, soft_state) = (self.device_reports(), self.soft_state());
        let mut answer = self.read_local(|state| status_from_state(state, &device_reports, &soft_state));
        for (id, silence) in self.group().since_peer_contact() {
            let why = match silence {
                Some(silence) if silence < MAX_SILENCE => continue,
                Some(silence) => format!("has not responded to the leader for {}", format_duration(silence)),
                None => "has never responded to the current leader".to_owned(),
            };
            answer.reasons.push(warning(format!("mdm {id}"), why));
        }
        if let [old, .., new] = self.group().status().voters.as_slice() {
            answer.reasons.push(warning("mdm".to_owned(), describe_joint_consensus(old, new)));
        }
        answer.reasons.extend(self.missing_history().map(|why| critical("cluster".to_owned(), why)));
        self.add_transfer_reasons(&mut answer.reasons);
        self.add_nvme_reasons(&mut answer.reasons);
        self.add_stalls(&mut answer.reasons);
        answer.health = overall_health(&answer.reasons).to_owned();
        answer
    }
}

/// Runs `change` to completion even if the caller disconnects. A cancelled membership change would leave Raft in joint
/// consensus.
async fn run_to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    // Run a dry run in this task: the dry-run flag is task-local, so a spawned task would not see it.
    if dry_run::is_active() {
        return change.await.map(Response::new);
    }
    let result = tokio::spawn(change).await;
    result.map_err(|error| grpc_error_status::status(Reason::Internal, error.to_string()))?.map(Response::new)
}

pub(crate) fn membership_error(error: MembershipError) -> Status {
    let message = error.to_string();
    match error {
        MembershipError::NotLeader { leader, term } => {
            let (id, address) = leader.map(|leader| (leader.id, leader.api_address)).unzip();
            grpc_error_status::not_leader(&grpc_error_status::LeaderHint { id, address, term })
        }
        MembershipError::Busy => grpc_error_status::overloaded(message, BUSY_RETRY_MS),
        MembershipError::Refused { .. } => grpc_error_status::status(Reason::Precondition, message),
        MembershipError::Unknown { .. } => grpc_error_status::status(Reason::UnknownOutcome, message),
    }
}

/// Describes the old and new voters of an unfinished Raft membership change, for the cluster status.
fn describe_joint_consensus(old: &BTreeSet<MdmId>, new: &BTreeSet<MdmId>) -> String {
    let list = |voters: &BTreeSet<MdmId>| voters.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    format!(
        "a membership change is in progress: until the leader finishes it, a quorum needs both a majority of \
             MDMs {} and a majority of MDMs {}",
        list(old),
        list(new)
    )
}

fn most_up_to_date_voter(group: &GroupStatus) -> Option<MdmId> {
    let votes = |id: &MdmId| group.voters.iter().any(|voters| voters.contains(id));
    let others = group.matched.iter().filter(|(id, _)| **id != group.id && votes(id));
    others.max_by_key(|(_, matched)| matched.map(|log| log.index)).map(|(id, _)| *id)
}

const UP: &str = "up";

/// Lists all Raft members, probing each one's port.
async fn members(group: &GroupStatus) -> Vec<ClusterMember> {
    let listening = membership::probe_members(group.members.iter(), group.id).await;
    let votes = |id: &MdmId| group.voters.iter().any(|voters| voters.contains(id));
    let newest = group.last_log.unwrap_or(0);
    group
        .members
        .iter()
        .map(|(id, node)| {
            let role = match () {
                () if group.leader == Some(*id) => "leader",
                () if votes(id) => "follower",
                () => "learner",
            };
            // Only the leader knows the replication progress of other members.
            let matched =
                if *id == group.id { Some(newest) } else { group.matched.get(id).map(|m| m.map_or(0, |l| l.index)) };
            let addresses = pb::Addresses {
                raft: node.raft_address.clone(),
                api: node.api_address.clone(),
                ..pb::Addresses::default()
            };
            ClusterMember {
                id: id.get(),
                addresses: Some(addresses),
                role: role.to_owned(),
                state: if listening[id] { UP } else { "unreachable" }.to_owned(),
                lag: if group.role == Role::Leader { newest.saturating_sub(matched.unwrap_or(0)) } else { 0 },
            }
        })
        .collect()
}

fn count_up(members: &[ClusterMember]) -> usize {
    members.iter().filter(|member| member.state == UP).count()
}

fn warning(object: String, why: String) -> HealthReason {
    HealthReason { object, severity: "warning".to_owned(), why }
}

fn critical(object: String, why: String) -> HealthReason {
    HealthReason { object, severity: "critical".to_owned(), why }
}

/// Builds an informational entry of the cluster status, which does not affect the cluster's health.
fn notice(object: String, why: String) -> HealthReason {
    HealthReason { object, severity: "info".to_owned(), why }
}

fn overall_health(reasons: &[HealthReason]) -> &'static str {
    if reasons.iter().any(|reason| reason.severity == "critical") {
        "critical"
    } else if reasons.iter().any(|reason| reason.severity == "warning") {
        "degraded"
    } else {
        "ok"
    }
}

/// Computes the part of the cluster status that comes from the replicated metadata.
fn status_from_state(
    state: &State,
    device_reports: &DeviceReports,
    soft_state: &state_to_protobuf::SoftState<'_>,
) -> ClusterStatus {
    let mut answer =
        ClusterStatus { components: state_to_protobuf::components(state, soft_state), ..ClusterStatus::default() };
    if let Some(cluster) = state.cluster() {
        answer.cluster_generation = cluster.generation.get();
        answer.recovering = cluster.recovering;
    }
    add_recovery_reasons(state, &mut answer);
    for sds in state.all_sds() {
        let object = format!("sds {}", sds.name);
        match (&sds.registration, sds.alive) {
            (None, _) => {
                answer.reasons.push(notice(object, "never seen: it was added but has not been started".to_owned()))
            }
            (Some(_), false) if sds.awaited => {
                let why = if state.has_returned(sds.id) {
                    "registered again, and waiting for the other servers of its pool"
                } else {
                    "has not registered since the restore"
                };
                answer.reasons.push(warning(object, why.to_owned()));
            }
            (Some(_), false) => {
                let component =
                    crate::state::model::Component { kind: crate::state::model::Kind::Sds, id: sds.id.get() };
                let why = state
                    .health_of(component)
                    .map_or_else(|| "down".to_owned(), |health| format!("down ({})", health.why));
                let readmission = state.sds_readmission_time(sds.id, soft_state.now).map(|until| {
                    let times = state.failure_counts(component, soft_state.now)[1];
                    let wait = format_duration(Duration::from_secs(
                        until.get().saturating_sub(soft_state.now.get()).div_ceil(1_000),
                    ));
                    format!(
                        "; flapping (down {times} times within an hour), so it is readmitted in {wait} at the \
                             earliest"
                    )
                });
                let why = format!("{why}{}", readmission.unwrap_or_default());
                answer.reasons.push(match sds.maintenance {
                    // Maintenance is only a notice here: any loss of redundancy is reported for the affected placement
                    // groups.
                    Some(_) => notice(object, format!("in maintenance: {why}")),
                    None => warning(object, why),
                });
            }
            (Some(_), true) => {
                for device in state.devices_of(sds.id).filter(|device| !device.alive) {
                    let object = format!("device {} of sds {}", device.id, sds.name);
                    let refused = device.refused.as_ref().map_or_else(String::new, |refused| {
                        format!(": its server cannot open it: {}{}", refused.why, state.describe_refused_device(device))
                    });
                    answer.reasons.push(warning(object, format!("{} is down{refused}", device.path)));
                }
                for (device, why) in state.devices_of(sds.id).filter_map(|device| Some((device, device.slow.as_ref()?)))
                {
                    let object = format!("device {} of sds {}", device.id, sds.name);
                    let mut why = format!("{} is slow: {why}; {}", device.path, state.describe_slow_device(device));
                    if let Some(obstacle) = state.slow_drain_obstacle(device, device_reports) {
                        why = format!("{why}; it is not drained automatically: {obstacle}");
                    }
                    answer.reasons.push(warning(object, why));
                }
            }
        }
    }
    for (sdc, volumes, why) in state.inactive_clients_with_volumes() {
        answer.reasons.push(warning(format!("sdc {}", sdc.name), format!("{why}; it has {volumes} mapped")));
    }
    for (component, ahead) in state.skewed_clocks() {
        let Some(object) = state.component_label(component) else { continue };
        answer.reasons.push(warning(object, describe_clock_skew(ahead)));
    }
    for (sdc, unreached) in state.unreachable_servers() {
        answer
            .reasons
            .push(warning(format!("sdc {}", sdc.name), state.describe_unreachable(unreached, soft_state.now)));
    }
    for (id, (_, scrub)) in soft_state.liveness.faults() {
        let Some(device) = state.device(id).filter(|_| scrub.found.unreadable_chunks > 0) else { continue };
        let sds = state.sds(device.sds).map_or_else(String::new, |sds| sds.name.clone());
        let why = format!(
            "{} chunks of PGs for which it is primary are unreadable on every replica; see `pflex why device \
                 {id}` and `pflex event list`",
            scrub.found.unreadable_chunks
        );
        answer.reasons.push(critical(format!("device {id} of sds {sds}"), why));
    }
    for job in state.all_jobs().filter(|job| !job.is_finished()) {
        match job.state {
            JobState::Running => answer.rebuilds_running += 1,
            JobState::Waiting | JobState::Done => answer.rebuilds_waiting += 1,
        }
        answer.rebuild_groups_left += u64::from(job.pgs_left);
        answer.rebuild_groups_done += job.pgs_done;
    }
    for pool in state.all_pools() {
        let usage = state.usage_of(pool);
        let object = format!("pool {}", pool.name);
        let space = state.pool_space(pool, device_reports);
        answer.capacity_bytes += space.capacity.get();
        if let Some(left) = space.left {
            answer.writable_bytes = Some(answer.writable_bytes().saturating_add(left.writable.get()));
        }
        answer.reasons.extend(space.fullness.map(|level| {
            let why = level.describe();
            match level.stage {
                Fullness::Filling => notice(object.clone(), why),
                Fullness::NearlyFull => warning(object.clone(), why),
                Fullness::Full => critical(object.clone(), why),
            }
        }));
        answer.provisioned_bytes += usage.provisioned.get();
        answer.used_bytes = answer.used_bytes.saturating_add(space.used.get());
        answer.pgs += pool.pg_count;
        answer.pgs_degraded += usage.degraded;
        answer.pgs_unavailable += usage.unavailable;
        answer.pgs_unassigned += usage.unassigned;
        for (index, freeze) in &pool.frozen {
            let what = format!(
                "frozen for forced promotion of the replica on device {}; pool {} gets no IO tokens meanwhile; \
                     cancel with `pflex pg unfreeze`",
                freeze.device, pool.name
            );
            answer.reasons.push(critical(format!("pg {}.{index}", pool.id), what));
        }
        if usage.unavailable > 0 {
            let why = format!(
                "{} of {} placement groups are unavailable (no in-sync replica is in service)",
                usage.unavailable, pool.pg_count
            );
            answer.reasons.push(critical(object.clone(), why));
        }
        answer.reasons.extend(state.describe_waiting_writes(pool).map(|why| critical(object.clone(), why)));
        answer.reasons.extend(state.describe_unenforced_minimum(pool).map(|why| warning(object.clone(), why)));
        if usage.degraded > 0 {
            let why = format!(
                "{} of {} placement groups are degraded (serving with fewer replicas)",
                usage.degraded, pool.pg_count
            );
            answer.reasons.push(warning(object.clone(), why));
        }
        if let Some(problem) = pool.placement_problem {
            answer.reasons.push(warning(object.clone(), problem.describe().to_owned()));
        }
        if usage.unassigned > 0 {
            let why = format!(
                "placement groups are unassigned: {0} copies need devices in service on {0} servers (or fault sets)",
                pool.copies
            );
            answer.reasons.push(warning(object, why));
        }
    }
    answer
}

/// The maximum number of PGs or devices listed in one health reason.
const MAX_LISTED: usize = 8;

/// After a restore from backup, adds to the status the servers that the cluster waits for, and the devices and PGs that
/// it does not know (safety rule S19).
fn add_recovery_reasons(state: &State, answer: &mut ClusterStatus) {
    let awaited = state.awaited_sds();
    let names = awaited.iter().filter_map(|sds| Some(state.sds(*sds)?.name.clone()));
    answer.awaited_sds = names.collect();
    for (pool, why) in state.pools_waiting_for_servers() {
        let name = state.pool(pool).map_or("", |pool| &pool.name);
        answer.reasons.push(critical(format!("pool {name}"), why));
    }
    if !answer.recovering {
        return;
    }
    let closed = "no IO is served until you run `pflex cluster end-recovery`";
    let has_backup = state.catalog_recovery().is_none_or(|recovery| !recovery.without_backup);
    let restored = if has_backup { "restored from a backup" } else { "rebuilt from its servers" };
    let why = if state.awaits_first_catalog() {
        format!("{restored}; no server has sent its catalog (its saved cluster map) yet, so start the servers")
    } else if awaited.is_empty() {
        format!("{restored}; all servers and devices have reported their state; {closed}")
    } else {
        let all = state.all_sds().len();
        let reported = all - awaited.len();
        format!("{restored}; {reported} of {all} servers have reported their state; {closed}")
    };
    answer.reasons.push(critical("cluster".to_owned(), why));
    for sds in &awaited {
        let object = state.sds(*sds).map_or_else(|| format!("sds #{sds}"), |sds| format!("sds {}", sds.name));
        answer
            .reasons
            .push(warning(object, format!("{} not reported since the restore", state.describe_awaited_sds(*sds))));
    }
    let missing: Vec<String> = state.unknown_devices().iter().take(MAX_LISTED).map(ToString::to_string).collect();
    if !missing.is_empty() {
        let why = format!(
            "devices {} hold replicas but were added after the backup; add their servers again with `pflex sds \
                 add` and start them before ending the recovery",
            missing.join(", ")
        );
        answer.reasons.push(warning("cluster".to_owned(), why));
    }
    let unknown: Vec<String> =
        state.unknown_pgs().filter(|row| state.pool(row.pg.pool).is_none()).map(|row| row.pg.to_string()).collect();
    if !unknown.is_empty() {
        let listed = unknown.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", ");
        let why = format!(
            "{} placement groups on devices are not in the backup or any catalog (a server's saved cluster \
                 map) so far: {listed}; their chunks are kept",
            unknown.len()
        );
        answer.reasons.push(warning("cluster".to_owned(), why));
    }
}
