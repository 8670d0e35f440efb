//! The service `Gateways`.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_common::{certificate::ProcessRole, display::escape};
use pflex_mdm_core::{
    command::proto::{self, nvme_command::Action},
    state::{
        State,
        limits::{MAX_HOSTS, MAX_TEXT_BYTES},
        model::{HostClaim, NvmeHost, Sdc},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{LogTime, Revision, SdcId, VolumeId},
    nvme::{MAX_LOCKED_VOLUMES, MAX_REFUSALS},
    pb::{self, gateways_server::Gateways},
};
use prost::Message as _;
use tonic::{Request, Response, Status};

use super::{GatewayReport, GatewayReports, body, rows};
use crate::api::{Call, Mdm, admin::revocation::Revocations, auth::grace::Grace};

/// How long a poll is held.
const HOLD: Duration = Duration::from_secs(1);
/// How often a held poll looks for changes. They all change the cluster map, except that of a host's secrets.
const RECHECK: Duration = Duration::from_millis(50);

/// Serves `Gateways`, and describes what the gateways report.
#[derive(Clone)]
pub(crate) struct GatewaysService {
    pub(super) mdm: Mdm,
    pub(super) revocations: Revocations,
    pub(super) grace: Grace,
    pub(super) reports: Arc<GatewayReports>,
}

#[tonic::async_trait]
impl Gateways for GatewaysService {
    async fn poll(&self, request: Request<pb::GatewayPoll>) -> Result<Response<pb::GatewayAssignment>, Status> {
        let call = &Call::of(&request)?;
        let pb::GatewayPoll {
            sdc_id,
            digest,
            connected_hosts,
            problem,
            disconnected_hosts,
            mut locked_volumes,
            is_listening,
            knows_host_options,
            refusals,
        } = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, sdc_id)?;
        let sdc = SdcId(sdc_id);
        let term = self.mdm.await_leader().await?;
        self.mdm.require_caught_up_leader()?;
        let at = Instant::now();
        if self.mdm.read_local(|state| state.nvme().is_approved_gateway(sdc)) {
            let connected_hosts = connected_hosts.into_iter().take(MAX_HOSTS).collect();
            let line = |text: &str| -> String { escape::line(text).chars().take(MAX_TEXT_BYTES).collect() };
            locked_volumes.truncate(MAX_LOCKED_VOLUMES);
            let report = GatewayReport {
                term,
                at,
                is_awaited: false,
                is_listening,
                is_outdated: !knows_host_options,
                connected_hosts,
                disconnected_hosts: disconnected_hosts.into_iter().take(MAX_HOSTS).collect(),
                locked_volumes,
                refusals: refusals.iter().take(MAX_REFUSALS).map(|it| (it.host_id, line(&it.why))).collect(),
                problem: line(&problem),
            };
            self.reports.lock().insert(sdc, report);
            for change in self.mdm.read_local(|state| self.connection_changes(state, sdc)) {
                call.propose(None, body(Action::SetHostConnected(change))).await?;
            }
        }
        let reply = |assignment| {
            let listening_gateways = self.reports.listening();
            Ok(Response::new(pb::GatewayAssignment { listening_gateways, ..assignment }))
        };
        loop {
            let revision = self.mdm.group().map_revision();
            // A recovering cluster may lack volumes and sizes that a connected host uses.
            let assignment = self
                .mdm
                .read_local(|state| (!state.is_recovering()).then(|| assignment(state, sdc, knows_host_options)));
            if let Some(assignment) = assignment.filter(|assignment| assignment.digest != digest) {
                return reply(assignment);
            }
            while self.mdm.group().map_revision() == revision {
                if at.elapsed() >= HOLD {
                    return reply(pb::GatewayAssignment { digest, ..Default::default() });
                }
                tokio::time::sleep(RECHECK).await;
                self.mdm.require_leader()?;
            }
        }
    }

    async fn claim(&self, request: Request<pb::ClaimHostRequest>) -> Result<Response<pb::ClaimHostReply>, Status> {
        let call = &Call::of(&request)?;
        let pb::ClaimHostRequest { sdc_id, host_id, process_id, reports_disconnects } = request.into_inner();
        call.check_caller_identity(ProcessRole::Sdc, sdc_id)?;
        let own_claim = |state: &State| {
            let host = state.nvme().host(SdcId(host_id))?;
            let is_own = |claim: &&HostClaim| claim.gateway_id == sdc_id && claim.process == process_id;
            Some((host.claims, Revision(host.claim.as_ref().filter(is_own)?.revision)))
        };
        if call.read(false, own_claim).await?.1.is_none() {
            // Before the gateway's next poll, so that the report of an earlier disconnect does not undo this claim.
            self.reports.lock().entry(SdcId(sdc_id)).and_modify(|report| {
                report.connected_hosts.extend((report.connected_hosts.len() < MAX_HOSTS).then_some(host_id));
            });
            let claim =
                proto::ClaimHost { gateway_id: sdc_id, host_id, process_id: process_id.clone(), reports_disconnects };
            call.propose(None, body(Action::ClaimHost(claim))).await?;
        }
        let term = self.mdm.require_leader()?;
        let (claims, revision, time_left, issued_by) = self.mdm.read_local(|state| {
            let (claims, revision) = own_claim(state).ok_or_else(superseded)?;
            let mut timers = self.reports.fence_timers();
            timers.retain(|host| state.nvme().host(host).is_some());
            let host = SdcId(host_id);
            let now = Instant::now();
            let time_left = timers.time_left(term, host, claims, now);
            // Within a term, log time runs at least as fast as real time.
            let issued_by = self.mdm.log_time().get().saturating_sub(timers.waited(host, now).as_millis() as u64);
            Ok::<_, Status>((claims, revision, time_left, LogTime(issued_by)))
        })?;
        let unconfirmed = self.revocations.await_revocation(revision, VolumeId(0)).await;
        let waiting_for: Vec<_> = self.mdm.read_local(|state| {
            let servers =
                state.nvme().host(SdcId(host_id)).map(|host| state.nvme().possible_primaries(host)).unwrap_or_default();
            let running = servers.into_iter().filter_map(|id| state.sds(id)).filter(|sds| !sds.proven_dead);
            running.map(|sds| sds.name.clone()).filter(|name| unconfirmed.contains(name)).collect()
        });
        let delay = waiting_for.first().and_then(|_| self.mdm.read_local(|state| self.grace.delay(state, issued_by)));
        let time_left = time_left.max(delay.map(|it| it.left).unwrap_or_default());
        Ok(Response::new(pb::ClaimHostReply {
            claims,
            waiting_for,
            tokens_expire_ms: time_left.as_nanos().div_ceil(1_000_000) as u64,
        }))
    }
}

