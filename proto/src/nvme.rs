//! The NVMe constants and identifiers on which the MDMs and the gateways must agree.

use std::{net::IpAddr, str::FromStr};

use ring::digest::{SHA256, digest};
use uuid::Uuid;

use crate::{
    ids::ClusterId,
    network::Network,
    pb::{GatewayHost, HostIdentifiers},
    powerflex_ids,
};

/// The most volumes of one NVMe host.
pub const MAX_NAMESPACES: u32 = 1_024;
/// The highest NSID. Far above the number of volumes, because a host's queued IO would reach the next user of an NSID.
pub const MAX_NSID: u32 = 16_384;
/// The most volumes that a gateway reports as lacking their key.
pub const MAX_LOCKED_VOLUMES: usize = 64;
/// The most hosts whose refusal a gateway reports.
pub const MAX_REFUSALS: usize = 64;
/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

impl HostIdentifiers {
    /// All values.
    pub const ALL: [Self; 2] = [Self::Pflex, Self::Powerflex];

    /// Returns the word for flags and lists. Programs compare it, so its spelling is fixed.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Pflex => "pflex",
            Self::Powerflex => "powerflex",
        }
    }

    /// Returns the name of a host's subsystem. NSIDs are assigned per host, even where hosts share the name.
    pub fn subsystem_nqn(self, cluster: ClusterId, host: u32) -> String {
        match self {
            Self::Pflex => uuid_nqn(derived_uuid(cluster, b"host", host.into())),
            Self::Powerflex => system_nqn(cluster),
        }
    }

    /// Returns the NGUID of a volume's namespaces.
    pub fn nguid(self, cluster: ClusterId, volume: u64) -> [u8; 16] {
        self.uuid(cluster, volume).map_or_else(|| powerflex_ids::nguid(cluster, volume).to_be_bytes(), Uuid::into_bytes)
    }

    /// Returns the UUID of a volume's namespaces. PowerFlex has none, and Linux would name the device after it.
    pub fn uuid(self, cluster: ClusterId, volume: u64) -> Option<Uuid> {
        match self {
            Self::Pflex => Some(derived_uuid(cluster, b"volume", volume)),
            Self::Powerflex => None,
        }
    }

    /// Returns the link that udev makes for a volume on an NVMe host.
    pub fn device_path(self, cluster: ClusterId, volume: u64) -> String {
        match self.uuid(cluster, volume) {
            Some(uuid) => format!("/dev/disk/by-id/nvme-uuid.{uuid}"),
            None => format!("/dev/disk/by-id/nvme-eui.{:032x}", u128::from_be_bytes(self.nguid(cluster, volume))),
        }
    }
}

impl FromStr for HostIdentifiers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|it| it.label() == text).ok_or_else(|| "expected `pflex` or `powerflex`".to_owned())
    }
}

impl GatewayHost {
    /// Returns whether the host may connect from `address`. A network that does not parse matches no address.
    pub fn admits(&self, address: IpAddr) -> bool {
        let contains = |text: &String| text.parse().is_ok_and(|network: Network| network.contains(address));
        self.networks.is_empty() || self.networks.iter().any(contains)
    }
}

/// Returns the subsystem name of all hosts with PowerFlex's identifiers.
pub fn system_nqn(cluster: ClusterId) -> String {
    uuid_nqn(derived_uuid(cluster, b"system", 0))
}

fn uuid_nqn(uuid: Uuid) -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{uuid}")
}

/// Hosts name their devices by these values, so the derivation must never change.
fn derived_uuid(cluster: ClusterId, kind: &[u8], id: u64) -> Uuid {
    let hash = digest(&SHA256, &[cluster.as_bytes(), kind, &id.to_le_bytes()].concat());
    uuid::Builder::from_custom_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")).into_uuid()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_never_change() {
        let cluster = ClusterId::from_slice(&0x0123_4567_89ab_cdef_0011_2233_4455_6677_u128.to_be_bytes()).unwrap();
        let of = |it: HostIdentifiers| [it.subsystem_nqn(cluster, 3), it.device_path(cluster, 42)];
        let own = [
            "nqn.2014-08.org.nvmexpress:uuid:29dc3347-4764-85e3-b5ba-ad3f66b40201",
            "/dev/disk/by-id/nvme-uuid.37d4f224-a847-8c09-b436-514f07b7b768",
        ];
        let shared = [
            "nqn.2014-08.org.nvmexpress:uuid:20aaeeec-867e-8607-80a9-9c22c7be28b2",
            "/dev/disk/by-id/nvme-eui.f70000000000002a64b94e6789abcdef",
        ];
        assert_eq!(HostIdentifiers::ALL.map(of), [own, shared]);
    }

    #[test]
    fn only_a_host_without_networks_is_admitted_from_anywhere() {
        let admits = |networks: &[&str]| {
            let networks = networks.iter().map(ToString::to_string).collect();
            GatewayHost { networks, ..GatewayHost::default() }.admits([192, 0, 2, 7].into())
        };
        assert!(admits(&[]) && admits(&["2001:db8::/32", "192.0.2.0/24"]));
        assert!(!admits(&["192.0.2.8/29"]) && !admits(&["damaged"]));
    }
}
