//! The service `Hosts`.

use pflex_mdm_core::{
    command::proto::{self, nvme_command::Action},
    state::State,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{self, EntityKind, RequestId, hosts_server::Hosts},
    rpc::Reply,
};
use ring::rand::{self, SystemRandom};
use tonic::{Request, Response, Status};

use super::{body, connect_command, gateways_service::GatewaysService, rows};
use crate::api::{Call, Mdm, View, cluster::component_registry::check_new_client, error};

/// Serves `Hosts`.
#[derive(Clone)]
pub(crate) struct NvmeHostsService {
    mdm: Mdm,
    gateways: GatewaysService,
}

#[tonic::async_trait]
impl Hosts for NvmeHostsService {
    async fn create(&self, request: Request<pb::CreateHostRequest>) -> Reply<pb::NvmeHost> {
        let call = &Call::of(&request)?;
        let pb::CreateHostRequest { request, name, nqn, without_authentication } = request.into_inner();
        let keys = new_keys(!without_authentication)?;
        self.create_host(call, request, proto::CreateHost { name, nqn, keys, ..Default::default() }).await
    }

    async fn create_with_options(&self, request: Request<pb::CreateHostWithOptionsRequest>) -> Reply<pb::NvmeHost> {
        let call = &Call::of(&request)?;
        let pb::CreateHostWithOptionsRequest { request, name, nqn, without_authentication, identifiers, networks } =
            request.into_inner();
        let keys = new_keys(!without_authentication)?;
        self.create_host(call, request, proto::CreateHost { name, nqn, keys, identifiers, networks, by_policy: false })
            .await
    }

    async fn create_by_policy(&self, request: Request<pb::CreateHostByPolicyRequest>) -> Reply<pb::NvmeHost> {
        let call = &Call::of(&request)?;
        let pb::CreateHostByPolicyRequest { request, name, nqn } = request.into_inner();
        self.create_host(call, request, proto::CreateHost { name, nqn, by_policy: true, ..Default::default() }).await
    }

    async fn set_networks(&self, request: Request<pb::SetHostNetworksRequest>) -> Reply<pb::NvmeHost> {
        let call = &Call::of(&request)?;
        let pb::SetHostNetworksRequest { request, name, networks } = request.into_inner();
        let name = self.client_name(&name);
        let outdated = |view: View<'_>| {
            let state = view.state();
            state.sdc_by_name(&name)?.nvme_host.as_ref().filter(|host| !host.has_options() && !networks.is_empty())?;
            self.gateways.gateway_rows(state).into_iter().find(|gateway| gateway.is_outdated)
        };
        if let Some(pb::NvmeGateway { client, .. }) = self.gateways.read_reported(call, false, outdated).await? {
            let why = format!("host {name}: gateway {client} would stop serving it; upgrade that client first");
            return Err(grpc_error_status::status(Reason::Precondition, why));
        }
        let set = proto::SetHostNetworks { name: name.clone(), networks };
        self.change_host(call, request, &name, Action::SetHostNetworks(set)).await
    }

    async fn get_policy(&self, request: Request<pb::GetHostPolicyRequest>) -> Reply<pb::HostPolicy> {
        let call = &Call::of(&request)?;
        Ok(Response::new(call.view(request.into_inner().stale, policy).await?.1))
    }

    async fn set_policy(&self, request: Request<pb::SetHostPolicyRequest>) -> Reply<pb::HostPolicy> {
        let call = &Call::of(&request)?;
        let pb::SetHostPolicyRequest { request, networks } = request.into_inner();
        call.propose_once(request, body(Action::SetHostPolicy(proto::SetHostPolicy { networks }))).await?;
        Ok(Response::new(call.view_local(policy)))
    }

    async fn set_authentication(&self, request: Request<pb::SetHostAuthenticationRequest>) -> Reply<pb::NvmeHost> {
        let call = &Call::of(&request)?;
        let pb::SetHostAuthenticationRequest { request, name, required } = request.into_inner();
        let name = self.client_name(&name);
        let set = proto::SetHostKeys { name: name.clone(), keys: new_keys(required)? };
        self.change_host(call, request, &name, Action::SetHostKeys(set)).await
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListHostsReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let list = |view: View<'_>| {
            let state = view.state();
            let mut hosts = self.gateways.host_rows(state, &state.resolve(EntityKind::Sdc, &name));

            hosts.retain(|host| view.entity(EntityKind::Sdc, &host.name).is_some());
            let is_seen = |it: &pb::HostNamespace| !view.is_partial() || view.volume(&it.volume).is_some();
            hosts.iter_mut().for_each(|host| host.namespaces.retain(is_seen));
            hosts
        };
        let hosts = self.gateways.read_reported(call, stale, list).await?;
        if hosts.is_empty() && !name.is_empty() {
            return Err(error::not_found("host", &name));
        }
        Ok(Response::new(pb::ListHostsReply { hosts }))
    }

    async fn get_connection(&self, request: Request<pb::GetHostConnectionRequest>) -> Reply<pb::HostConnection> {
        let call = &Call::of(&request)?;
        let name = self.client_name(&request.into_inner().name);
        let connection = |state: &State| {
            let host = state.nvme().all_hosts().find(|(sdc, _)| sdc.name == name);
            let (sdc, host) = host.ok_or_else(|| error::not_found("host", &name))?;
            let refusal = |why: &str| grpc_error_status::status(Reason::Precondition, format!("host {name}: {why}"));
            let mut gateways = self.gateways.gateway_rows(state);
            if let Some(why) = rows::host_problem(state, sdc, host).or_else(|| rows::unserved(gateways.iter(), host)) {
                return Err(refusal(&why));
            }
            gateways.retain(|gateway| rows::serves(gateway, host));
            connect_command::build(&host.nqn, state.nvme().host_keys(sdc.id), &gateways)
                .ok_or_else(|| refusal("the cluster has no gateway; run `pflex gateway enable CLIENT`"))
        };
        call.read(false, connection).await?.1.map(Response::new)
    }

    async fn enable_gateway(&self, request: Request<pb::EnableGatewayRequest>) -> Reply<pb::NvmeGateway> {
        let call = &Call::of(&request)?;
        let pb::EnableGatewayRequest { request, client, address, discovery_port } = request.into_inner();
        let client = self.client_name(&client);
        let enable = proto::EnableGateway { client: client.clone(), address, discovery_port };
        call.propose_once(request, body(Action::EnableGateway(enable))).await?;
        let row =
            self.mdm.read_local(|state| self.gateways.gateway_rows(state).into_iter().find(|row| row.client == client));
        // A reported problem is that of the previous address.
        row.map(|row| Response::new(pb::NvmeGateway { problem: String::new(), ..row }))
            .ok_or_else(|| error::not_found("gateway", &client))
    }

    async fn disable_gateway(&self, request: Request<pb::DisableGatewayRequest>) -> Reply<pb::DeleteReply> {
        let call = &Call::of(&request)?;
        let pb::DisableGatewayRequest { request, client } = request.into_inner();
        call.propose_once(request, body(Action::DisableGateway(self.client_name(&client)))).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }

    async fn list_gateways(&self, request: Request<pb::ListRequest>) -> Reply<pb::ListGatewaysReply> {
        let call = &Call::of(&request)?;
        let pb::ListRequest { stale, name, .. } = request.into_inner();
        let mut gateways =
            self.gateways.read_reported(call, stale, |view| self.gateways.gateway_rows(view.state())).await?;
        let client = self.client_name(&name);
        gateways.retain(|row| name.is_empty() || row.client == client);
        if gateways.is_empty() && !name.is_empty() {
            return Err(error::not_found("gateway", &name));
        }
        Ok(Response::new(pb::ListGatewaysReply { gateways }))
    }
}

