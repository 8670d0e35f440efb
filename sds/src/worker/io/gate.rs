//! The snapshot gate: queues the admitted reads and writes that must wait according to
//! [`super::heads`].
//!
//! A request is queued after admission, because a session's sequence numbers must increase, and before its layer and
//! space reservation are decided. A queued request is pending like any other, so a newer session or a revocation
//! discards it (safety rules S9, S20). Its token is checked again when it is released.

use std::collections::BTreeMap;

use pflex_proto::data::IoHeader;

use crate::{
    checksummed_payload::Payload,
    replication::{ClientWrite, RequestId, WriteKind},
};

/// Memory limit for queued requests: what a fast device receives during a snapshot's first pause.
const MAX_BYTES: usize = 64 << 20;
/// Memory charged, in addition to its data, for each request that is queued while IO is paused for a snapshot.
const OVERHEAD_BYTES: usize = 1 << 10;
/// An admitted read or write for which the volume's writable snapshot layer (head) is not decided yet.
#[derive(Debug)]
pub(crate) struct AdmittedRequest {
    pub(crate) io: IoHeader,
    /// The client write that waits for its volume's writable snapshot layer to be decided; `None` for a read.
    pub(crate) write: Option<ClientWrite<Payload>>,
}

/// The client requests that wait while IO is paused for a snapshot, oldest first.
#[derive(Debug, Default)]
pub(crate) struct BarrierGate {
    waiting: BTreeMap<RequestId, AdmittedRequest>,
    bytes: usize,
}

impl AdmittedRequest {
    fn bytes(&self) -> usize {
        let has_data = self.write.as_ref().is_some_and(|write| matches!(write.kind, WriteKind::Data(_)));
        OVERHEAD_BYTES + if has_data { self.io.length as usize } else { 0 }
    }
}

impl BarrierGate {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn holds(&self, request: RequestId) -> bool {
        self.waiting.contains_key(&request)
    }

    /// Removes a request from those that wait for a snapshot's IO pause to end. Returns whether it was queued.
    pub(crate) fn remove(&mut self, request: RequestId) -> bool {
        self.waiting.remove(&request).inspect(|admitted| self.bytes -= admitted.bytes()).is_some()
    }

    /// Queues a client request while IO is paused for a snapshot. Returns `false` if the queue is full.
    pub(crate) fn hold(&mut self, request: RequestId, admitted: AdmittedRequest) -> bool {
        let fits = self.bytes + admitted.bytes() <= MAX_BYTES;
        if fits {
            self.bytes += admitted.bytes();
            self.waiting.insert(request, admitted);
        }
        fits
    }

    /// Removes and returns all client requests that were queued while IO was paused for a snapshot.
    pub(crate) fn take_all(&mut self) -> BTreeMap<RequestId, AdmittedRequest> {
        std::mem::take(self).waiting
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_common::{clock::MonotonicTime, map::ClusterMap};
    use pflex_proto::{
        ids::{LayerId, PoolId, Revision, SdcId, VtreeId},
        layer_tree::Tree,
        pb,
    };

    use crate::{
        io_authorization::{ConnectionId, test_authorization},
        replication::Extent,
        worker::{
            event_loop::Worker,
            io::{
                gate::AdmittedRequest,
                heads::tests::io,
                pending_requests::{PendingRequest, RequestKind},
                trace_spans::RequestSpan,
            },
            testing,
        },
    };

    fn map(revision: u64, volumes: Vec<pb::Volume>) -> Arc<ClusterMap> {
        let mut tree = Tree::new();
        tree.add_layer(LayerId(0)).unwrap();
        let trees = vec![tree.to_message(VtreeId(1), PoolId(1), Revision(1))];
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision, volumes, trees, ..Default::default() };
        Arc::new(ClusterMap::from_full(full).unwrap())
    }

    /// A volume shrink, restore or move holds requests and then revokes them by raising the volume's epoch; a deletion
    /// revokes them by removing the volume.
    #[tokio::test]
    async fn a_map_that_revokes_held_requests_is_confirmed() {
        let volume = |epoch| pb::Volume { id: 1, vtree_id: 1, epoch, head_layer_id: Some(1), ..Default::default() };
        let barrier = pb::OpenCut { id: 7, attempt: 1, hold_from_byte: Some(0), ..Default::default() };
        for volumes_after in [vec![volume(2)], Vec::new()] {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device, &meta);
            let mut worker = Worker::new(config, Arc::default(), tokio::sync::mpsc::channel(1).1);
            let holding = map(5, vec![pb::Volume { cut: Some(barrier), ..volume(1) }]);
            worker.on_map(Arc::clone(&holding));
            worker.put_in_force(&holding, Vec::new());
            let io = io(0);
            let request = worker.requests.add(PendingRequest {
                connection: ConnectionId(1),
                frame_request_id: 1,
                sdc: SdcId(3),
                volume: io.volume,
                pg: io.pg,
                extent: Extent::block(0),
                kind: RequestKind::Read,
                admitted_at: MonotonicTime::now(),
                reserved_chunk: None,
                authorization: Some(test_authorization()),
                recalled: false,
                written_bytes: 0,
                span: RequestSpan::default(),
            });
            let (_, requests, mut cx) = worker.client_io();
            requests.submit(&mut cx, request, AdmittedRequest { io, write: None });
            assert!(worker.requests.gate().holds(request));

            worker.on_map(map(6, volumes_after));
            worker.settle();
            assert!(worker.requests.pending().get(request).is_none(), "the request is answered");
            assert_eq!(worker.env.counters.confirmed(), Revision(6));
        }
    }
}
