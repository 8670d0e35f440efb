//! The CSI Identity service, which both plugins serve.

use pflex_proto::rpc::Reply;
use tonic::{Request, Response};

use crate::pb::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    PluginCapability, ProbeRequest, ProbeResponse, identity_server,
    plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion},
};

/// The specification's limit on the length of a driver's name.
const MAX_NAME_BYTES: usize = 63;

/// Describes the driver as a whole: the specification demands the same answers from every plugin.
#[derive(Debug)]
pub(crate) struct Identity {
    name: String,
}

impl Identity {
    /// Fails if the specification does not allow `name`.
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
        let is_label = |label: &str| {
            label.starts_with(is_alphanumeric)
                && label.ends_with(is_alphanumeric)
                && label.chars().all(|c| is_alphanumeric(c) || c == '-')
        };
        if name.len() > MAX_NAME_BYTES || !name.split('.').all(is_label) {
            let rule = format!("a domain name of at most {MAX_NAME_BYTES} characters, like csi.pflex.io");
            return Err(format!("driver name {name:?} is invalid; it must be {rule}"));
        }
        Ok(Self { name: name.to_owned() })
    }
}

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<GetPluginInfoRequest>) -> Reply<GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(GetPluginInfoResponse { name: self.name.clone(), vendor_version }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<GetPluginCapabilitiesRequest>,
    ) -> Reply<GetPluginCapabilitiesResponse> {
        let capabilities = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::Service(Service { r#type: service::Type::GroupControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        let capabilities = capabilities.map(|kind| PluginCapability { r#type: Some(kind) }).into();
        Ok(Response::new(GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Does not check the cluster: a failed probe restarts containers, which cannot end an outage.
    async fn probe(&self, _: Request<ProbeRequest>) -> Reply<ProbeResponse> {
        Ok(Response::new(ProbeResponse { ready: Some(true) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_name_is_a_short_domain_name() {
        for name in ["csi.pflex.io", "second-1.csi.pflex.io", "x", &"x".repeat(63)] {
            assert!(Identity::new(name).is_ok(), "{name}");
        }
        for name in ["", "-a", "a-", ".a", "a..b", "a.-b", "a_b", "a/b", "é", &"x".repeat(64)] {
            assert!(Identity::new(name).is_err(), "{name}");
        }
    }
}