impl NvmeHostsService {
    pub(in crate::api) fn new(mdm: &Mdm, gateways: &GatewaysService) -> Self {
        Self { mdm: mdm.clone(), gateways: gateways.clone() }
    }

    async fn create_host(
        &self,
        call: &Call,
        request: Option<RequestId>,
        create: proto::CreateHost,
    ) -> Reply<pb::NvmeHost> {
        let name = create.name.clone();
        let nqn = create.nqn.clone();
        self.mdm.read_local(|state| check_new_client(state, &name))?;
        // Each attempt has new keys.
        call.propose_measured(request, body(Action::CreateHost(create))).await?;
        let row =
            self.mdm.read_local(|state| self.gateways.host_rows(state, &state.nvme().host_by_nqn(&nqn)?.0.name).pop());
        row.map(Response::new).ok_or_else(|| error::not_found("host", &name))
    }

    async fn change_host(
        &self,
        call: &Call,
        request: Option<RequestId>,
        name: &str,
        action: Action,
    ) -> Reply<pb::NvmeHost> {
        // Each attempt has new keys.
        call.propose_measured(request, body(action)).await?;
        let row = self.mdm.read_local(|state| self.gateways.host_rows(state, name).pop());
        row.map(Response::new).ok_or_else(|| error::not_found("host", name))
    }

    fn client_name(&self, name_or_id: &str) -> String {
        self.mdm.read_local(|state| state.resolve(EntityKind::Sdc, name_or_id))
    }
}

fn policy(view: View<'_>) -> pb::HostPolicy {
    let state = view.state();

    let differing_hosts = state
        .nvme()
        .hosts_differing_from_policy()
        .filter(|sdc| view.sees(&sdc.project))
        .map(|sdc| sdc.name.clone())
        .collect();
    pb::HostPolicy { networks: state.nvme().host_policy().to_vec(), differing_hosts }
}

fn new_keys(is_required: bool) -> Result<Option<proto::HostKeys>, Status> {
    let failed = |_| grpc_error_status::status(Reason::Internal, "the system random number generator failed");
    let key = || rand::generate::<[u8; 32]>(&SystemRandom::new()).map(|key| key.expose().to_vec()).map_err(failed);
    is_required.then(|| Ok(proto::HostKeys { host_key: key()?, controller_key: key()? })).transpose()
}
