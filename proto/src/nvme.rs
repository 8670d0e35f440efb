//! The NVMe constants and identifiers on which the MDMs and the gateways must agree.

use ring::digest::{SHA256, digest};
use uuid::Uuid;

use crate::ids::ClusterId;

/// The most volumes of one NVMe host.
pub const MAX_NAMESPACES: u32 = 1_024;
/// The highest NSID. Far above the number of volumes, because a host's queued IO would reach the next user of an NSID.
pub const MAX_NSID: u32 = 16_384;
/// The most volumes that a gateway reports as lacking their key.
pub const MAX_LOCKED_VOLUMES: usize = 64;
/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";

/// Each host has a subsystem of its own, within which its NSIDs and controller ids are unique.
pub fn subsystem_nqn(cluster: ClusterId, host: u32) -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", derived_uuid(cluster, b"host", host.into()))
}

/// Returns the UUID of a volume's namespaces.
pub fn namespace_uuid(cluster: ClusterId, volume: u64) -> Uuid {
    derived_uuid(cluster, b"volume", volume)
}

/// Returns the link that udev makes for a volume on an NVMe host.
pub fn device_path(cluster: ClusterId, volume: u64) -> String {
    format!("/dev/disk/by-id/nvme-uuid.{}", namespace_uuid(cluster, volume))
}

/// Hosts name their devices by these values, so the derivation must never change.
fn derived_uuid(cluster: ClusterId, kind: &[u8], id: u64) -> Uuid {
    let hash = digest(&SHA256, &[cluster.as_bytes(), kind, &id.to_le_bytes()].concat());
    uuid::Builder::from_custom_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")).into_uuid()
}
