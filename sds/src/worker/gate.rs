//! Routes an admitted read or write to its replication core, or queues it at the snapshot gate if [`super::heads`] says
//! so.
//!
//! A request is queued after admission, because a session's sequence numbers must increase, and before its layer and
//! space reservation are decided. A queued request is pending like any other, so a newer session or a revocation
//! discards it (S9, S20). Its token is checked again when it is released.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    data::{IoHeader, RefusalCode},
    ids::{ChunkId, LayerId, PgId, VolumeId},
};

use super::{pending::Asks, worker::Worker};
use crate::{
    admission::{Intent, Refused},
    payload::Payload,
    replication::{ClientRead, ClientWrite, Event, Extent, Head, RequestId, WriteKind},
    store::BlockRange,
};

/// Memory limit for queued requests: what a fast device receives during the longest snapshot pause.
const MAX_BYTES: usize = 64 << 20;
/// Memory charged for each request in addition to its data.
const OVERHEAD_BYTES: usize = 1 << 10;
/// Writes up to this length, to volumes that already have data, may use half of the spare space. To delete a file on a
/// full pool, a file system must write its journal, partly to blocks that it has never used.
const SMALL_WRITE: u32 = 256 << 10;

/// An admitted request whose head layer is not decided yet.
#[derive(Debug)]
pub(super) struct Admitted {
    pub(super) io: IoHeader,
    /// None for a read.
    pub(super) write: Option<ClientWrite<Payload>>,
}

/// The queue of requests held at the snapshot gate, oldest first.
#[derive(Debug, Default)]
pub(super) struct Gate {
    waiting: BTreeMap<RequestId, Admitted>,
    bytes: usize,
}

impl Admitted {
    fn bytes(&self) -> usize {
        let has_data = self.write.as_ref().is_some_and(|write| matches!(write.kind, WriteKind::Data(_)));
        OVERHEAD_BYTES + if has_data { self.io.length as usize } else { 0 }
    }
}

impl Gate {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn holds(&self, request: RequestId) -> bool {
        self.waiting.contains_key(&request)
    }

    /// Removes a request from the queue. Returns whether it was queued.
    pub(super) fn take_out(&mut self, request: RequestId) -> bool {
        self.waiting.remove(&request).inspect(|admitted| self.bytes -= admitted.bytes()).is_some()
    }

    /// Queues a request. Returns `false` if the queue is full.
    fn hold(&mut self, request: RequestId, admitted: Admitted) -> bool {
        let fits = self.bytes + admitted.bytes() <= MAX_BYTES;
        if fits {
            self.bytes += admitted.bytes();
            self.waiting.insert(request, admitted);
        }
        fits
    }
}

impl Worker {
    /// Passes a pending request to its replication core, or queues it at the gate.
    pub(super) fn submit(&mut self, request: RequestId, admitted: Admitted) {
        let (io, writes) = (admitted.io, admitted.write.is_some());
        let Some(head) = self.head_for(&io, writes).filter(|_| !writes || self.moves.admits_write(&io)) else {
            if !self.gate.hold(request, admitted) {
                self.turn_away(request, RefusalCode::Busy, "too many requests wait for a snapshot or a move".into());
            }
            return;
        };
        // L8: replication cores address chunk stacks (layer 0), whatever layer the request names.
        let chunk = ChunkId { layer: LayerId(0), ..io.chunk };
        match admitted.write {
            Some(write) => {
                self.submit_write(io.pg, ClientWrite { chunk, head, spare: io.length <= SMALL_WRITE, ..write })
            }
            None => {
                let extent = Extent { offset: io.offset, length: io.length };
                self.ask(io.pg, request, Event::Read(ClientRead { request, epoch: io.epoch, chunk, head, extent }));
            }
        }
    }

    /// Returns the layer that a request writes and the view that it reads; `None` if the request must wait.
    pub(super) fn head_for(&mut self, io: &IoHeader, writes: bool) -> Option<Head> {
        if self.map.trees.contains_key(&io.chunk.vtree) { self.heads.pass(io, writes) } else { Some(Head::default()) }
    }

