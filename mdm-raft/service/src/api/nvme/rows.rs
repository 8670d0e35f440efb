//! Describes hosts and gateways for the API and for the cluster's status.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    command::{
        Body,
        proto::{MapVolume, MapVolumeIf, RetireNamespace, SetHostConnected, nvme_command::Action},
    },
    health::{Code, Finding, Noun, Severity},
    state::{
        State, listed,
        model::{Access, NvmeGateway, NvmeHost, Sdc},
    },
};
use pflex_proto::{
    ids::{SdcId, VolumeId},
    pb,
};
use tonic::Status;

use super::{GatewayReport, gateways_service::GatewaysService};
use crate::api::{Call, View};

/// A gateway polls every second. A new leader waits this long for its first poll.
pub(super) const SILENCE: Duration = Duration::from_secs(5);
const RECHECK: Duration = Duration::from_millis(50);

/// A gateway as the leader sees it.
struct GatewayView {
    row: pb::NvmeGateway,
    /// The ids of its connected hosts.
    hosts: BTreeSet<u32>,
    /// Those that have just disconnected in order.
    disconnected: BTreeSet<u32>,
    locked_volumes: Vec<u64>,
    /// Why it last refused a host, by the host's id.
    refusals: BTreeMap<u32, String>,
    /// Whether its first report to this leader is still due.
    is_due: bool,
    /// Whether it has reported to this leader, and without a problem.
    is_working: bool,
    /// False also for a gateway of release 0.4.0, which reports no disconnects.
    is_listening: bool,
}

impl GatewaysService {
    pub(in crate::api) fn nvme_findings(&self, state: &State) -> Vec<Finding> {
        let gateways = self.gateway_views(state);
        let mut found = Vec::new();
        let mut add = |code, severity, noun: Noun, name: &str, cause: String| {
            found.push(Finding::new(code, severity, noun.named(name), cause).related_to(Noun::Sdc.named(name)));
        };
        for GatewayView { row, .. } in gateways.iter().filter(|gateway| !gateway.row.problem.is_empty()) {
            add(Code::GatewayDown, Severity::Warning, Noun::Gateway, &row.client, row.problem.clone());
        }
        for GatewayView { row, .. } in gateways.iter().filter(|gateway| gateway.row.is_outdated) {
            let left_out = state.nvme().all_hosts().filter(|(_, host)| !serves(row, host));
            let names: Vec<_> = left_out.map(|(sdc, _)| sdc.name.clone()).collect();
            if !names.is_empty() {
                let why = format!(
                    "its release does not know networks or identifiers, so it does not serve these hosts: {}",
                    listed(&names)
                );
                add(Code::GatewayOutdated, Severity::Warning, Noun::Gateway, &row.client, why);
            }
        }
        for (sdc, host) in state.nvme().all_hosts() {
            if let Some(why) = lost_paths(&gateways, sdc, host) {
                let severity = if host.is_connected() { Severity::Warning } else { Severity::Info };
                add(Code::HostNoPath, severity, Noun::Host, &sdc.name, why);
            } else if let Some(why) = locked_volume(state, &gateways, sdc, host) {
                add(Code::VolumeKeyMissing, Severity::Warning, Noun::Host, &sdc.name, why);
            }
            if let Some(why) = host_problem(state, sdc, host) {
                add(Code::HostBlocked, Severity::Warning, Noun::Host, &sdc.name, why);
            } else if let Some(why) = missing_path(&gateways, sdc, host) {
                // The cluster itself is healthy, and a single path may be the choice of the host's owner.
                add(Code::HostSinglePath, Severity::Info, Noun::Host, &sdc.name, why);
            }
        }
        found
    }

    /// Reads the state once each gateway has reported to this leader or counts as silent. Until then every host would
    /// look disconnected, and the commands that protect its volumes would pass. A stale read does not wait.
    pub(super) async fn read_reported<T>(
        &self,
        call: &Call,
        stale: bool,
        read: impl Fn(View<'_>) -> T,
    ) -> Result<T, Status> {
        let read_if_reported = |view: View<'_>| {
            // Reading adds the placeholders.
            let value = read(view);
            let is_due = |report: &GatewayReport| report.is_awaited && report.at.elapsed() < SILENCE;
            (stale || !self.reports.lock().values().any(is_due)).then_some(value)
        };
        loop {
            match call.view(stale, read_if_reported).await?.1 {
                Some(value) => return Ok(value),
                None => tokio::time::sleep(RECHECK).await,
            }
        }
    }