impl GatewaysService {
    pub(in crate::api) fn new(mdm: &Mdm, revocations: &Revocations, grace: &Grace) -> Self {
        Self { mdm: mdm.clone(), revocations: revocations.clone(), grace: grace.clone(), reports: Arc::default() }
    }

    /// Returns the client whose certificate must come with a request for the IO tokens of `sdc`.
    pub(in crate::api) fn token_holder(&self, sdc: u32, process: &[u8]) -> Result<u32, Status> {
        let claimant = self.mdm.read_local(|state| {
            let host = state.nvme().host(SdcId(sdc))?;
            let claim = host.claim.as_ref().filter(|claim| claim.process == process);
            // Under the state's lock, so that a later claim finds the record.
            Some(claim.map(|claim| {
                self.reports.fence_timers().record_token_request(SdcId(sdc), host.claims);
                claim.gateway_id
            }))
        });
        match claimant {
            None => Ok(sdc),
            Some(Some(gateway)) => Ok(gateway),
            // Only a leader with all committed claims may say that this one has ended.
            Some(None) => self.mdm.require_caught_up_leader().and_then(|_| Err(superseded())),
        }
    }
}

fn superseded() -> Status {
    grpc_error_status::status(Reason::StaleEpoch, "the host now does its IO on another path")
}

/// A gateway that would ignore the networks or identifiers of a host does not get that host.
fn assignment(state: &State, gateway: SdcId, knows_host_options: bool) -> pb::GatewayAssignment {
    let mut assignment = pb::GatewayAssignment::default();
    if state.nvme().is_approved_gateway(gateway) {
        let host = |(sdc, host): (&Sdc, &NvmeHost)| pb::GatewayHost {
            id: sdc.id.get(),
            nqn: host.nqn.clone(),
            requires_authentication: host.requires_authentication,
            secrets: rows::secrets(state, sdc.id),
            namespaces: rows::namespaces(state, sdc.id, host).collect(),
            identifiers: host.identifiers,
            networks: host.networks.clone(),
        };
        let served =
            state.nvme().all_hosts().filter(|(sdc, host)| sdc.approved && (knows_host_options || !host.has_options()));
        assignment.hosts = served.map(host).collect();
        assignment.gateways =
            state.nvme().all_gateways().map(|(sdc, gateway)| rows::gateway_row(sdc, gateway)).collect();
    }
    let mut hasher = DefaultHasher::new();
    assignment.encode_to_vec().hash(&mut hasher);
    pb::GatewayAssignment { digest: hasher.finish().max(1), ..assignment }
}
