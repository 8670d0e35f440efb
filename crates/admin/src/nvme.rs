//! NVMe hosts and their gateways.

use pflex_proto::{
    id_in_place_of_name::id_of,
    pb::{ListRequest, NvmeGateway},
};

use crate::{Admin, MdmError, mdm_read};

operations! {
    create_host = Hosts.create(CreateHostRequest) -> NvmeHost;
    create_host_with_options = Hosts.create_with_options(CreateHostWithOptionsRequest) -> NvmeHost;
    create_host_by_policy = Hosts.create_by_policy(CreateHostByPolicyRequest) -> NvmeHost;
    set_host_networks = Hosts.set_networks(SetHostNetworksRequest) -> NvmeHost;
    set_host_authentication = Hosts.set_authentication(SetHostAuthenticationRequest) -> NvmeHost;
    set_host_policy = Hosts.set_policy(SetHostPolicyRequest) -> HostPolicy;
    enable_gateway = Hosts.enable_gateway(EnableGatewayRequest) -> NvmeGateway;
    disable_gateway = Hosts.disable_gateway(DisableGatewayRequest) -> DeleteReply;
}

impl Admin {
    /// Warns about the hosts that lose a path when `client`, a name or `id:N`, stops being a gateway.
    pub async fn lost_paths(&self, client: &str) -> Result<Vec<String>, MdmError> {
        let mut gateways = mdm_read!(self, Hosts.list_gateways(ListRequest::default()))?.gateways.into_iter();
        let Some(NvmeGateway { client, connected_hosts: count @ 1.., .. }) =
            gateways.find(|gateway| gateway.client == client || id_of(client) == Some(gateway.sdc_id.into()))
        else {
            return Ok(Vec::new());
        };
        let mut warnings = vec![format!("{client} is a gateway; NVMe hosts that lose a path: {count}")];
        for host in mdm_read!(self, Hosts.list(ListRequest::default()))?.hosts {
            if host.connected_gateways == [client.as_str()] {
                warnings.push(format!("{client} is the only path of host {}, whose IO will wait", host.name));
            }
        }
        Ok(warnings)
    }
}