    /// Returns the commands that record what the last report of `gateway` says about its hosts' connections.
    pub(super) fn connection_changes(&self, state: &State, gateway: SdcId) -> Vec<SetHostConnected> {
        let gateways = self.gateway_views(state);
        let own = gateways.iter().find(|it| it.row.sdc_id == gateway.get() && it.is_listening);
        let Some(own) = own.filter(|_| state.has_attributes()) else { return Vec::new() };
        let change = |id: &u32| {
            let host = state.nvme().host(SdcId(*id))?;
            let is_connected = own.hosts.contains(id);
            // A claim can predate the format, or outlast a time in which its gateway was silent.
            let is_claimed = host.claim.as_ref().is_some_and(|claim| claim.gateway_id == gateway.get());
            let is_news = match is_connected {
                true => is_claimed && !host.is_connected(),
                false => host.may_be_connected() && has_no_path(&gateways, *id),
            };
            is_news.then_some(SetHostConnected { host_id: *id, claims: host.claims, is_connected })
        };
        own.hosts.union(&own.disconnected).filter_map(change).collect()
    }

    /// Returns the command that must precede a mapping to a host that is cut off. Such a host has missed the unmap, and
    /// would send its queued writes to the former NSID, over whatever was written or restored since.
    pub(in crate::api) async fn stale_namespace(&self, call: &Call, body: &Body) -> Result<Option<Body>, Status> {
        let (Body::MapVolume(MapVolume { volume, sdc, .. }) | Body::MapVolumeIf(MapVolumeIf { volume, sdc, .. })) =
            body
        else {
            return Ok(None);
        };
        let former = |state: &State| {
            let sdc = state.sdc_by_name(&state.resolve(pb::EntityKind::Sdc, sdc))?;
            let host = sdc.nvme_host.as_ref().filter(|host| host.may_be_connected())?;
            let volume_id = state.volume_by_name(&state.resolve(pb::EntityKind::Volume, volume))?.id.get();
            let was_mapped = host.former_namespaces.values().any(|it| *it == volume_id);
            was_mapped.then_some(RetireNamespace { host_id: sdc.id.get(), volume_id })
        };
        let Some(retire) = self.mdm.read_local(former) else { return Ok(None) };
        // To a new leader every host looks cut off until a gateway has reported it.
        let is_cut_off = |state: &State| {
            let gateways = self.gateway_views(state);
            let has_path = gateways.iter().any(|it| it.hosts.contains(&retire.host_id));
            (has_path || has_no_path(&gateways, retire.host_id)).then_some(!has_path)
        };
        loop {
            match call.inspect(false, is_cut_off).await?.1 {
                Some(is_cut_off) => return Ok(is_cut_off.then(|| super::body(Action::RetireNamespace(retire)))),
                None => tokio::time::sleep(RECHECK).await,
            }
        }
    }

    pub(super) fn gateway_rows(&self, state: &State) -> Vec<pb::NvmeGateway> {
        self.gateway_views(state).into_iter().map(|gateway| gateway.row).collect()
    }

