//! The discovery registry: components register their addresses, and callers list the components.

use std::ops::RangeInclusive;

use pflex_common::{display::format_duration, host_addresses::HostAddresses, net::Peer};
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{State, model::Registration},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClientId, ClientSequence, Revision},
    pb::{
        ComponentKind, KnownDevice, RegisterReply, RegisterRequest, RequestId, TopologyReply, TopologyRequest,
        discovery_server::Discovery,
    },
};
use tonic::{Request, Response, Status};

use super::loopback::RegistrationOrigin;
use crate::{
    api::{Call, Mdm, convert, error},
    liveness::ProcessStatus,
};

/// Serves `Discovery`.
#[derive(Clone)]
pub(crate) struct DiscoveryService {
    mdm: Mdm,
}

#[tonic::async_trait]
impl Discovery for DiscoveryService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<RegisterReply>, Status> {
        let call = &Call::of(&request)?;
        let endpoints = request.extensions().get::<Peer>().and_then(Peer::socket_addresses);
        let request = request.into_inner();
        let ours = self.mdm.cluster();
        if !request.cluster_id.is_empty() && request.cluster_id != ours.as_bytes() {
            let what = format!(
                "cannot register {}: its store belongs to another cluster; this is cluster {ours}; check its MDM \
                 addresses",
                request.name
            );
            return Err(grpc_error_status::status(Reason::WrongCluster, what));
        }
        self.mdm.check_generation(request.cluster_generation)?;
        call.check_registration_identity(request.kind(), &request.name)?;
        if let Some(addresses) = request.addresses.as_ref().filter(|_| request.kind() == ComponentKind::Sds) {
            let mdms = self.mdm.group().members().get().apis;
            if let Some(why) =
                (RegistrationOrigin { endpoints, mdms: &mdms }).rejection_reason(&request.name, &addresses.data)
            {
                return Err(grpc_error_status::status(Reason::Invalid, why));
            }
        }
        if request.kind() == ComponentKind::Sds {
            // Only the Raft leader receives the servers' heartbeats, which reveal a duplicate server.
            self.mdm.await_leader().await?;
            // Also an introduction, so that the server does not open its devices.
            if let Some(why) = self.mdm.read_local(|state| state.verification().server_refusal(&request.version)) {
                return Err(grpc_error_status::status(Reason::Precondition, format!("sds {}: {why}", request.name)));
            }
            self.reject_duplicate_server(&request)?;
        }
        if request.introduce {
            return self.introduce(call, &request).await.map(Response::new);
        }
        if request.kind() == ComponentKind::Mdm && !self.is_member_name(&request.name) {
            let what =
                format!("{} is not a member of this cluster; add it with `pflex cluster add-node`", request.name);
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        let invalid = |why| grpc_error_status::status(Reason::Invalid, format!("{}: {why}", request.name));
        let networks = HostAddresses::parse(&request.networks).map_err(invalid)?.to_texts();
        let follows_layers = request.follows_layers && self.mdm.members().all_members_support_layers().await;
        let is_new_generation = (1..self.mdm.group().generation().get()).contains(&request.cluster_generation);
        let followed_former_mdms = is_new_generation && self.mdm.followed_former_mdms(request.followed_ms_ago);
        let is_client = request.kind() == ComponentKind::Sdc;
        let skipped = if is_client { self.skipped_registrations(call, &request).await? } else { None };
        // The API's and the Raft command's component kinds use the same numbers; the state machine rejects an invalid
        // kind.
        let body = Body::RegisterComponent(proto::RegisterComponent {
            kind: request.kind,
            name: request.name,
            process_id: request.process_id,
            addresses: request.addresses.map(convert::command_addresses),
            version: request.version,
            host: request.host.map(convert::command_host),
            registrations_seen: request.registrations_seen.max(skipped.unwrap_or(0)),
            follows_doubling: request.follows_doubling,
            follows_layers,
            followed_former_mdms,
            networks,
            devices: request
                .devices
                .into_iter()
                .map(|device| proto::OpenedDevice {
                    uuid: device.uuid,
                    incarnation: device.incarnation,
                    capacity_bytes: device.capacity_bytes,
                    device_id: device.device_id,
                    path: device.path,
                    empty: device.empty,
                    pool: device.pool,
                    pg_count: device.pg_count,
                    sorted_pool_id: device.sorted_pool_id,
                })
                .collect(),
        });
        let (revision, answer) = match call.propose(request.request, body).await {
            // The leader decides some fields for each attempt, so a retry may look like another request.
            Err(refusal) if grpc_error_status::reason(&refusal) == Some(Reason::Invalid) => {
                self.mdm.read_local(|state| earlier_registration(state, request.request?)).ok_or(refusal)?
            }
            proposed => proposed?,
        };
        let Answer::Registered(registered) = answer else { return Err(error::unexpected_result()) };
        Ok(Response::new(RegisterReply {
            cluster_id: ours.as_bytes().to_vec(),
            id: registered.id,
            device_ids: registered.device_ids,
            cluster_generation: self.mdm.read_local(|state| state.cluster().map_or(0, |c| c.generation.get())),
            revision: revision.get(),
            registrations: registered.registrations,
            recovering: self.mdm.read_local(State::is_recovering),
            awaited: false,
            devices: Vec::new(),
            removed_below: 0,
            removed_above: 0,
            other_device_ids: Vec::new(),
            knows_networks: true,
        }))
    }

