//! The links between the simulated nodes. Replication messages travel in their wire encoding.

use bytes::Bytes;
use pflex_proto::{
    codec::Wire as _,
    data::CopyRequest,
    frame::{FrameKind, MAX_BODY, MAX_PAYLOAD},
};

use super::{
    Bug, CheckResult, SentFrame, World, clients, extents,
    nodes::{NODES, Node, Nodes},
    requests::connection_of,
};
use crate::{
    io_authorization::ConnectionId,
    replication::{Body, Event, RequestId},
    worker::{event_loop::Worker, network::wire, volume_move::target::on_copy},
};

/// A replication message in flight.
pub(super) struct Encoded {
    from: usize,
    body: Vec<u8>,
    payload: Bytes,
}

impl Nodes {
    /// Connects a node to the others that are present, or disconnects it.
    pub(super) fn set_links(&mut self, node: usize, is_up: bool) {
        (0..NODES).filter(|other| *other != node).for_each(|other| self.set_link(node, other, is_up));
    }

    /// Replaces a link, which loses the messages on it.
    pub(super) fn reconnect(&mut self, one: usize, other: usize) {
        self.set_link(one, other, false);
        self.set_link(one, other, true);
    }

    pub(super) fn set_link(&mut self, one: usize, other: usize, is_up: bool) {
        if !self.is_present(one) || !self.is_present(other) {
            return;
        }
        for (here, there) in [(one, other), (other, one)] {
            let peer = self.member(there);
            let Node { worker, messages, trees, .. } = &mut self.all[here];
            messages.retain(|message| message.from != there);
            trees[there] = wire::LastTrees::default();
            worker.links.simulate_link(&mut worker.pgs, peer, is_up);
            worker.run_cores();
        }
    }
}

impl World {
    /// Routes the workers' outgoing messages. Clients receive their replies at once.
    pub(super) fn route_frames(&mut self) -> CheckResult {
        for from in 0..NODES {
            let worker = &mut self.nodes.all[from].worker;
            let messages = std::mem::take(worker.links.tap.as_mut().unwrap());
            let frames = std::mem::take(worker.connections.tap.as_mut().unwrap());
            for message in messages {
                let to = message.to.device.0 as usize - 1;
                let Node { worker, trees, .. } = &mut self.nodes.all[from];
                if worker.links.replication_to(message.to).is_some() {
                    let mut body = Vec::new();
                    let payload = wire::encode(&message, &mut trees[to], &mut body);
                    assert!(body.len() <= MAX_BODY as usize && payload.len() <= MAX_PAYLOAD as usize);
                    self.nodes.all[to].messages.push_back(Encoded { from, body, payload });
                }
            }
            for frame in frames {
                if frame.connection == connection_of(clients::SDC) {
                    self.on_reply(&frame)?;
                } else if frame.connection == connection_of(extents::SDC) {
                    self.extents.on_reply(&frame);
                } else if frame.kind != FrameKind::Progress && self.nodes.is_present(from) {
                    let to = &mut self.nodes.all[frame.connection.0 as usize];
                    to.frames.push(SentFrame { connection: ConnectionId(from as u64), ..frame });
                }
            }
        }
        Ok(())
    }

    /// Delivers a node's next replication message. Returns whether there was one.
    pub(super) fn deliver_message(&mut self, index: usize) -> bool {
        let Node { worker, messages, trees, .. } = &mut self.nodes.all[index];
        let Some(Encoded { from, body, payload }) = messages.pop_front() else { return false };
        let mut message = wire::decode(&body, payload, &mut trees[from]).unwrap();
        assert!(wire::verify_data(&mut message, worker.env.checksum_kind()));
        let is_delta = matches!(&message.body, Body::SyncChunk { delta, .. } if !delta.runs.is_empty());
        let limit = limit_reached_by(&message.body);
        worker.pgs.get_or_create(worker.links.connected(), message.pg);
        worker.pgs.push(message.pg, Event::Message(message));
        worker.run_cores();
        if let Some(limit) = limit {
            self.note(limit);
        }
        if is_delta {
            self.on_delta(from, index);
        }
        true
    }
}

/// Delivers a frame of a move of a volume between pools to a simulated node.
pub(super) fn deliver_frame(worker: &mut Worker, frame: &SentFrame, bug: Option<Bug>) {
    if frame.kind == FrameKind::Copy {
        let mut copy = CopyRequest::from_bytes(&frame.body).unwrap();
        copy.executed = copy.executed.filter(|_| bug != Some(Bug::OperationsNotMoved));
        let (_, requests, mut cx) = worker.client_io();
        on_copy(requests, &mut cx, frame.connection, frame.request_id, &copy, &frame.payload);
    } else {
        let outcome = if frame.kind == FrameKind::WriteReply { Ok(()) } else { Err("refused".to_owned()) };
        worker.moves.on_copied(&worker.env, RequestId(frame.request_id), outcome);
    }
    worker.run_cores();
}

fn limit_reached_by<D>(body: &Body<D>) -> Option<&'static str> {
    match body {
        Body::ListMore { .. } => Some("next page of chunks"),
        Body::Write { write, .. } if write.version.sequence.0.min(write.version.epoch.0) > u32::MAX.into() => {
            Some("version beyond 2^32")
        }
        Body::Digests { digests, .. } if digests.layers.until.is_some() => {
            let layers: std::collections::BTreeSet<_> = digests.blocks.keys().map(|at| at.layer).collect();
            (layers.len() == crate::worker::context::page_limits::PAGE_LAYERS).then_some("full page of layers")
        }
        _ => None,
    }
}