    /// Returns the host with this name, or all hosts if it is empty.
    pub(super) fn host_rows(&self, state: &State, name: &str) -> Vec<pb::NvmeHost> {
        let gateways = self.gateway_views(state);
        let row = |(sdc, host): (&Sdc, &NvmeHost)| {
            let connected = gateways.iter().filter(|it| it.hosts.contains(&sdc.id.get())).map(|it| &it.row);
            let claimant = host.claim.as_ref().map(|claim| claim.gateway_id);
            let active = connected.clone().find(|row| Some(row.sdc_id) == claimant);
            let with_name = |namespace: pb::HostNamespace| pb::HostNamespace {
                volume: state.volume(VolumeId(namespace.volume_id)).map(|it| it.name.clone()).unwrap_or_default(),
                path: host.identifiers().device_path(self.mdm.cluster(), namespace.volume_id),
                ..namespace
            };
            let revoked = (!sdc.approved).then(|| format!("it is revoked; run `pflex sdc approve {}`", sdc.name));
            let problem = revoked
                .or_else(|| host_problem(state, sdc, host))
                .or_else(|| unserved(gateways.iter().map(|it| &it.row), host))
                .or_else(|| locked_volume(state, &gateways, sdc, host));
            let lost = lost_paths(&gateways, sdc, host);
            let is_cut_off = lost.is_some();
            let problem = problem.or(lost).or_else(|| missing_path(&gateways, sdc, host));
            pb::NvmeHost {
                id: sdc.id.get(),
                name: sdc.name.clone(),
                nqn: host.nqn.clone(),
                requires_authentication: host.requires_authentication,
                namespaces: namespaces(state, sdc.id, host).map(with_name).collect(),
                connected_gateways: connected.map(|row| row.client.clone()).collect(),
                active_gateway: active.map(|row| row.client.clone()).unwrap_or_default(),
                is_cut_off,
                problem: problem.into_iter().chain(refusal(&gateways, sdc)).collect::<Vec<_>>().join("; "),
                identifiers: host.identifiers,
                networks: host.networks.clone(),
                subsystem_nqn: host.identifiers().subsystem_nqn(self.mdm.cluster(), sdc.id.get()),
            }
        };
        state.nvme().all_hosts().filter(|(sdc, _)| name.is_empty() || sdc.name == name).map(row).collect()
    }

    fn gateway_views(&self, state: &State) -> Vec<GatewayView> {
        let leader = self.mdm.group().leader().get();
        let mut reports = self.reports.lock();
        reports.retain(|id, report| {
            leader.is_leader && report.term == leader.term && state.nvme().is_approved_gateway(*id)
        });
        let view = |(sdc, gateway): (&Sdc, &NvmeGateway)| {
            let connected_hosts = BTreeSet::new();
            let problem = String::new();
            let awaited = GatewayReport {
                term: leader.term,
                at: Instant::now(),
                is_awaited: sdc.approved,
                is_listening: false,
                is_outdated: false,
                refusals: BTreeMap::new(),
                disconnected_hosts: BTreeSet::new(),
                locked_volumes: Vec::new(),
                connected_hosts,
                problem,
            };
            let report = reports.entry(sdc.id).or_insert(awaited);
            let (hosts, problem) = if !sdc.approved {
                (BTreeSet::new(), format!("its client is not approved; run `pflex sdc approve {}`", sdc.name))
            } else if report.at.elapsed() >= SILENCE {
                (BTreeSet::new(), "it does not report to the MDMs; start or upgrade its client".to_owned())
            } else {
                (report.connected_hosts.clone(), report.problem.clone())
            };
            let is_working = !report.is_awaited && problem.is_empty();
            let row = pb::NvmeGateway {
                connected_hosts: hosts.len() as u32,
                problem,
                is_outdated: report.is_outdated,
                ..gateway_row(sdc, gateway)
            };
            let is_recent = report.at.elapsed() < SILENCE;
            let disconnected = if is_recent { report.disconnected_hosts.clone() } else { BTreeSet::new() };
            GatewayView {
                row,
                hosts,
                disconnected,
                locked_volumes: report.locked_volumes.clone(),
                refusals: if is_recent { report.refusals.clone() } else { BTreeMap::new() },
                is_due: report.is_awaited && is_recent,
                is_working,
                is_listening: report.is_listening,
            }
        };
        state.nvme().all_gateways().map(view).collect()
    }
}

pub(super) fn gateway_row(sdc: &Sdc, gateway: &NvmeGateway) -> pb::NvmeGateway {
    pb::NvmeGateway {
        sdc_id: sdc.id.get(),
        client: sdc.name.clone(),
        address: gateway.address.clone(),
        discovery_port: gateway.discovery_port,
        index: gateway.index,
        ..Default::default()
    }
}

/// Returns a host's namespaces without the names of their volumes.
pub(super) fn namespaces(state: &State, id: SdcId, host: &NvmeHost) -> impl Iterator<Item = pb::HostNamespace> {
    host.namespaces.iter().filter_map(move |(namespace, volume)| {
        let mapping = state.mapping(VolumeId(*volume), id)?;
        let volume = state.volume(VolumeId(*volume))?;
        Some(pb::HostNamespace {
            id: *namespace,
            volume_id: volume.id.get(),
            size_bytes: volume.size.get(),
            read_only: mapping.access == Access::ReadOnly,
            ..Default::default()
        })
    })
}