    async fn topology(&self, request: Request<TopologyRequest>) -> Result<Response<TopologyReply>, Status> {
        let call = &Call::of(&request)?;
        let soft_state = self.mdm.soft_state();
        let (revision, components) =
            call.read(request.into_inner().stale, |state| convert::components(state, &soft_state)).await?;
        Ok(Response::new(TopologyReply {
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            revision: revision.get(),
            components,
        }))
    }
}

impl DiscoveryService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    /// Returns whether `name` is a Raft member. A removed MDM must not register again.
    fn is_member_name(&self, name: &str) -> bool {
        self.mdm.group().status().members.keys().any(|id| format!("mdm{id}") == name)
    }

    /// Refuses a second server that registers under the name of a live one: it is a clone or has the same
    /// configuration, and would replace the live server with older data. A restart is not delayed: the old process's
    /// heartbeat stream ends with it, and a leader that has no heartbeats yet accepts a process at the same address as
    /// the successor.
    fn reject_duplicate_server(&self, request: &RegisterRequest) -> Result<(), Status> {
        let name = request.name.as_str();
        let known = self.mdm.read_local(|state| {
            let sds = state.sds_registering_as(name)?;
            let registered = sds.registration.as_ref()?;
            let other = registered.process.as_bytes() != request.process_id.as_slice() && !registered.is_void();
            other.then(|| {
                (sds.id, sds.alive, registered.process, registered.addresses.control.clone(), state.settings())
            })
        });
        let Some((sds, alive, process, address, settings)) = known else { return Ok(()) };
        let same_address = request.addresses.as_ref().is_some_and(|own| own.control == address);
        let what = match self.mdm.liveness().process_status(&settings, sds, process) {
            ProcessStatus::Alive(silence) => format!(
                "is already active at {address} (last heartbeat {} ago), so this one is a clone or has a \
                     duplicate name; give it its own name and devices, or stop the other server first to replace \
                     it",
                format_duration(silence)
            ),
            ProcessStatus::Unknown if alive && !same_address => {
                format!("may still be active at {address}; the new MDM leader will know within seconds, so retry")
            }
            ProcessStatus::Unknown | ProcessStatus::Dead => return Ok(()),
        };
        Err(grpc_error_status::status(Reason::Precondition, format!("server {name} {what}")))
    }

    /// Returns the id and cluster of an SDS or SDC without changing the state. The SDS has not opened its devices yet;
    /// registering without them would drop it from every PG although its replicas may be intact (safety rule S2).
    async fn introduce(&self, call: &Call, request: &RegisterRequest) -> Result<RegisterReply, Status> {
        let kind = request.kind();
        let name = request.name.as_str();
        let journals = self.mdm.liveness().journals();
        let find = |state: &State| {
            let cluster = state.cluster()?;
            let generation = (cluster.generation.get(), cluster.recovering);
            // A backup does not know devices that were added after it was taken, so tell the server which device ids
            // those may have.
            let unknown =
                state.recovery().device_ids_after_the_backup().map_or((u32::MAX, 0), RangeInclusive::into_inner);
            let count = |registration: &Option<Registration>| registration.as_ref().map_or(0, |r| r.count);
            let known = match kind {
                ComponentKind::Sds => state.sds_registering_as(name).map(|sds| {
                    // After a metadata restore, a server that the backup does not know may hold the newest replicas.
                    let awaited =
                        cluster.recovering || sds.awaited || state.devices_of(sds.id).any(|device| device.awaited);
                    let devices = state.devices_of(sds.id).map(|device| {
                        // Take the device's journal position from its last heartbeat, which is newer than the one in
                        // the Raft log, if the heartbeat is from the registered incarnation.
                        let reported =
                            journals.get(&device.id).filter(|(incarnation, _)| *incarnation == device.incarnation);
                        KnownDevice {
                            uuid: device.uuid.as_bytes().to_vec(),
                            incarnation: device.incarnation.get(),
                            as_it_is: device.refused.as_ref().is_some_and(|refused| refused.use_older_files),
                            journal_groups: device
                                .journal_groups
                                .max(reported.map_or(0, |(_, journal_groups)| *journal_groups)),
                        }
                    });
                    (sds.id.get(), count(&sds.registration), awaited, devices.collect())
                }),
                ComponentKind::Sdc => {
                    let found = state.sdc_registering_as(name);
                    found.map(|sdc| (sdc.id.get(), count(&sdc.registration), false, Vec::new()))
                }
                ComponentKind::Mdm | ComponentKind::Mgmt | ComponentKind::Unspecified => None,
            };
            let sds = state.sds_registering_as(name).filter(|_| kind == ComponentKind::Sds);
            let others = state.all_devices().filter(|device| sds.is_some_and(|sds| sds.id != device.sds));
            Some((generation, unknown, known, others.map(|device| device.id.get()).collect()))
        };
        let kind = match kind {
            ComponentKind::Sds => "sds",
            ComponentKind::Sdc => "sdc",
            ComponentKind::Mdm | ComponentKind::Mgmt | ComponentKind::Unspecified => {
                return Err(grpc_error_status::status(
                    Reason::Invalid,
                    format!(
                        "{name}: only servers (SDS) and clients (SDC) can send an introduction (a request to be \
                         added to the cluster)"
                    ),
                ));
            }
        };
        // Linearizable: a stale read could miss a newly created SDS or return a removed one.
        let (revision, found) = call.read(false, find).await?;
        let ((cluster_generation, recovering), (removed_below, removed_above), known, other_device_ids) =
            found.ok_or_else(error::not_bootstrapped)?;
        let (id, registrations, awaited, devices) = known.ok_or_else(|| error::not_found(kind, name))?;
        Ok(RegisterReply {
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            id,
            device_ids: Vec::new(),
            cluster_generation,
            revision: revision.get(),
            registrations,
            recovering,
            awaited,
            devices,
            removed_below,
            removed_above,
            other_device_ids,
            knows_networks: true,
        })
    }

    /// The client's own count is no lower bound: its directory may be new, or an old copy.
    async fn skipped_registrations(&self, call: &Call, request: &RegisterRequest) -> Result<Option<u64>, Status> {
        let find = |state: &State| {
            let recovery = state.recovery();
            (recovery.may_have_forgotten_restores(), recovery.count_above_forgotten_registrations(&request.name))
        };
        let (_, (is_unsure, skipped)) = call.read(false, find).await?;
        if is_unsure { Err(awaits_first_server(&request.name)) } else { Ok(skipped) }
    }
}

/// Refuses a new client or NVMe host whose id an earlier restore of the same backup may have given to another.
pub(in crate::api) fn check_new_client(state: &State, name: &str) -> Result<(), Status> {
    let is_unsure = state.recovery().may_have_forgotten_restores() && state.sdc_by_name(name).is_none();
    if is_unsure { Err(awaits_first_server(name)) } else { Ok(()) }
}

fn awaits_first_server(client: &str) -> Status {
    let what = format!("client {client}: the cluster is being restored; wait until a server has reported");
    grpc_error_status::status(Reason::Precondition, what)
}

fn earlier_registration(state: &State, request: RequestId) -> Option<(Revision, Answer)> {
    let outcome = state.sessions().stored_outcome(ClientId(request.client_id), ClientSequence(request.sequence))?;
    let answer = outcome.result.clone().filter(|answer| matches!(answer, Answer::Registered(_)))?;
    Some((Revision(outcome.revision), answer))
}
