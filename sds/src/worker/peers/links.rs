//! Connections between devices that share PGs. Each pair has one link for replication and one for leases, dialed by the
//! device with the lower id and used in both directions. During a volume move, each device of the source pool also
//! dials each device of the target pool.

use std::{collections::HashMap, sync::atomic::Ordering};

use bytes::BytesMut;
use pflex_common::{
    fast_map::FastMap,
    frame_io::Frame,
    map::ClusterMap,
    net::{Endpoint, TlsContext, data_connection::DataStream},
    telemetry::trace::Context,
};
use pflex_proto::{
    frame::FrameKind,
    ids::{ClusterId, DeviceId, Incarnation, Member, SdsId},
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    dead_peer_detection::DeadPeerDetector,
    dialer::{Dialer, LinkKind, LinkUp, Presence},
    lease_renewal::LeaseRenewal,
};
use crate::{
    checksummed_payload::Payload,
    io_authorization::ConnectionId,
    replication::{Body, Event, Message},
    store::Store,
    worker::{
        context::{commands::Report, env::Env},
        network::{
            connection_table::{Connections, RemoteEnd},
            socket::copied_if_small,
            wire,
        },
        pacing::resync_throttle::ResyncThrottle,
        pg::{replica::LocalReplica, table::PgTable},
    },
};

/// Capacity of the queue of newly established links that wait for the event loop.
const MAX_LINK_EVENTS: usize = 64;

/// The devices being dialed.
type Dialing = HashMap<DeviceId, Dialed>;

/// The tasks that dial one device. They end when this is dropped.
#[derive(Debug)]
struct Dialed {
    address: (SdsId, Endpoint),
    presence: watch::Sender<Presence>,
    _stop: DropGuard,
}

/// The connections to peer devices that are up, and the tasks that dial them.
#[derive(Debug)]
pub(crate) struct Links {
    cluster: ClusterId,
    own: Member,
    tls: TlsContext,
    up: mpsc::Sender<LinkUp>,
    dialing: Dialing,
    dialing_targets: Dialing,
    targets: HashMap<DeviceId, ConnectionId>,
    replication: FastMap<DeviceId, (Member, ConnectionId)>,
    leases: FastMap<DeviceId, (Member, ConnectionId)>,
    /// In the simulator, messages to other replicas are collected here instead of being sent.
    #[cfg(test)]
    pub(crate) tap: Option<Vec<Message<Payload>>>,
}

impl Links {
    pub(crate) fn new(cluster: ClusterId, own: Member, tls: TlsContext) -> (Self, mpsc::Receiver<LinkUp>) {
        let (up, receiver) = mpsc::channel(MAX_LINK_EVENTS);
        let links = Self {
            cluster,
            own,
            tls,
            up,
            dialing: HashMap::new(),
            dialing_targets: HashMap::new(),
            targets: HashMap::new(),
            replication: FastMap::default(),
            leases: FastMap::default(),
            #[cfg(test)]
            tap: None,
        };
        (links, receiver)
    }

    /// Keeps dialing exactly those of `peers` whose id is higher than this device's.
    pub(crate) fn dial(&mut self, peers: &HashMap<DeviceId, (SdsId, Endpoint)>, map: &ClusterMap) {
        let higher = peers.iter().filter(|(device, _)| **device > self.own.device);
        let before = std::mem::take(&mut self.dialing);
        self.dialing = self.redial(before, higher, &[LinkKind::Replication, LinkKind::Lease], map);
    }

    /// Keeps dialing exactly these targets of volume moves. Returns the connections to former targets, for the caller
    /// to close.
    pub(crate) fn dial_targets(
        &mut self,
        targets: &HashMap<DeviceId, (SdsId, Endpoint)>,
        map: &ClusterMap,
    ) -> Vec<ConnectionId> {
        let before = std::mem::take(&mut self.dialing_targets);
        self.dialing_targets = self.redial(before, targets.iter(), &[LinkKind::Move], map);
        self.targets.iter().filter(|(device, _)| !targets.contains_key(device)).map(|(_, id)| *id).collect()
    }

    /// Returns the connection that carries volume move data to `device`.
    pub(crate) fn target(&self, device: DeviceId) -> Option<ConnectionId> {
        self.targets.get(&device).copied()
    }

