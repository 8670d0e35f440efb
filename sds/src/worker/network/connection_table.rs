//! The open connections of this device: the peer of each, and which ones have frames to read or to send.

use std::{collections::VecDeque, mem, task::Waker};

use bytes::{Bytes, BytesMut};
use pflex_common::{
    fast_map::FastMap,
    net::data_connection::{self, DataStream},
    socket_io::SpareBuffers,
    wakeups::Wakeups,
};
use pflex_proto::{
    codec::{CodecError, Wire},
    data::{DIGESTS_SINCE, FLOW_CONTROL_SINCE, Refusal, RefusalCode},
    frame::{FrameKind, TRACES_SINCE, TraceBytes},
    ids::{DeviceId, Member, ProcessId, SdcId},
};
use tokio_util::sync::DropGuard;

use super::{
    credits::{Credits, Traffic},
    socket::{Incoming, Socket},
    wire::{self, LastTrees, compat::OldPeer},
};
use crate::{checksummed_payload::Payload, io_authorization::ConnectionId, replication::Message, store::Store};

/// The connections that the event loop reads together, in the order of their priority.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Inbox {
    /// Separate, so that leases are renewed while replication waits for chunk rows.
    Leases,
    /// Separate, so that a client flood never delays replication (safety rule S24).
    Peers,
    Clients,
}

/// The kind and identity of a connection's remote end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RemoteEnd {
    Sdc {
        sdc: SdcId,
        process: ProcessId,
    },
    Replication(Member),
    Lease(Member),
    /// A device that sends the data of a volume move to this device.
    MoveSource,
    /// A device that receives the data of a volume move from this device.
    MoveTarget(DeviceId),
}

impl RemoteEnd {
    const fn inbox(self) -> Inbox {
        match self {
            Self::Sdc { .. } | Self::MoveSource => Inbox::Clients,
            Self::Replication(_) | Self::MoveTarget(_) => Inbox::Peers,
            Self::Lease(_) => Inbox::Leases,
        }
    }
}

/// An open connection between this device and a client or another device.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) remote: RemoteEnd,
    /// The remote address; `None` if the connection was already closed when it was queried.
    pub(crate) address: Option<std::net::IpAddr>,
    pub(crate) socket: Socket,
    /// The connection is in [`Connections::readable`].
    is_readable: bool,
    /// The connection is in [`Connections::dirty`].
    dirty: bool,
    /// The wire protocol version negotiated in this connection's handshake.
    pub(crate) version: u16,
    /// The snapshot layer trees last sent and received on this connection, cached so that each is sent only once.
    trees: LastTrees,
    old_peer: OldPeer,
    /// A replication message was sent since [`Self::take_sent`].
    has_sent: bool,
    /// Dropped with the connection; tells the dialing task, if there is one, to dial again.
    _redial_guard: Option<DropGuard>,
}

impl Connection {
    /// Whether input may be waiting that the event loop has not taken.
    pub(crate) const fn is_readable(&self) -> bool {
        self.is_readable
    }

    /// Returns whether a replication message was sent since the last call.
    pub(crate) const fn take_sent(&mut self) -> bool {
        mem::replace(&mut self.has_sent, false)
    }

    /// Encodes a replication message's body into `out`, and returns its payload.
    pub(crate) fn encode(&mut self, store: &Store, message: &Message<Payload>, out: &mut Vec<u8>) -> Bytes {
        self.has_sent = true;
        if self.version < DIGESTS_SINCE {
            return self.old_peer.encode(store, message, &mut self.trees, out);
        }
        wire::encode(message, &mut self.trees, out)
    }

    /// Decodes a replication message.
    pub(crate) fn decode(&mut self, body: &[u8], payload: Bytes) -> Result<Message<Payload>, CodecError> {
        let mut message = wire::decode(body, payload, &mut self.trees)?;
        if self.version < DIGESTS_SINCE {
            self.old_peer.on_message(&mut message);
        }
        Ok(message)
    }
}

/// One device's open connections to clients and to other devices.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: FastMap<ConnectionId, Connection>,
    last_id: u64,
    /// For each [`Inbox`], the connections that may have input, in the order of their turns.
    readable: [VecDeque<ConnectionId>; 3],
    /// The connections that have output for the next flush.
    dirty: Vec<ConnectionId>,
    wakeups: Wakeups<ConnectionId>,
    /// Empty between calls; kept for its capacity.
    woken: Vec<ConnectionId>,
    credits: Credits,
    spare: SpareBuffers,
    /// In the simulator, outgoing frames are collected here instead of being written to sockets.
    #[cfg(test)]
    pub(crate) tap: Option<Vec<crate::worker::testing::snapshot_sim::SentFrame>>,
}

impl Connections {
    /// Adds a connection that uses wire protocol `version`.
    pub(crate) fn open(
        &mut self,
        (remote, version): (RemoteEnd, u16),
        stream: DataStream,
        leftover: BytesMut,
        redial_guard: Option<DropGuard>,
    ) -> ConnectionId {
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        let payloads = if remote.inbox() == Inbox::Clients { Traffic::Write } else { Traffic::Replica };
        let connection = Connection {
            remote,
            address: data_connection::peer_ip(&stream),
            socket: Socket::new(id, (stream, leftover), payloads, self.wakeups.waker(id)),
            is_readable: false,
            dirty: false,
            version,
            trees: LastTrees::default(),
            old_peer: OldPeer::default(),
            has_sent: false,
            _redial_guard: redial_guard,
        };
        self.open.insert(id, connection);
        self.mark_ready(id);
        id
    }

