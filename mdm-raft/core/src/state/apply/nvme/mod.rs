//! The commands for NVMe hosts and gateways, and how hosts follow changes to mappings and clients.

mod gateways;
mod hosts;
mod options;

use pflex_proto::{
    ids::SdcId,
    pb::{EntityKind, HostIdentifiers},
};

use super::{Context, Effect, audit::AuditEvent, validate};
use crate::{
    command::proto::{self, nvme_command::Action},
    state::{feature, model::HostSecrets},
};

impl feature::Nvme {
    pub(super) fn apply_nvme(&mut self, context: Context, command: &proto::NvmeCommand) -> Effect {
        match command.action.as_ref().ok_or_else(|| validate::invalid("host", "the command is empty"))? {
            Action::CreateHost(create) => self.create_host(create),
            Action::SetHostKeys(set) => self.set_host_keys(set),
            Action::SetHostNetworks(set) => self.set_host_networks(set),
            Action::SetHostPolicy(set) => self.set_host_policy(set),
            Action::EnableGateway(enable) => self.enable_gateway(enable),
            Action::DisableGateway(client) => self.disable_gateway(client),
            Action::ClaimHost(claim) => self.claim_host(context, claim),
            Action::SetHostConnected(set) => self.set_host_connected(set),
            Action::RetireNamespace(retire) => self.retire_namespace(retire),
        }
    }

    pub(super) fn follow_nvme(&mut self) {
        self.assign_namespaces();
        self.release_claims_of_former_gateways();
        self.remember_removed_hosts();
        let removed: Vec<_> = self.sdcs.changes().filter(|(.., now)| now.is_none()).map(|(id, ..)| id).collect();
        for id in removed {
            self.remove::<HostSecrets>(id.get().into());
        }
    }

    pub(super) fn nvme_event(&self, command: &proto::NvmeCommand) -> Option<AuditEvent> {
        let authentication = |has_keys| if has_keys { "new secrets" } else { "no authentication" };
        let origin = |networks: &[String]| match networks {
            [] => "connects from any network".to_owned(),
            _ => format!("connects only from {}", networks.join(", ")),
        };
        Some(match command.action.as_ref()? {
            Action::CreateHost(proto::CreateHost { nqn, .. }) => {
                let (sdc, host) = self.host_by_nqn(nqn)?;
                let mut what =
                    format!("created with the NQN {nqn} and {}", authentication(host.requires_authentication));
                if host.identifiers() == HostIdentifiers::Powerflex {
                    what += "; has PowerFlex's identifiers";
                }
                if !host.networks.is_empty() {
                    what += &format!("; {}", origin(&host.networks));
                }
                AuditEvent::new("host.create", format!("sdc {}", sdc.name), what)
            }
            Action::SetHostNetworks(set) => {
                let host = self.sdc_by_name(&set.name)?.nvme_host.as_ref()?;
                AuditEvent::new("host.set-networks", format!("sdc {}", set.name), origin(&host.networks))
            }
            Action::SetHostPolicy(_) => {
                let what = match self.host_policy() {
                    [] => "turned the host policy off".to_owned(),
                    networks => format!("operators may create hosts without secrets in {}", networks.join(", ")),
                };
                AuditEvent::new("host.set-policy", "settings", what)
            }
            Action::SetHostKeys(proto::SetHostKeys { name, keys }) => {
                let what = format!("connects with {}", authentication(keys.is_some()));
                AuditEvent::new("host.set-authentication", format!("sdc {name}"), what)
            }
            Action::EnableGateway(enable) => {
                let gateway = self.sdc_by_name(&enable.client)?.nvme_gateway.as_ref()?;
                let what = format!("is an NVMe gateway at {}", gateway.address);
                AuditEvent::new("gateway.enable", format!("sdc {}", enable.client), what)
            }
            Action::DisableGateway(client) => {
                AuditEvent::new("gateway.disable", format!("sdc {client}"), "is no longer an NVMe gateway")
            }
            Action::RetireNamespace(retire) => {
                let host = self.sdc(SdcId(retire.host_id))?;
                let volume = self.projects().name_for(&host.project, EntityKind::Volume, retire.volume_id);
                let what =
                    format!("is cut off, so volume {volume} gets a new namespace id, which its old IO cannot reach");
                AuditEvent::new("host.retire-namespace", format!("sdc {}", host.name), what)
            }
            Action::SetHostConnected(set) => {
                let host = self.sdcs.changes().next()?.2.filter(|_| !set.is_connected)?;
                AuditEvent::new("host.disconnect", format!("sdc {}", host.name), "has disconnected in order")
            }
            Action::ClaimHost(claim) => {
                self.sdcs.changes().next()?;
                let host = self.sdc(SdcId(claim.host_id))?;
                let gateway = self.sdc(SdcId(claim.gateway_id))?;
                let what = format!(
                    "does its IO through gateway {}",
                    self.projects().name_for(&host.project, EntityKind::Sdc, gateway.id.get())
                );
                AuditEvent::new("host.switch-path", format!("sdc {}", host.name), what)
            }
        })
    }
}