    /// Keeps the dial tasks whose device and address are unchanged, starts the missing ones, and ends the rest.
    fn redial<'a>(
        &self,
        mut before: Dialing,
        wanted: impl Iterator<Item = (&'a DeviceId, &'a (SdsId, Endpoint))>,
        purposes: &[LinkKind],
        map: &ClusterMap,
    ) -> Dialing {
        let mut dialing = Dialing::new();
        for (device, address @ (sds, endpoint)) in wanted {
            let now = map.devices.get(device).map(|it| it.incarnation).filter(|_| map.is_device_up(*device));
            if let Some(dialed) = before.remove(device).filter(|dialed| dialed.address == *address) {
                dialed.presence.send_if_modified(|presence| std::mem::replace(presence, now) != now);
                dialing.insert(*device, dialed);
                continue;
            }
            let stop = CancellationToken::new();
            let presence = watch::Sender::new(now);
            for kind in purposes.iter().copied() {
                let dialer = Dialer {
                    cluster: self.cluster,
                    own: self.own,
                    device: *device,
                    sds: *sds,
                    endpoint: endpoint.clone(),
                    tls: self.tls.clone(),
                    kind,
                    up: self.up.clone(),
                };
                tokio::task::spawn_local(stop.clone().run_until_cancelled_owned(dialer.run(presence.subscribe())));
            }
            dialing.insert(*device, Dialed { address: address.clone(), presence, _stop: stop.drop_guard() });
        }
        dialing
    }

    pub(crate) fn stop(&mut self) {
        self.dialing.clear();
        self.dialing_targets.clear();
    }

    /// Returns the replication connection to this incarnation of a peer.
    pub(crate) fn replication_to(&self, member: Member) -> Option<ConnectionId> {
        self.replication.get(&member.device).filter(|(known, _)| *known == member).map(|(_, id)| *id)
    }

    /// Returns whether any connection to this incarnation of a peer is up.
    pub(crate) fn is_connected(&self, member: Member) -> bool {
        let is_it = |link: Option<&(Member, ConnectionId)>| link.is_some_and(|(known, _)| *known == member);
        is_it(self.replication.get(&member.device)) || is_it(self.leases.get(&member.device))
    }

    pub(crate) fn connected(&self) -> impl Iterator<Item = Member> + '_ {
        self.replication.values().map(|(member, _)| *member)
    }

    pub(crate) fn replication_links(&self) -> impl Iterator<Item = (Member, ConnectionId)> {
        self.replication.values().copied()
    }

    pub(crate) fn lease_links(&self) -> Vec<(Member, ConnectionId)> {
        self.leases.values().copied().collect()
    }

    /// Removes a closed replication link. Returns whether it was the peer's current link.
    pub(crate) fn replication_down(&mut self, member: Member, id: ConnectionId) -> bool {
        let present = self.replication.get(&member.device).is_some_and(|(_, known)| *known == id);
        if present {
            self.replication.remove(&member.device);
        }
        present
    }

    pub(crate) fn lease_down(&mut self, member: Member, id: ConnectionId) {
        if self.leases.get(&member.device).is_some_and(|(_, known)| *known == id) {
            self.leases.remove(&member.device);
        }
    }
}

/// Checks whether to accept a link, which belongs to one incarnation of a device (S2). The map must show the device on
/// that server and in no later incarnation (the map may lag). No later incarnation may be linked here: a stale process
/// must not displace it.
fn check_incarnation(
    member: Member,
    known: Option<(SdsId, Incarnation)>,
    linked: Option<Member>,
) -> Result<(), String> {
    match known {
        None => Err(format!("device {} is not in this server's cluster map", member.device)),
        Some((sds, _)) if sds != member.sds => Err(format!("device {} belongs to server {sds}", member.device)),
        Some((_, incarnation)) if incarnation > member.incarnation => {
            Err(format!("device {} has restarted and is now in incarnation {incarnation}", member.device))
        }
        Some(_) => match linked {
            Some(later) if later.incarnation > member.incarnation => {
                Err(format!("a later incarnation of the peer device is already connected: {later}"))
            }
            Some(_) | None => Ok(()),
        },
    }
}

/// The components that are needed to register a new connection to a peer.
pub(crate) struct LinkContext<'a> {
    pub(crate) env: &'a Env,
    pub(crate) connections: &'a mut Connections,
    pub(crate) pgs: &'a mut PgTable,
    pub(crate) dead_peers: &'a mut DeadPeerDetector,
    pub(crate) renewal: &'a mut LeaseRenewal,
}

