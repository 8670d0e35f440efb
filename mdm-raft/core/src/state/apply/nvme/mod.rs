//! The commands for NVMe hosts and gateways, and how hosts follow changes to mappings and clients.

mod gateways;
mod hosts;

use pflex_proto::ids::SdcId;

use super::{Context, Effect, audit::AuditEvent, validate};
use crate::{
    command::proto::{self, nvme_command::Action},
    state::State,
};

impl State {
    pub(super) fn apply_nvme(&mut self, context: Context, command: &proto::NvmeCommand) -> Effect {
        match command.action.as_ref().ok_or_else(|| validate::invalid("host", "the command is empty"))? {
            Action::CreateHost(create) => self.create_host(create),
            Action::SetHostKeys(set) => self.set_host_keys(set),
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
        for (id, ..) in self.sdcs.changes().filter(|(.., now)| now.is_none()) {
            self.host_secrets.remove(id.get().into());
        }
    }

    pub(super) fn nvme_event(&self, command: &proto::NvmeCommand) -> Option<AuditEvent> {
        let authentication = |keys: &Option<_>| if keys.is_some() { "new secrets" } else { "no authentication" };
        Some(match command.action.as_ref()? {
            Action::CreateHost(proto::CreateHost { name, nqn, keys }) => {
                let what = format!("created with the NQN {nqn} and {}", authentication(keys));
                AuditEvent::new("host.create", format!("sdc {name}"), what)
            }
            Action::SetHostKeys(proto::SetHostKeys { name, keys }) => {
                let what = format!("connects with {}", authentication(keys));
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
                let (host, volume) = (self.sdc(SdcId(retire.host_id))?, self.name_of_volume(retire.volume_id.into()));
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
                let (host, gateway) = (self.sdc(SdcId(claim.host_id))?, self.sdc(SdcId(claim.gateway_id))?);
                let what = format!("does its IO through gateway {}", gateway.name);
                AuditEvent::new("host.switch-path", format!("sdc {}", host.name), what)
            }
        })
    }
}