    /// Reserves space for a write whose head layer is decided, and passes the write to its replication core.
    pub(super) fn submit_write(&mut self, pg: PgId, mut write: ClientWrite<Payload>) {
        let (request, place, layer) = (write.request, write.chunk, write.head.layer);
        let serves = self.slots.get(&pg).is_some_and(|slot| slot.core.is_serving());
        let range = BlockRange::around(write.extent.offset, write.extent.length).unwrap_or(BlockRange::WHOLE);
        let needs_space = serves && matches!(write.kind, WriteKind::Data(_));
        write.creates_chunk = needs_space && !self.store.has_room(ChunkId { layer, ..place }, range);
        write.spare = write.spare && write.creates_chunk && self.store.has_chunk_of(place.vtree);
        // S4: reserve a local unit before the core orders the write. The core itself reserves on the other replicas
        // and, for blocks of layers above 0, on all replicas (L14).
        if write.creates_chunk && layer == LayerId(0) {
            if !self.store.reserve(pg, place, self.kept_from_clients(write.spare)) {
                let spare = self.spare_units();
                let why =
                    format!("device {} has no space for another chunk; {spare} MiB are kept spare", self.own.device);
                return self.turn_away(request, RefusalCode::NoSpace, why);
            }
            self.pending.set_creates(request, place);
        }
        self.ask(pg, request, Event::Write(write));
    }

    /// Resubmits all queued requests; those that must still wait are queued again.
    pub(super) fn release_gate(&mut self) {
        for (request, admitted) in std::mem::take(&mut self.gate).waiting {
            let intent = if admitted.write.is_some() { Intent::Write } else { Intent::Read };
            let Some(authority) = self.pending.get(request).and_then(|pending| pending.authority.as_ref()) else {
                continue;
            };
            match authority.allows(&admitted.io, intent, self.surroundings()) {
                Ok(()) => self.submit(request, admitted),
                Err(Refused { code, why, .. }) => self.turn_away(request, code, why),
            }
            // Whether the next write needs a reservation depends on what this one allocated.
            self.decide();
        }
    }

    /// Recalls the unordered writes of these volumes, because their layer has just been closed (L6). The writes are
    /// refused and the clients resend them.
    pub(super) fn call_back(&mut self, volumes: &BTreeSet<VolumeId>) {
        #[cfg(test)]
        if self.tap.as_ref().is_some_and(|tap| tap.calls_nothing_back) {
            return;
        }
        if volumes.is_empty() {
            return;
        }
        let writes = self.pending.matching(|pending| pending.asks == Asks::Write && volumes.contains(&pending.volume));
        for (request, pg) in writes.into_iter().filter(|(request, _)| !self.gate.holds(*request)) {
            self.pending.call_back(request);
            self.events.push_back((pg, Event::Cancel { request }));
        }
        self.decide();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_common::{clock::MonotonicTime, map::ClusterMap};
    use pflex_proto::{
        ids::{PoolId, Revision, SdcId, VtreeId},
        pb,
        tree::Tree,
    };

    use super::*;
    use crate::{
        admission::{ConnectionId, test_authority},
        worker::{heads::tests::io, pending::Pending, spans::RequestSpan, testing},
    };

    fn map(revision: u64, volumes: Vec<pb::Volume>) -> Arc<ClusterMap> {
        let mut tree = Tree::new();
        tree.grow(LayerId(0)).unwrap();
        let trees = vec![tree.to_message(VtreeId(1), PoolId(1), Revision(1))];
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision, volumes, trees, ..Default::default() };
        Arc::new(ClusterMap::from_full(full).unwrap())
    }

    /// A shrink, a restore or a move holds requests and then raises the volume's epoch; a deletion removes the volume.
    #[tokio::test]
    async fn a_map_that_revokes_held_requests_is_confirmed() {
        let volume = |epoch| pb::Volume { id: 1, vtree_id: 1, epoch, head_layer_id: Some(1), ..Default::default() };
        let cut = pb::OpenCut { id: 7, attempt: 1, hold_from_byte: Some(0), ..Default::default() };
        for volumes_after in [vec![volume(2)], Vec::new()] {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device, &meta);
            let mut worker = Worker::new(config, Arc::default(), tokio::sync::mpsc::channel(1).1);
            let holding = map(5, vec![pb::Volume { cut: Some(cut), ..volume(1) }]);
            worker.on_map(Arc::clone(&holding));
            worker.put_in_force(&holding, Vec::new());
            let io = io(0);
            let request = worker.pending.add(Pending {
                connection: ConnectionId(1),
                frame_request: 1,
                sdc: SdcId(3),
                volume: io.volume,
                pg: io.pg,
                extent: Extent::block(0),
                asks: Asks::Read,
                since: MonotonicTime::now(),
                creates: None,
                authority: Some(test_authority()),
                called_back: false,
                span: RequestSpan::default(),
            });
            worker.submit(request, Admitted { io, write: None });
            assert!(worker.gate.holds(request));

            worker.on_map(map(6, volumes_after));
            worker.settle();
            assert!(worker.pending.get(request).is_none(), "the request is answered");
            assert_eq!(worker.counters.confirmed(), Revision(6));
        }
    }
}