impl Links {
    /// Checks whether a link from this incarnation of a peer may be accepted.
    pub(crate) fn check_peer(&self, env: &Env, member: Member) -> Result<(), String> {
        let known = env.map.devices.get(&member.device).map(|device| (device.sds, device.incarnation));
        let links = [&self.replication, &self.leases];
        let linked = links.iter().filter_map(|links| links.get(&member.device).map(|(linked, _)| *linked));
        check_incarnation(member, known, linked.max_by_key(|linked| linked.incarnation))
    }

    pub(crate) fn on_link(&mut self, cx: &mut LinkContext<'_>, link: LinkUp) {
        if let Err(why) = self.check_peer(cx.env, link.member) {
            // Dropping the rejected connection to the peer makes the task that dialed it try again.
            return tracing::debug!(peer = %link.member, why, "link to a peer server rejected");
        }
        let remote = match link.kind {
            LinkKind::Replication => RemoteEnd::Replication(link.member),
            LinkKind::Lease => RemoteEnd::Lease(link.member),
            LinkKind::Move => RemoteEnd::MoveTarget(link.member.device),
        };
        self.register(cx, (remote, link.version), link.stream, link.leftover, Some(link.redial_guard));
    }

    /// Takes a connection that uses protocol `version` into service, replacing any older link to the same peer.
    pub(crate) fn register(
        &mut self,
        cx: &mut LinkContext<'_>,
        (remote, version): (RemoteEnd, u16),
        stream: DataStream,
        leftover: BytesMut,
        redial_guard: Option<DropGuard>,
    ) -> ConnectionId {
        let id = cx.connections.open((remote, version), stream, leftover, redial_guard);
        match remote {
            RemoteEnd::Sdc { .. } => cx.renewal.wake(),
            RemoteEnd::MoveSource => {}
            RemoteEnd::MoveTarget(device) => {
                if let Some(old) = self.targets.insert(device, id) {
                    self.close(cx.env, cx.connections, cx.pgs, old);
                }
            }
            RemoteEnd::Lease(member) => {
                cx.dead_peers.clear_suspicion(cx.env, member);
                if let Some((_, old)) = self.leases.insert(member.device, (member, id)) {
                    self.close(cx.env, cx.connections, cx.pgs, old);
                }
                cx.renewal.schedule();
            }
            RemoteEnd::Replication(member) => {
                cx.dead_peers.clear_suspicion(cx.env, member);
                // Close the old link first, so that the replication cores learn that its messages may have been lost.
                if let Some((_, old)) = self.replication.get(&member.device).copied() {
                    self.close(cx.env, cx.connections, cx.pgs, old);
                }
                self.replication.insert(member.device, (member, id));
                cx.pgs.broadcast(|| Event::PeerConnected(member));
            }
        }
        id
    }

    fn close(&mut self, env: &Env, connections: &mut Connections, pgs: &mut PgTable, id: ConnectionId) {
        if let Some(remote) = connections.close(id) {
            self.on_closed(env, pgs, id, remote);
        }
    }

    /// Forgets the link to a peer device when its connection has closed.
    pub(crate) fn on_closed(&mut self, env: &Env, pgs: &mut PgTable, id: ConnectionId, remote: RemoteEnd) {
        match remote {
            RemoteEnd::Sdc { .. } | RemoteEnd::MoveSource => {}
            RemoteEnd::MoveTarget(_) => self.targets.retain(|_, known| *known != id),
            RemoteEnd::Lease(member) => self.lease_down(member, id),
            RemoteEnd::Replication(member) => {
                if self.replication_down(member, id) {
                    withdraw_join_proposals(env, pgs, member);
                    pgs.broadcast(|| Event::PeerDisconnected(member));
                }
            }
        }
    }