pub(super) fn secrets(state: &State, id: SdcId) -> Option<pb::HostSecrets> {
    let keys = state.nvme().host_keys(id)?.clone();
    Some(pb::HostSecrets { host_key: keys.host_key, controller_key: keys.controller_key })
}

/// Returns why a host cannot connect.
pub(super) fn host_problem(state: &State, sdc: &Sdc, host: &NvmeHost) -> Option<String> {
    if !host.namespaces.is_empty() && state.nvme().all_gateways().next().is_none() {
        return Some("it has volumes, but the cluster has no gateway; run `pflex gateway enable CLIENT`".to_owned());
    }
    let remedy = format!("run `pflex host set {} --new-secrets`", sdc.name);
    (host.requires_authentication && state.nvme().host_keys(sdc.id).is_none())
        .then(|| format!("its secrets were not restored with the metadata; {remedy}"))
}

pub(super) fn serves(gateway: &pb::NvmeGateway, host: &NvmeHost) -> bool {
    !(gateway.is_outdated && host.has_options())
}

/// Describes a host for which all gateways are too old.
pub(super) fn unserved<'a>(gateways: impl Iterator<Item = &'a pb::NvmeGateway>, host: &NvmeHost) -> Option<String> {
    let is_served = gateways.map(|gateway| serves(gateway, host)).max()?;
    (!is_served).then(|| "no gateway's release knows its networks or identifiers; upgrade the gateways".to_owned())
}

/// Not a health finding, because anyone who knows the NQN can cause it.
fn refusal(gateways: &[GatewayView], sdc: &Sdc) -> Option<String> {
    let (gateway, why) = gateways.iter().find_map(|it| Some((&it.row.client, it.refusals.get(&sdc.id.get())?)))?;
    Some(format!("gateway {gateway} refused it: {why}"))
}

/// Describes a host with volumes that has one path, although another gateway works.
fn missing_path(gateways: &[GatewayView], sdc: &Sdc, host: &NvmeHost) -> Option<String> {
    let (connected, others): (Vec<_>, Vec<_>) = gateways.iter().partition(|it| it.hosts.contains(&sdc.id.get()));
    let [only] = connected[..] else { return None };
    (!host.namespaces.is_empty() && others.iter().any(|it| it.is_working && serves(&it.row, host))).then(|| {
        format!(
            "its only path is gateway {}; if it does not reconnect, run the output of `pflex host connect-command {}` \
             on it",
            only.row.client, sdc.name
        )
    })
}

fn has_no_path(gateways: &[GatewayView], host: u32) -> bool {
    gateways.iter().all(|gateway| !gateway.is_due && !gateway.hosts.contains(&host))
}

/// Describes a host with volumes that has no path, although it did not disconnect.
fn lost_paths(gateways: &[GatewayView], sdc: &Sdc, host: &NvmeHost) -> Option<String> {
    let is_expected = host.may_be_connected() && gateways.iter().all(|it| !it.disconnected.contains(&sdc.id.get()));
    let why = match host.is_connected() {
        true => "it has lost all its paths without disconnecting, so its IO waits",
        false => "it has no path; unless it has disconnected, its IO waits",
    };
    (is_expected && !host.namespaces.is_empty() && has_no_path(gateways, sdc.id.get())).then(|| why.to_owned())
}

/// Describes a volume of a connected host that none of its gateways can open.
fn locked_volume(state: &State, gateways: &[GatewayView], sdc: &Sdc, host: &NvmeHost) -> Option<String> {
    let paths = || gateways.iter().filter(|gateway| gateway.hosts.contains(&sdc.id.get()));
    let is_locked =
        |id: &&u64| paths().all(|it| it.locked_volumes.contains(id)) && host.namespaces.values().any(|own| own == *id);
    let volume = state.volume(VolumeId(*paths().next()?.locked_volumes.iter().find(is_locked)?))?;
    Some(format!("none of its gateways has the key of volume {}, whose IO waits", volume.name))
}
