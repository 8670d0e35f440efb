//! Converts the state to messages of the public API, and adds what only the leader knows about components.

use pflex_proto::{
    ids::{LogTime, ProcessId, SdsId},
    pb,
};

pub(crate) use pflex_mdm_core::messages::*;
use pflex_mdm_core::{
    command::proto,
    state::{
        State,
        model::{Component, Kind, NodeMetadata, Registration, Revocation, Sdc, Sds, Status},
    },
};

use crate::liveness::{Liveness, Reports};

/// Returns a component's status: ACTIVE, STALE, DOWN, or NEVER-SEEN before its first registration. An NVMe host
/// has no process, and is always NVME-HOST.
pub(crate) fn status_of(state: &State, component: Component, registered: bool) -> String {
    match state.health_of(component) {
        _ if state.sds_down_cause(component).is_some() => Status::Down.to_string(),
        Some(health) => health.status.to_string(),
        None if component.kind == Kind::Sdc && state.nvme().host(component.id.into()).is_some() => {
            "NVME-HOST".to_owned()
        }
        None if registered => Status::Active.to_string(),
        None => "NEVER-SEEN".to_owned(),
    }
}

/// The leader's soft state about components: heartbeats and health reports.
pub(crate) struct SoftState<'a> {
    pub(crate) reports: &'a Reports,
    pub(crate) liveness: &'a Liveness,
    /// The current log time (the cluster clock that the Raft log carries).
    pub(crate) now: LogTime,
    /// Whether this MDM is the leader. On a follower the heartbeat and health report data is stale.
    pub(crate) is_leader: bool,
}

impl SoftState<'_> {
    fn last_seen_ms_ago(&self, component: Component) -> Option<u64> {
        let since_heartbeat =
            if component.kind == Kind::Sds { self.liveness.silence(component.id.into()) } else { None };
        let silence =
            since_heartbeat.into_iter().chain(self.reports.silence(component)).min().filter(|_| self.is_leader)?;
        u64::try_from(silence.as_millis()).ok()
    }
}

/// Lists all components in the discovery registry.
pub(crate) fn components(state: &State, soft_state: &SoftState<'_>) -> Vec<pb::Component> {
    let sds = state.all_sds().map(|sds| sds_component(state, soft_state, sds));
    let sdcs = state.nvme().all_client_daemons().map(|sdc| sdc_component(state, soft_state, sdc));
    let nodes = state
        .control_daemons()
        .map(|daemon| component_row(state, soft_state, daemon.component, &daemon.name, Some(&daemon.registration)));
    nodes.chain(sds).chain(sdcs).collect()
}

pub(crate) fn sds_component(state: &State, soft_state: &SoftState<'_>, sds: &Sds) -> pb::Component {
    let component = Component { kind: Kind::Sds, id: SdsId::get(sds.id) };
    let readmission = state.health().sds_readmission_time(sds.id, soft_state.now).filter(|_| !sds.alive);
    pb::Component {
        kept_out_until_log_ms: readmission.map_or(0, LogTime::get),
        ..component_row(state, soft_state, component, &sds.name, sds.registration.as_ref())
    }
}

pub(crate) fn sdc_component(state: &State, soft_state: &SoftState<'_>, sdc: &Sdc) -> pb::Component {
    let component = Component { kind: Kind::Sdc, id: sdc.id.get() };
    component_row(state, soft_state, component, &sdc.name, sdc.registration.as_ref())
}

fn component_row(
    state: &State,
    soft_state: &SoftState<'_>,
    component: Component,
    name: &str,
    registration: Option<&Registration>,
) -> pb::Component {
    let health = state.health_of(component);
    let why = state.sds_down_cause(component).or(health.map(|health| health.why.as_str()));
    let [minute, hour, day] = state.failure_counts(component, soft_state.now);
    pb::Component {
        kind: kind(component.kind).into(),
        id: component.id,
        name: name.to_owned(),
        addresses: registration.map(|r| addresses(&r.addresses)),
        version: registration.map(|r| r.version.clone()).unwrap_or_default(),
        status: status_of(state, component, registration.is_some()),
        registered_at_ms: registration.map_or(0, |r| r.at_wall_ms),
        registrations: registration.map_or(0, |r| r.count),
        why: why.unwrap_or_default().to_owned(),
        since_log_ms: health.map_or(0, |health| health.since.get()),
        heard_ms_ago: soft_state.last_seen_ms_ago(component),
        oscillation: Some(pb::Oscillation { minute, hour, day }),
        host: state.host_of(component).map(host_info),
        kept_out_until_log_ms: 0,
    }
}

fn host_info(metadata: &NodeMetadata) -> pb::HostInfo {
    let NodeMetadata { component: _, host_name, os, kernel, architecture, booted_at_ms, cores, memory_bytes } =
        metadata.clone();
    pb::HostInfo { host_name, os, kernel, architecture, booted_at_ms, cores, memory_bytes }
}

/// Converts a request's host information to its Raft command form.
pub(crate) fn command_host(host: pb::HostInfo) -> proto::Host {
    let pb::HostInfo { host_name: name, os, kernel, architecture, booted_at_ms, cores, memory_bytes } = host;
    proto::Host { name, os, kernel, architecture, booted_at_ms, cores, memory_bytes }
}

pub(crate) fn registration(registration: &Registration) -> pb::RegistrationRow {
    pb::RegistrationRow {
        count: registration.count,
        at_ms: registration.at_wall_ms,
        version: registration.version.clone(),
        host_name: registration.host_name.clone(),
        addresses: Some(addresses(&registration.addresses)),
        process_mark: process_fingerprint(registration.process),
    }
}

pub(crate) const fn kind(kind: Kind) -> pb::ComponentKind {
    match kind {
        Kind::Mdm => pb::ComponentKind::Mdm,
        Kind::Sds => pb::ComponentKind::Sds,
        Kind::Sdc => pb::ComponentKind::Sdc,
        Kind::Mgmt => pb::ComponentKind::Mgmt,
    }
}

/// Converts a PG member in a request to its Raft command form.
pub(crate) const fn command_member(member: pb::Member) -> proto::Member {
    proto::Member { device_id: member.device_id, sds_id: member.sds_id, incarnation: member.incarnation }
}

/// Converts a request's addresses to their Raft command form.
pub(crate) fn command_addresses(addresses: pb::Addresses) -> proto::Addresses {
    let pb::Addresses { data, control, management, raft, api, nbd } = addresses;
    proto::Addresses { data, control, management, raft, api, nbd }
}

/// Returns a hash that distinguishes process starts without revealing the process id, which authenticates the
/// registered process.
fn process_fingerprint(process: ProcessId) -> Vec<u8> {
    const BYTES: usize = 8;
    ring::digest::digest(&ring::digest::SHA256, process.as_bytes()).as_ref()[..BYTES].to_vec()
}

pub(crate) fn revocation(pending: &Revocation) -> pb::Revocation {
    let access = if pending.could_write { pb::Access::ReadWrite } else { pb::Access::ReadOnly };
    pb::Revocation { sdc_id: pending.sdc_id, access: access.into(), until_log_ms: pending.until_log_ms }
}