    /// Notes the sockets that have become ready, and returns whether there were any. The next one wakes `event_loop`.
    pub(crate) fn collect_ready(&mut self, event_loop: &Waker) -> bool {
        let mut woken = mem::take(&mut self.woken);
        self.wakeups.take(event_loop, &mut woken);
        let count = woken.drain(..).map(|id| self.mark_ready(id)).count();
        self.woken = woken;
        count > 0
    }

    /// Has a connection read again, and written if it has unsent bytes.
    fn mark_ready(&mut self, id: ConnectionId) {
        let Some(connection) = self.open.get_mut(&id) else { return };
        if !mem::replace(&mut connection.is_readable, true) {
            self.readable[connection.remote.inbox() as usize].push_back(id);
        }
        if connection.socket.is_sending() && !mem::replace(&mut connection.dirty, true) {
            self.dirty.push(id);
        }
    }

    /// Whether [`Self::receive`] may find something.
    pub(crate) fn is_readable(&self, inbox: Inbox) -> bool {
        !self.readable[inbox as usize].is_empty()
    }

    /// Returns the next message of an inbox. Its connections take turns, a frame each.
    pub(crate) fn receive(&mut self, inbox: Inbox) -> Option<Incoming> {
        let readable = &mut self.readable[inbox as usize];
        loop {
            let id = readable.pop_front()?;
            let Some(connection) = self.open.get_mut(&id) else { continue };
            let Some(incoming) = connection.socket.receive(&mut self.credits, &mut self.spare) else {
                connection.is_readable = false;
                continue;
            };
            readable.push_back(id);
            return Some(incoming);
        }
    }

    /// Returns the spent credit, because the disk has caught up. That of replicas is kept while their frames wait.
    pub(crate) fn renew_credit(&mut self, replica_frames_wait: bool) {
        self.credits.renew(replica_frames_wait);
    }

    /// Passes free credit to the connections that wait for it.
    pub(crate) fn grant_credit(&mut self) {
        while let Some((id, credit)) = self.credits.next_grant() {
            if let Some(connection) = self.open.get_mut(&id) {
                connection.socket.grant(credit);
                self.mark_ready(id);
            }
        }
    }

    /// Gives up the credit of a request that is not answered yet.
    pub(crate) fn spend_credit(&mut self, id: ConnectionId, request_id: u64) {
        if let Some(connection) = self.open.get_mut(&id) {
            connection.socket.spend(&mut self.credits, request_id);
        }
    }

    /// Lets the credit of stalled frames lapse, and frees idle send queues.
    pub(crate) fn tick(&mut self) {
        self.open.values_mut().for_each(|connection| connection.socket.tick());
    }

    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.open.get_mut(&id)
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&Connection> {
        self.open.get(&id)
    }

    pub(crate) fn has_clients(&self) -> bool {
        self.open.values().any(|connection| matches!(connection.remote, RemoteEnd::Sdc { .. }))
    }

    /// Closes a connection, if it is open, and returns who was at its other end.
    pub(crate) fn close(&mut self, id: ConnectionId) -> Option<RemoteEnd> {
        self.credits.forget(id);
        Some(self.open.remove(&id)?.remote)
    }

    /// Closes every connection, for device shutdown.
    pub(crate) fn close_all(&mut self) {
        self.open.clear();
    }

    /// Queues a frame on a connection.
    pub(crate) fn push(
        &mut self,
        id: ConnectionId,
        kind: FrameKind,
        request_id: u64,
        message: &impl Wire,
        payload: Bytes,
    ) {
        self.push_traced(id, (kind, request_id), None, message, payload);
    }

    /// Queues a `Pause` or a `Progress` frame, unless the remote end is too old to know it.
    pub(crate) fn notify(&mut self, id: ConnectionId, kind: FrameKind, message: &impl Wire) {
        if self.get(id).is_some_and(|connection| connection.version >= FLOW_CONTROL_SINCE) {
            self.push(id, kind, 0, message, Bytes::new());
        }
    }

    /// Queues an error reply to a request on the connection that it came from.
    pub(crate) fn refuse(&mut self, id: ConnectionId, request_id: u64, code: RefusalCode, why: String) {
        self.push(id, FrameKind::Refusal, request_id, &Refusal { code, config: None, why }, Bytes::new());
    }

    /// Queues a frame with the trace context of a client request. The context is omitted for peers too old to know it.
    pub(crate) fn push_traced(
        &mut self,
        id: ConnectionId,
        (kind, request_id): (FrameKind, u64),
        trace: Option<TraceBytes>,
        message: &impl Wire,
        payload: Bytes,
    ) {
        #[cfg(test)]
        if let Some(tap) = &mut self.tap {
            return tap.push(crate::worker::testing::snapshot_sim::SentFrame {
                connection: id,
                kind,
                request_id,
                body: message.to_bytes(),
                payload,
            });
        }
        let Some(connection) = self.open.get_mut(&id) else { return };
        let trace = trace.filter(|_| connection.version >= TRACES_SINCE);
        connection.socket.push(&mut self.credits, (kind, request_id, trace), message, payload);
        // A full socket is flushed when it wakes the event loop.
        if !connection.socket.is_sending() && !mem::replace(&mut connection.dirty, true) {
            self.dirty.push(id);
        }
    }

    /// Writes the queued frames, as far as the sockets take them.
    pub(crate) fn flush(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.open.get_mut(&id) {
                connection.dirty = false;
                connection.socket.flush();
            }
        }
    }
}
