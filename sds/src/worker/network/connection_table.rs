//! The open connections of this device: the peer of each, and which ones have frames to send.

use std::{collections::HashMap, rc::Rc};

use bytes::{Bytes, BytesMut};
use pflex_common::net::data_connection::{self, DataStream};
use pflex_proto::{
    codec::Wire,
    data::{FLOW_CONTROL_SINCE, Refusal, RefusalCode},
    frame::{FrameKind, TRACES_SINCE, TraceBytes},
    ids::{DeviceId, Member, ProcessId, SdcId},
};
use tokio::sync::mpsc;
use tokio_util::sync::DropGuard;

use super::{
    connection_tasks::{self, Incoming, Outgoing},
    credits::{Credits, Traffic},
    wire::LastTrees,
};
use crate::io_authorization::ConnectionId;

/// Capacity of the queue of client frames. More would only add latency, because the sockets buffer frames too.
const CLIENT_INBOX_CAPACITY: usize = 256;
/// Capacity of the queue of frames from other replicas. The queue is separate and has priority, so that a client flood
/// never delays replication (safety rule S24).
const PEER_INBOX_CAPACITY: usize = 1024;
/// Capacity of the queue of lease frames. The queue is separate, so that leases are renewed while replication waits for
/// chunk rows.
const LEASE_INBOX_CAPACITY: usize = 256;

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

/// An open connection between this device and a client or another device.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) remote: RemoteEnd,
    /// The remote address; `None` if the connection was already closed when it was queried.
    pub(crate) address: Option<std::net::IpAddr>,
    pub(crate) outgoing: Outgoing,
    /// Frames were queued on this connection since its sender task was last woken.
    dirty: bool,
    /// The wire protocol version negotiated in this connection's handshake.
    pub(crate) version: u16,
    /// The snapshot layer trees last sent and received on this connection, cached so that each is sent only once.
    pub(crate) trees: LastTrees,
    /// Dropped with the connection; tells the dialing task, if there is one, to dial again.
    _redial_guard: Option<DropGuard>,
}

/// One device's open connections to clients and to other devices.
#[derive(Debug)]
pub(crate) struct Connections {
    open: HashMap<ConnectionId, Connection>,
    next: ConnectionId,
    dirty: Vec<ConnectionId>,
    credits: Rc<Credits>,
    client_inbox: mpsc::Sender<Incoming>,
    peer_inbox: mpsc::Sender<Incoming>,
    lease_inbox: mpsc::Sender<Incoming>,
    /// In the simulator, outgoing frames are collected here instead of being written to sockets.
    #[cfg(test)]
    pub(crate) tap: Option<Vec<crate::worker::testing::snapshot_sim::SentFrame>>,
}

/// The queues through which all of a device's connections pass received frames to its event loop.
#[derive(Debug)]
pub(crate) struct Inboxes {
    pub(crate) clients: mpsc::Receiver<Incoming>,
    pub(crate) peers: mpsc::Receiver<Incoming>,
    pub(crate) leases: mpsc::Receiver<Incoming>,
}

impl Connections {
    pub(crate) fn new() -> (Self, Inboxes) {
        let (client_inbox, clients) = mpsc::channel(CLIENT_INBOX_CAPACITY);
        let (peer_inbox, peers) = mpsc::channel(PEER_INBOX_CAPACITY);
        let (lease_inbox, leases) = mpsc::channel(LEASE_INBOX_CAPACITY);
        let connections = Self {
            open: HashMap::new(),
            next: ConnectionId(1),
            dirty: Vec::new(),
            credits: Rc::default(),
            client_inbox,
            peer_inbox,
            lease_inbox,
            #[cfg(test)]
            tap: None,
        };
        (connections, Inboxes { clients, peers, leases })
    }

    /// Starts the reader and sender tasks of a new connection that uses wire protocol `version`.
    pub(crate) fn open(
        &mut self,
        (remote, version): (RemoteEnd, u16),
        stream: DataStream,
        leftover: BytesMut,
        redial_guard: Option<DropGuard>,
    ) -> ConnectionId {
        let id = self.next;
        self.next = ConnectionId(id.0 + 1);
        let (inbox, payloads) = match remote {
            RemoteEnd::Sdc { .. } | RemoteEnd::MoveSource => (&self.client_inbox, Traffic::Write),
            RemoteEnd::Replication(_) | RemoteEnd::MoveTarget(_) => (&self.peer_inbox, Traffic::Replica),
            RemoteEnd::Lease(_) => (&self.lease_inbox, Traffic::Replica),
        };
        let address = data_connection::peer_ip(&stream);
        let outgoing =
            connection_tasks::start(id, stream, leftover, inbox.clone(), (Rc::clone(&self.credits), payloads));
        self.open.insert(
            id,
            Connection {
                remote,
                address,
                outgoing,
                dirty: false,
                version,
                trees: LastTrees::default(),
                _redial_guard: redial_guard,
            },
        );
        id
    }

    pub(crate) fn credits(&self) -> &Credits {
        &self.credits
    }

    /// Lets the credit of stalled frames lapse.
    pub(crate) fn tick(&self) {
        self.open.values().for_each(|connection| connection.outgoing.tick());
    }

    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.open.get_mut(&id)
    }

    pub(crate) fn get(&self, id: ConnectionId) -> Option<&Connection> {
        self.open.get(&id)
    }

    /// Closes a connection, if it is open, and returns who was at its other end.
    pub(crate) fn close(&mut self, id: ConnectionId) -> Option<RemoteEnd> {
        let connection = self.open.remove(&id)?;
        connection.outgoing.close();
        Some(connection.remote)
    }

    /// Closes every connection, for device shutdown.
    pub(crate) fn close_all(&self) {
        for connection in self.open.values() {
            connection.outgoing.close();
        }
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
        connection.outgoing.push((kind, request_id, trace), message, payload);
        if !connection.dirty {
            connection.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Wakes the sender task of every connection that has queued frames.
    pub(crate) fn flush(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.open.get_mut(&id) {
                connection.dirty = false;
                connection.outgoing.flush();
            }
        }
    }
}
