//! Follows which servers and MDMs have several networks, for this MDM's connections and for its map watchers.

use std::time::Duration;

use pflex_common::{host_addresses::HostAddresses, net::Endpoint};
use pflex_mdm_core::state::model::Registration;
use pflex_mdm_raft::RaftGroup;
use pflex_proto::pb::{NetworkEntry, NetworkTable};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped. Reads this MDM's own copy of the state, because the networks are needed to find a quorum.
pub(super) async fn follow(group: &RaftGroup) {
    let learning = async {
        loop {
            learn(group);
            tokio::time::sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = learning => {}
        () = group.tls().networks().monitor() => {}
    }
}

fn learn(group: &RaftGroup) {
    let (_, entries) = group.read_stale(|state| state.nodes().with_networks().map(|(_, it)| entry(it)).collect());
    group.tls().networks().learn(NetworkTable { entries });
}

fn entry(Registration { addresses: at, networks, .. }: &Registration) -> NetworkEntry {
    let ports = [&at.data, &at.control, &at.management, &at.raft, &at.api].into_iter();
    // A port may be configured apart from the others, such as one on the loopback.
    let own = HostAddresses::parse(networks).unwrap_or_default();
    let is_own = |port: Endpoint| own.as_slice().iter().any(|address| address.host == port.host());
    let ports = ports.filter(|port| port.parse().is_ok_and(is_own));
    NetworkEntry { ports: ports.cloned().collect(), networks: networks.clone() }
}
