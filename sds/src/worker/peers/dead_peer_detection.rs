//! This device's half of proof of death (safety rule S8): finds peers that have terminated, so that their leases need
//! not be waited out.
//!
//! A peer's incarnation has ended if a newer one has registered. It has also ended if the peer closed its connections
//! to this device, refuses new ones, and the MDM leader has observed the same. Either observation alone proves nothing:
//! a firewall may reject connections, and an exiting process may close its listener before its last connection.
//! Timeouts prove nothing.

use std::{collections::HashMap, io, time::Duration};

use pflex_common::{
    frame_io::FramesError,
    map::{DeviceInfo, Table},
    net::{Endpoint, connect_data},
    networks::Networks,
};
use pflex_proto::ids::{DeviceId, Incarnation, Member};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::links::Links;
use crate::{
    io_authorization::ConnectionId,
    replication::{Event, limits::LEASE_GRANTED},
    worker::{
        context::env::Env,
        network::connection_table::{Connections, RemoteEnd},
        pg::table::PgTable,
    },
};

/// Interval between probes of a peer that closed its connections. A process that exits cleanly closes its listener
/// last.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Capacity of the queue that tells the event loop which peers refused a connection probe, and so are dead.
const MAX_REFUSED: usize = 64;

/// Probes peer devices that closed their connections, to find out whether their process has terminated.
#[derive(Debug)]
pub(crate) struct DeadPeerDetector {
    networks: Networks,
    refusals: mpsc::Sender<Member>,
    /// Peers that are being probed to learn whether their process is dead; dropping the guard cancels the probe.
    probes: HashMap<DeviceId, (Member, DropGuard)>,
    /// Peers whose address refused a new connection, which is evidence that their process has ended.
    refused: HashMap<DeviceId, Member>,
    /// The map's devices when their earlier incarnations were last marked as dead.
    marked: Table<DeviceId, DeviceInfo>,
}

impl DeadPeerDetector {
    pub(crate) fn new(networks: Networks) -> (Self, mpsc::Receiver<Member>) {
        let (refusals, receiver) = mpsc::channel(MAX_REFUSED);
        (
            Self { networks, refusals, probes: HashMap::new(), refused: HashMap::new(), marked: Table::default() },
            receiver,
        )
    }

    /// Stops suspecting that a peer device is dead, because it has connected again.
    pub(crate) fn clear_suspicion(&mut self, env: &Env, member: Member) {
        self.probes.remove(&member.device);
        if self.refused.remove(&member.device).is_some() {
            self.publish(env);
        }
    }

    /// Tells the heartbeats of the peers that seem to have ended, until the leader has declared them down.
    fn publish(&self, env: &Env) {
        let is_up = |member: &Member| {
            let is_registered =
                env.map.devices.get(&member.device).is_some_and(|it| it.incarnation == member.incarnation);
            is_registered && env.map.is_device_up(member.device)
        };
        *env.counters.ended_peers() = self.refused.values().copied().filter(is_up).collect();
    }

    fn start_probe(&mut self, member: Member, at: Endpoint) {
        let stop = CancellationToken::new();
        let found = self.refusals.clone();
        let networks = self.networks.clone();
        let trying = stop.clone().run_until_cancelled_owned(async move {
            // Stop probing after this timeout: by then the peer's read leases have expired anyway.
            if let Ok(()) = tokio::time::timeout(LEASE_GRANTED, until_refused(&at, &networks)).await {
                // Reporting the peer that refused the probe fails only if this device is closing.
                let _ = found.send(member).await;
            }
        });
        self.probes.insert(member.device, (member, stop.drop_guard()));
        tokio::task::spawn_local(trying);
    }
}

async fn until_refused(at: &Endpoint, networks: &Networks) {
    loop {
        match connect_data(at, 0, networks).await {
            Err(error) if error.is_refused() => return,
            Ok(_) | Err(_) => tokio::time::sleep(PROBE_INTERVAL).await,
        }
    }
}

/// Returns whether a connection ended because the remote end closed it, rather than by a protocol error or a timeout.
pub(crate) fn is_closed_by_peer(error: &FramesError) -> bool {
    let FramesError::Io(error) = error else { return matches!(error, FramesError::Truncated) };
    // A TLS connection that ends without `close_notify`, as a dead process's does, yields `UnexpectedEof`.
    matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof)
}

impl DeadPeerDetector {
    /// Starts probing a peer device that closed connection `id`, because the peer may have died.
    pub(crate) fn suspect(&mut self, env: &Env, connections: &Connections, id: ConnectionId) {
        let remote = connections.get(id).map(|connection| connection.remote);
        let Some(RemoteEnd::Replication(member) | RemoteEnd::Lease(member)) = remote else { return };
        if self.probes.get(&member.device).is_some_and(|(tried, _)| *tried == member) {
            return;
        }
        let Some(at) = env.map.sds.get(&member.sds).and_then(|sds| sds.data.clone()) else { return };
        self.start_probe(member, at);
    }

    pub(crate) fn on_refused(&mut self, env: &Env, links: &Links, pgs: &mut PgTable, member: Member) {
        let tried = self.probes.remove(&member.device);
        if tried.is_some_and(|(tried, _)| tried == member) && !links.is_connected(member) {
            self.refused.insert(member.device, member);
            self.end_leases_of_dead_peers(env, pgs);
        }
    }

    /// Combines the map with this device's own probes to end the leases of dead peers.
    pub(crate) fn end_leases_of_dead_peers(&mut self, env: &Env, pgs: &mut PgTable) {
        self.publish(env);
        let mut changed = false;
        let map = &env.map;
        let news = map.devices.changed_since(&std::mem::replace(&mut self.marked, map.devices.clone()));
        for id in news.iter().chain(self.refused.keys()) {
            let Some(device) = map.devices.get(id) else { continue };
            // Earlier incarnations have ended: the device's lock lets only one process at a time open it.
            changed |= pgs.leases_mut().mark_dead(*id, Incarnation(device.incarnation.0.saturating_sub(1)));
            let proven = map.sds.get(&device.sds).is_some_and(|sds| sds.proven_dead);
            let refused = self.refused.get(id).is_some_and(|member| member.incarnation == device.incarnation);
            if proven && refused {
                tracing::info!(
                    device = %env.own.device, peer = %id,
                    "peer process has terminated; its read leases end immediately"
                );
                changed |= pgs.leases_mut().mark_dead(*id, device.incarnation);
            }
        }
        if changed {
            pgs.broadcast(|| Event::Tick { jitter: rand::random() });
        }
    }
}
