//! The NVMe constants on which the MDMs and the gateways must agree.

/// The most volumes of one NVMe host.
pub const MAX_NAMESPACES: u32 = 1_024;
/// The highest NSID. Far above the number of volumes, because a host's queued IO would reach the next user of an NSID.
pub const MAX_NSID: u32 = 16_384;
/// The well-known name of the discovery subsystem.
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
