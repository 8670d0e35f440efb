//! Nemeses that kill or pause processes, or break the links between them.

mod bad_link;
pub(super) mod network;
mod overlap;
mod process;

use std::sync::OnceLock;

use super::{
    NemesisKind,
    steps::{self, kind},
};
use crate::network::Network;

pub(super) const KINDS: &[NemesisKind] = &[
    kind!("kill-leader", process::kill_leader, needs_hosts: false, "kills the MDM leader"),
    kind!("pause-leader", process::pause_leader, needs_hosts: false, "freezes the MDM leader"),
    kind!("pause-follower", process::pause_follower, needs_hosts: false, "freezes an MDM until all views show that"),
    kind!("kill-majority", process::kill_majority, needs_hosts: false, "ends the quorum until all views show that"),
    kind!("kill-server", process::kill_server, needs_hosts: false, "kills a storage server"),
    kind!("kill-leader-host", process::kill_leader_host, needs_hosts: false, "kills the MDM leader and a server"),
    kind!("pause-server", process::pause_server, needs_hosts: false, "freezes a storage server"),
    kind!("kill", process::kill, needs_hosts: false, "kills a server, a client, a minority of MDMs, or several"),
    kind!("pause", process::pause, needs_hosts: false, "freezes a server, a client, a minority of MDMs, or several"),
    kind!("kill-all", process::kill_all, needs_hosts: false, "kills all processes at once"),
    kind!("partition", network::partition, needs_hosts: true, "drops, rejects or loses packets on random links"),
    kind!("partition-leader", network::partition_leader, needs_hosts: true, "drops the MDM leader's packets"),
    kind!("reject-leader", network::reject_leader, needs_hosts: true, "makes a live leader look dead to its followers"),
    kind!("bad-link", bad_link::round, needs_hosts: true, "breaks one follower's link, which must cause no election"),
    kind!("large-packets", network::large_packets, needs_hosts: true, "drops a host's large packets (MTU black hole)"),
    kind!("overlap", overlap::round, needs_hosts: true, "overlaps a partition with three kills or freezes"),
];

pub(super) const UNPLUG: NemesisKind =
    kind!("unplug-leader-host", process::unplug_leader_host, needs_hosts: true, "silences the MDM leader and a server");

/// Returns why this machine or user cannot give each process its own host, if so.
pub fn hosts_unavailable() -> Option<String> {
    static REASON: OnceLock<Option<String>> = OnceLock::new();
    let reason = |error| match rustix::process::geteuid().is_root() {
        true => format!("it needs network namespaces and nftables ({error})").replace('\n', "; "),
        false => "it needs root".to_owned(),
    };
    REASON.get_or_init(|| Network::is_allowed().err().map(reason)).clone()
}
