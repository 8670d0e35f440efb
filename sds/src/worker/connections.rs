//! The open connections of this device: who is at the other end of each, and which have something to send.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use pflex_common::net::data::{self, DataStream};
use pflex_proto::{
    codec::Wire,
    frame::{FrameKind, TRACES_SINCE, TraceBytes},
    ids::{DeviceId, Member, ProcessId, SdcId},
};
use tokio::sync::mpsc;
use tokio_util::sync::DropGuard;

use super::{
    connection::{self, Incoming, Outgoing},
    wire::LastTrees,
};
use crate::admission::ConnectionId;

/// Frames of clients that wait for the loop. More would only add latency: the sockets hold them as well.
const CLIENT_INBOX: usize = 256;
/// Frames of other copies that wait. A lane of their own, taken first: a client flood never delays replication (S24).
const PEER_INBOX: usize = 1024;

/// Who is at the other end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Party {
    Sdc {
        sdc: SdcId,
        process: ProcessId,
    },
    Replication(Member),
    Lease(Member),
    /// A device that copies volumes here.
    MoveSource,
    /// A device that volumes are copied to.
    MoveTarget(DeviceId),
}

/// An open connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) party: Party,
    /// None if it was gone before it could be asked.
    pub(super) address: Option<std::net::IpAddr>,
    pub(super) outgoing: Outgoing,
    /// Has frames queued since the last flush.
    dirty: bool,
    /// Of the protocol that is spoken on it.
    pub(super) version: u16,
    /// The trees that went over it last.
    pub(super) trees: LastTrees,
    /// Dropped with the connection; tells the dialing task, if there is one, to dial again.
    _gone: Option<DropGuard>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Connections {
    open: HashMap<ConnectionId, Connection>,
    next: ConnectionId,
    dirty: Vec<ConnectionId>,
    client_inbox: mpsc::Sender<Incoming>,
    peer_inbox: mpsc::Sender<Incoming>,
    /// In the simulator frames go here, not to sockets.
    #[cfg(test)]
    pub(super) tap: Option<Vec<super::sim::SentFrame>>,
}

/// What comes in on all connections.
#[derive(Debug)]
pub(super) struct Inboxes {
    pub(super) clients: mpsc::Receiver<Incoming>,
    pub(super) peers: mpsc::Receiver<Incoming>,
}

impl Connections {
    pub(super) fn new() -> (Self, Inboxes) {
        let (client_inbox, clients) = mpsc::channel(CLIENT_INBOX);
        let (peer_inbox, peers) = mpsc::channel(PEER_INBOX);
        let connections = Self {
            open: HashMap::new(),
            next: ConnectionId(1),
            dirty: Vec::new(),
            client_inbox,
            peer_inbox,
            #[cfg(test)]
            tap: None,
        };
        (connections, Inboxes { clients, peers })
    }

    /// Starts the tasks of a connection, on which this version of the protocol is spoken.
    pub(super) fn open(
        &mut self,
        (party, version): (Party, u16),
        stream: DataStream,
        leftover: BytesMut,
        gone: Option<DropGuard>,
    ) -> ConnectionId {
        let id = self.next;
        self.next = ConnectionId(id.0 + 1);
        let inbox = match party {
            Party::Sdc { .. } | Party::MoveSource => self.client_inbox.clone(),
            Party::Replication(_) | Party::Lease(_) | Party::MoveTarget(_) => self.peer_inbox.clone(),
        };
        let address = data::peer_of(&stream);
        let outgoing = connection::start(id, stream, leftover, inbox);
        self.open.insert(
            id,
            Connection { party, address, outgoing, dirty: false, version, trees: LastTrees::default(), _gone: gone },
        );
        id
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.open.get_mut(&id)
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&Connection> {
        self.open.get(&id)
    }

    /// Ends the tasks of a connection, if it is open.
    pub(super) fn close(&mut self, id: ConnectionId) -> Option<Party> {
        let connection = self.open.remove(&id)?;
        connection.outgoing.close();
        Some(connection.party)
    }

    /// The device closes.
    pub(super) fn close_all(&self) {
        for connection in self.open.values() {
            connection.outgoing.close();
        }
    }

    /// Queues a frame on a connection.
    pub(super) fn push(
        &mut self,
        id: ConnectionId,
        kind: FrameKind,
        request_id: u64,
        message: &impl Wire,
        payload: Bytes,
    ) {
        self.push_traced(id, (kind, request_id), None, message, payload);
    }

    /// The same, for a client's request; a peer of an older release is not told which.
    pub(super) fn push_traced(
        &mut self,
        id: ConnectionId,
        (kind, request_id): (FrameKind, u64),
        trace: Option<TraceBytes>,
        message: &impl Wire,
        payload: Bytes,
    ) {
        #[cfg(test)]
        if let Some(tap) = &mut self.tap {
            return tap.push(super::sim::SentFrame {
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

    /// Lets the sockets have what is queued.
    pub(super) fn flush(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(connection) = self.open.get_mut(&id) {
                connection.dirty = false;
                connection.outgoing.flush();
            }
        }
    }
}
