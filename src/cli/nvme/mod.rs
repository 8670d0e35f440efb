//! The commands of NVMe/TCP: `pflex host` and `pflex gateway`.

pub(super) mod gateway;
pub(super) mod host;
pub(super) mod paths;
mod policy;

use pflex_proto::network::Network;

/// Whether a client is an NVMe host, which has no daemon to ask.
pub(super) fn is_host(sdc: &pflex_proto::pb::Sdc) -> bool {
    sdc.nvme.is_some_and(|role| role.is_host)
}

/// Returns networks as the MDM stores them.
fn texts(networks: &[Network]) -> Vec<String> {
    networks.iter().collect::<std::collections::BTreeSet<_>>().into_iter().map(Network::to_string).collect()
}
