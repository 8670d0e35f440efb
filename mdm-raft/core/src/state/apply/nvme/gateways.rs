//! Enables gateways, and records which one does a host's IO (safety rule S28).

use std::net::{IpAddr, SocketAddr};

use pflex_proto::ids::{SdcId, VolumeId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, done, validate},
        feature,
        limits::{MAX_CLAIMS, MAX_GATEWAYS},
        model::{HostClaim, NvmeGateway, Sdc, Volume},
    },
};

const DEFAULT_PORT: u16 = 4420;
const DEFAULT_DISCOVERY_PORT: u16 = 8009;

impl feature::Nvme {
    pub(super) fn enable_gateway(&mut self, enable: &proto::EnableGateway) -> Effect {
        let sdc = self.named_sdc(&enable.client)?;
        let object = format!("gateway {}", sdc.name);
        if sdc.nvme_host.is_some() {
            return Err(validate::invalid(object, "it is an NVMe host; a gateway is a client that runs `pflex sdc`"));
        }
        self.projects().check_may_serve_all(sdc.id)?;
        let Some(address) = address_of(sdc, &enable.address) else {
            return Err(validate::invalid(object, "give --address with the IP address at which hosts reach it"));
        };
        let discovery_port = match u16::try_from(enable.discovery_port) {
            Ok(0) => DEFAULT_DISCOVERY_PORT,
            Ok(port) => port,
            Err(_) => return Err(validate::invalid(object, "the discovery port is above 65535")),
        };
        let ports = [address.port(), discovery_port];
        let others: Vec<_> = self.all_gateways().filter(|(other, _)| other.id != sdc.id).collect();
        let collides = |gateway: &NvmeGateway| {
            gateway.address.parse().is_ok_and(|other: SocketAddr| {
                let is_taken = |port: &u16| *port == other.port() || u32::from(*port) == gateway.discovery_port;
                other.ip() == address.ip() && ports.iter().any(is_taken)
            })
        };
        if let Some((other, _)) = others.iter().find(|(_, gateway)| collides(gateway)) {
            let what = format!(
                "gateway {} has this address and one of its ports; give another --address or --discovery-port",
                other.name
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let unused = (0..MAX_GATEWAYS as u32).find(|index| others.iter().all(|(_, other)| other.index != *index));
        let index = sdc.nvme_gateway.as_ref().map(|gateway| gateway.index).or(unused);
        let index = index.ok_or_else(|| validate::limit(object, MAX_GATEWAYS, "NVMe gateways"))?;
        let gateway = NvmeGateway { index, address: address.to_string(), discovery_port: discovery_port.into() };
        let id = sdc.id;
        self.update::<Sdc>(id, |sdc| sdc.nvme_gateway = Some(gateway));
        done(id.get())
    }

    pub(super) fn disable_gateway(&mut self, client: &str) -> Effect {
        let gateway = self.sdc_by_name(client).filter(|sdc| sdc.nvme_gateway.is_some());
        let id = gateway.ok_or_else(|| validate::not_found("gateway", client))?.id;
        self.update::<Sdc>(id, |sdc| sdc.nvme_gateway = None);
        done(id.get())
    }

    pub(super) fn claim_host(&mut self, context: Context, claim: &proto::ClaimHost) -> Effect {
        let id = SdcId(claim.host_id);
        let object = format!("host #{}", claim.host_id);
        // The servers' catalogs may still raise the count of claims.
        self.topology().check_not_recovering(&object)?;
        validate::process(&object, &claim.process_id)?;
        let refuse = |what| Err(CommandRejection::new(ErrorCode::Precondition, &object, what));
        let Some(host) = self.host(id) else { return refuse("there is no such host") };
        if !self.is_approved_gateway(SdcId(claim.gateway_id)) {
            return refuse("the caller is not an approved gateway");
        }
        if host.claim.as_ref().is_some_and(|it| it.gateway_id == claim.gateway_id && it.process == claim.process_id) {
            return done(id.get());
        }
        if host.claims >= MAX_CLAIMS {
            return refuse("it has changed its path too often; remove it, and create it again");
        }
        let process = claim.process_id.clone();
        let revision = context.revision.get();
        self.replace_claim(id, Some(HostClaim { gateway_id: claim.gateway_id, process, revision }));
        if self.has_attributes() {
            self.update_host(id, |host| host.is_connected = claim.reports_disconnects.then_some(true));
        }
        done(id.get())
    }

    pub(super) fn set_host_connected(&mut self, set: &proto::SetHostConnected) -> Effect {
        let id = SdcId(set.host_id);
        let is_connected = Some(set.is_connected);
        if self.host(id).is_some_and(|host| host.claims == set.claims && host.is_connected != is_connected) {
            self.update_host(id, |host| host.is_connected = is_connected);
        }
        done(id.get())
    }

    pub(super) fn release_claims_of_former_gateways(&mut self) {
        if !self.sdcs.changes().any(|(_, before, _)| before.is_some_and(|sdc| sdc.nvme_gateway.is_some())) {
            return;
        }
        let claims = self.all_hosts().filter_map(|(sdc, host)| Some((sdc.id, host.claim.as_ref()?.gateway_id)));
        let orphaned: Vec<_> = claims.filter(|(_, gateway)| !self.is_approved_gateway(SdcId(*gateway))).collect();
        orphaned.into_iter().for_each(|(host, _)| self.replace_claim(host, None));
    }

    /// Revokes the IO tokens of all the host's volumes. Their other clients get new ones at once.
    fn replace_claim(&mut self, id: SdcId, claim: Option<HostClaim>) {
        let volumes: Vec<u64> = self.host(id).iter().flat_map(|host| host.namespaces.values()).copied().collect();
        for volume in volumes {
            self.update::<Volume>(VolumeId(volume), |volume| volume.epoch = volume.epoch.next());
        }
        self.update_host(id, |host| (host.claims, host.claim) = (host.claims + 1, claim));
    }
}

/// A discovery log has only IP addresses, so a host name does not do.
fn address_of(sdc: &Sdc, given: &str) -> Option<SocketAddr> {
    let address = match given {
        "" => {
            SocketAddr::new(sdc.registration.as_ref()?.addresses.control.parse::<SocketAddr>().ok()?.ip(), DEFAULT_PORT)
        }
        _ => given.parse().or_else(|_| given.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DEFAULT_PORT))).ok()?,
    };
    (!address.ip().is_unspecified() && address.port() != 0).then_some(address)
}