    /// Sends a message to another replica, or drops it if there is no link to that incarnation. The send queue is
    /// bounded by the credit for writes and by the resync throttle.
    pub(crate) fn send(
        &mut self,
        env: &Env,
        store: &Store,
        connections: &mut Connections,
        resync: &mut ResyncThrottle,
        message: &Message<Payload>,
    ) {
        #[cfg(test)]
        if let Some(tap) = &mut self.tap {
            return tap.push(message.clone());
        }
        let Some(id) = self.replication_to(message.to) else { return };
        if let Body::SyncChunk { delta, .. } = &message.body {
            let data = delta.runs.iter().filter_map(|run| run.content.data());
            let bytes = data.map(|payload| payload.data.len() as u64).sum();
            env.counters.resync_sent_bytes.fetch_add(bytes, Ordering::Relaxed);
            resync.record_sent(bytes);
        }
        let Some(connection) = connections.get_mut(id) else { return };
        let mut body = Vec::with_capacity(256);
        let payload = connection.encode(store, message, &mut body);
        let trace = if let Body::Write { write, .. } = &message.body { write.trace } else { None };
        connections.push_traced(id, (FrameKind::Replication, 0), trace, &wire::Encoded(body), payload);
    }

    pub(crate) fn on_frame(
        &mut self,
        env: &Env,
        connections: &mut Connections,
        pgs: &mut PgTable,
        id: ConnectionId,
        member: Member,
        frame: &Frame,
    ) {
        let Some(connection) = connections.get_mut(id) else { return };
        let decoded = (frame.header.kind == FrameKind::Replication)
            .then(|| connection.decode(&frame.body, copied_if_small(&frame.payload)));
        let mut message = match decoded {
            Some(Ok(mut message)) => {
                if message.from == member && wire::verify_data(&mut message, env.checksum_kind()) {
                    message
                } else {
                    let why = "replication message with a wrong sender or corrupt data";
                    return self.drop_peer(env, connections, pgs, id, member, why);
                }
            }
            Some(Err(error)) => return self.drop_peer(env, connections, pgs, id, member, &error.to_string()),
            None => {
                return self.drop_peer(env, connections, pgs, id, member, "unexpected frame on a replication link");
            }
        };
        if let Body::Write { write, .. } = &mut message.body {
            write.trace = frame.trace.map(Context::to_bytes);
        }
        pgs.get_or_create(self.connected(), message.pg);
        pgs.push(message.pg, Event::Message(message));
    }

    pub(crate) fn drop_peer(
        &mut self,
        env: &Env,
        connections: &mut Connections,
        pgs: &mut PgTable,
        id: ConnectionId,
        member: Member,
        why: &str,
    ) {
        tracing::warn!(peer = %member, why, "closing a link to a peer server");
        self.close(env, connections, pgs, id);
    }

    /// Closes a link to the target of a volume move.
    pub(crate) fn close_target(&mut self, connections: &mut Connections, id: ConnectionId) {
        if connections.close(id).is_some() {
            self.targets.retain(|_, known| *known != id);
        }
    }

    /// Makes the simulator's replication link to `member` come up or go down.
    #[cfg(test)]
    pub(crate) fn simulate_link(&mut self, pgs: &mut PgTable, member: Member, is_up: bool) {
        if is_up {
            self.replication.insert(member.device, (member, ConnectionId(0)));
            pgs.broadcast(|| Event::PeerConnected(member));
        } else if self.replication_down(member, ConnectionId(0)) {
            pgs.broadcast(|| Event::PeerDisconnected(member));
        }
    }

    /// Makes the simulator's `targets` reachable, and captures the messages to other replicas in `tap`.
    #[cfg(test)]
    pub(crate) fn simulate(&mut self, targets: HashMap<DeviceId, ConnectionId>) {
        self.targets = targets;
        self.tap = Some(Vec::new());
    }
}

