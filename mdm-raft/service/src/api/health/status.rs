//! Builds the cluster status: the findings, the members and the totals.

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    health::fault_sets::{self, Loss},
    planner::voters::next_voter,
    quorum::{Member, MemberRole, MemberState, Quorum},
    state::{
        DeviceReports, State,
        model::{JobState, Status},
    },
};
use pflex_proto::{
    ids::{KeyId, MdmId},
    pb::{self, ClusterMember, ClusterStatus, ComponentKind, SecretKeyState},
};

use super::findings::Health;
use crate::api::convert;

impl Health {
    /// Returns the status from this MDM's state and its view of the Raft group.
    pub(crate) fn cluster_status(&self, quorum: &Quorum) -> ClusterStatus {
        let device_reports = self.mdm.device_reports();
        let soft_state = self.mdm.soft_state();
        let (findings, mut status) = self.assess(quorum, |state| ClusterStatus {
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            leader: quorum.leader.map_or(0, MdmId::get),
            term: quorum.term,
            members: member_messages(state, quorum),
            components: convert::components(state, &soft_state),
            keys: self.key_states(state),
            log_time_ms: soft_state.now.get(),
            has_codes: true,
            fault_sets: fault_sets::losses(state, quorum).iter().map(loss_message).collect(),
            ..totals(state, &device_reports)
        });
        if quorum.is_leaders_view() {
            status.failures_survived = quorum.failures_survived().map(|failures| failures as u32);
            status.next_voter = next_voter(quorum).map_or(0, MdmId::get);
        }
        update_mdm_rows(&mut status.components, quorum);
        let now_ms = wall_ms();
        status.add_reasons(findings.into_iter().map(|finding| finding.into_message(now_ms)));
        status
    }

    /// Returns the rotation state of each generation of the IO token signing secret, oldest first.
    pub(in crate::api) fn key_states(&self, state: &State) -> Vec<SecretKeyState> {
        let signing = state.cluster().map(|cluster| cluster.newest_key);
        let next = state.next_key();
        let retiring = state.retiring_key();
        let key_state_of = |(key, _): (KeyId, &pflex_mdm_core::state::model::Secret)| {
            let (key_state, waiting_for, until) = match () {
                () if Some(key) == next => ("next", self.mdm.liveness().servers_without_key(state, key), 0),
                () if Some(key) == signing => ("signing", Vec::new(), 0),
                () => ("retiring", Vec::new(), retiring.map_or(0, |(_, until)| until.get())),
            };
            SecretKeyState { key_id: key.get(), state: key_state.to_owned(), waiting_for, until_log_ms: until }
        };
        state.all_secrets().map(key_state_of).collect()
    }
}

fn loss_message(loss: &Loss<'_>) -> pb::FaultSetLoss {
    let blocked_pools = loss.blocks.iter().map(|pool| pool.name.clone()).collect();
    pb::FaultSetLoss { name: loss.set.name.clone(), ends_quorum: loss.ends_quorum, blocked_pools }
}

fn member_messages(state: &State, quorum: &Quorum) -> Vec<ClusterMember> {
    let nodes = state.nodes().all(quorum);
    let message = |member: &Member| {
        let node = nodes.iter().find(|node| node.runs(member.id) && !node.address.is_empty());
        member_message(quorum, member, node.map(|node| node.name.clone()).unwrap_or_default())
    };
    quorum.members.iter().map(message).collect()
}

fn member_message(quorum: &Quorum, member: &Member, node: String) -> ClusterMember {
    let role = match member.role {
        _ if quorum.leader == Some(member.id) => "leader",
        MemberRole::Voter => "follower",
        MemberRole::Spare | MemberRole::Learner => "learner",
    };
    let raft = member.node.raft_address.clone();
    let api = member.node.api_address.clone();
    ClusterMember {
        id: member.id.get(),
        addresses: Some(pb::Addresses { raft, api, ..pb::Addresses::default() }),
        role: role.to_owned(),
        state: member.state.as_str().to_owned(),
        lag: if member.id == quorum.viewer { 0 } else { member.lag },
        node,
        spare: member.role == MemberRole::Spare,
        last_contact_ms: member.last_contact.map(|ago| ago.as_millis() as u64),
    }
}

/// The logged status of an MDM follows its state a moment later, and not at all without a quorum.
fn update_mdm_rows(components: &mut Vec<pb::Component>, quorum: &Quorum) {
    // A member that failed before it could register has no row in the state.
    for member in quorum.members.iter().filter(|member| member.is_down()) {
        let kind = ComponentKind::Mdm.into();
        let name = member.name();
        if !components.iter().any(|row| row.kind == kind && row.name == name) {
            components.push(pb::Component { kind, name, ..pb::Component::default() });
        }
    }
    for row in components.iter_mut().filter(|row| row.kind() == ComponentKind::Mdm) {
        let Some(member) = quorum.members.iter().find(|member| member.name() == row.name) else { continue };
        let status = match member.state {
            MemberState::Up => Status::Active,
            MemberState::Unknown => Status::Stale,
            MemberState::Unreachable | MemberState::Stalled => Status::Down,
        };
        if row.status != status.to_string() {
            row.status = status.to_string();
            row.since_log_ms = 0;
            row.why = member.state.fault().unwrap_or_default().to_owned();
        }
        row.heard_ms_ago = member.last_contact.map(|ago| ago.as_millis() as u64);
    }
}

fn totals(state: &State, device_reports: &DeviceReports) -> ClusterStatus {
    let mut status = ClusterStatus {
        name: state.cluster().map(|cluster| cluster.name.clone()).unwrap_or_default(),
        cluster_generation: state.cluster().map_or(0, |cluster| cluster.generation.get()),
        recovering: state.is_recovering(),
        awaited_sds: state
            .recovery()
            .awaited_sds()
            .iter()
            .filter_map(|sds| Some(state.sds(*sds)?.name.clone()))
            .collect(),
        command_version_used: state.position().command_version_used,
        ..ClusterStatus::default()
    };
    for job in state.rebuild().all_jobs().filter(|job| !job.is_finished()) {
        match job.state {
            JobState::Running => status.rebuilds_running += 1,
            JobState::Waiting | JobState::Done => status.rebuilds_waiting += 1,
        }
        status.rebuild_groups_left += u64::from(job.pgs_left);
        status.rebuild_groups_done += job.pgs_done;
    }
    for pool in state.all_pools() {
        let usage = state.usage_of(pool);
        let space = state.capacity().pool_space(pool, device_reports);
        status.capacity_bytes += space.capacity.get();
        if let Some(left) = space.left {
            status.writable_bytes = Some(status.writable_bytes().saturating_add(left.writable.get()));
        }
        status.provisioned_bytes += usage.provisioned.get();
        status.used_bytes = status.used_bytes.saturating_add(space.used.get());
        status.usage_unknown |=
            space.left.is_none() && space.used.get() == 0 && usage.provisioned.get() > 0 && usage.unassigned == 0;
        status.pgs += pool.pg_count;
        status.pgs_degraded += usage.degraded;
        status.pgs_unavailable += usage.unavailable;
        status.pgs_unassigned += usage.unassigned;
    }
    status
}