/// Withdraws the queued join proposals for a disconnected joiner. Writes wait for a joiner once its join is
/// proposed (S3), and proposals are batched before they are sent.
fn withdraw_join_proposals(env: &Env, pgs: &PgTable, joiner: Member) {
    let resyncs = |replica: &LocalReplica| replica.core.status().joining.is_some_and(|(member, _)| member == joiner);
    if pgs.replicas().any(resyncs) {
        let reports = env.reports.clone();
        let device = env.own.device;
        // Queue the withdrawal behind the proposals to add a resynced replica that it cancels.
        tokio::task::spawn_local(
            async move { drop(reports.send(Report::JoinerDisconnected { device, joiner }).await) },
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_common::frame_io::FrameReader;
    use pflex_proto::{
        data::{Hello, PROTOCOL_VERSION, Peer},
        pb,
    };
    use tokio::net::TcpStream;

    use super::*;
    use crate::worker::{Accepted, Command, DeviceHandle, peers::dialer::HANDSHAKE_TIMEOUT, testing};

    fn member(device: u32, incarnation: u64) -> Member {
        Member { device: DeviceId(device), sds: SdsId(device), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn a_peer_is_accepted_in_its_known_incarnation_or_a_later_one() {
        let known = Some((SdsId(3), Incarnation(5)));
        assert!(check_incarnation(member(3, 5), known, None).is_ok());
        assert!(check_incarnation(member(3, 6), known, Some(member(3, 5))).is_ok(), "the map may be behind");
        assert!(check_incarnation(member(3, 5), known, Some(member(3, 5))).is_ok(), "reconnect after a broken link");
        assert!(check_incarnation(member(3, 4), known, None).is_err(), "the incarnation has ended");
        assert!(check_incarnation(member(3, 5), known, Some(member(3, 6))).is_err(), "a later incarnation is linked");
        assert!(
            check_incarnation(member(3, 5), Some((SdsId(4), Incarnation(5))), None).is_err(),
            "the device belongs to another server"
        );
        assert!(check_incarnation(member(3, 5), None, None).is_err(), "the device is unknown");
    }

    fn map() -> ClusterMap {
        let device = pb::Device {
            id: 3,
            sds_id: 3,
            uuid: vec![3; 16],
            incarnation: 5,
            capacity_bytes: 1 << 30,
            alive: true,
            ..Default::default()
        };
        let cluster_id = vec![1; 16];
        ClusterMap::from_full(pb::ClusterMap { cluster_id, revision: 10, devices: vec![device], ..Default::default() })
            .unwrap()
    }

    async fn connect(device: &DeviceHandle, peer: Member) -> Option<FrameReader<TcpStream>> {
        connect_with(device, peer, PROTOCOL_VERSION).await
    }

    /// Connects to the device under test as `peer`. Returns the connection if it was accepted.
    async fn connect_with(device: &DeviceHandle, peer: Member, newest: u16) -> Option<FrameReader<TcpStream>> {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let ours = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (theirs, _) = listener.accept().unwrap();
        for stream in [&ours, &theirs] {
            stream.set_nonblocking(true).unwrap();
        }
        let hello =
            Hello { oldest: 1, newest, cluster: testing::CLUSTER, device: DeviceId(1), peer: Peer::Replication(peer) };
        let accepted = Accepted { stream: theirs.into(), hello, request_id: 1, leftover: BytesMut::new() };
        device.send(Command::Accepted(accepted)).await;
        let mut reader = FrameReader::new(TcpStream::from_std(ours).unwrap());
        let answer = reader.next().await.unwrap().expect("an answer");
        (answer.header.kind == FrameKind::HelloReply).then_some(reader)
    }

    #[tokio::test]
    async fn a_server_older_than_the_previous_release_is_refused() {
        let (device, _reports) = testing::device();
        device.send(Command::Map(Arc::new(map()))).await;
        assert!(connect_with(&device, member(3, 5), wire::OLDEST_PEER_VERSION - 1).await.is_none());
        assert!(connect_with(&device, member(3, 5), wire::OLDEST_PEER_VERSION).await.is_some());
        device.stop().await;
    }

    #[tokio::test]
    async fn an_older_incarnation_never_replaces_the_link_of_a_newer_one() {
        let (device, _reports) = testing::device();
        assert!(connect(&device, member(3, 5)).await.is_none(), "there is no map yet");
        device.send(Command::Map(Arc::new(map()))).await;
        assert!(connect(&device, member(3, 4)).await.is_none(), "older than the map's");
        assert!(connect(&device, member(9, 1)).await.is_none(), "not in the map");
        let mut present = connect(&device, member(3, 6)).await.expect("newer than the map's");
        assert!(connect(&device, member(3, 5)).await.is_none(), "older than the one that is linked");
        let _again = connect(&device, member(3, 6)).await.expect("the same incarnation redials");
        // Only the redial by the same incarnation replaces the existing link; the older one did not.
        let closed = async {
            while let Ok(Some(frame)) = present.next().await {
                assert_eq!(frame.header.kind, FrameKind::Progress);
            }
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT * 15, closed).await.expect("the old link is closed");
        device.stop().await;
    }
}
