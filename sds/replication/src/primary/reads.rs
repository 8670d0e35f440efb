//! Reads at the primary (safety rule S5).
//!
//! The store is read immediately, and the checks follow when the data arrives. The epoch must be unchanged (a new epoch
//! empties this table) and the leases must still be valid. The reply waits until every overlapping write ordered by
//! then has committed, because the data may include it. Writes ordered later cannot be in the data.

use std::sync::Arc;

use pflex_base::fast_map::FastMap;
use pflex_proto::ids::{ChunkId, Sequence};
use pflex_proto::layer_tree::View;

use super::{Primary, window::WriteWindow};
use crate::{
    effect::Effect,
    event::ClientRead,
    limits::MAX_READS,
    rebuild::source::Resync,
    replica::{Pg, Role},
    scrub::repair::{RepairResult, RepairSource, Requester},
    state::{Cx, ReplicaState},
    types::{Extent, Head, Outcome, PgRejection, RequestId},
};

/// A read that has its data and waits for overlapping writes to commit.
#[derive(Debug)]
struct ParkedRead<D> {
    request: RequestId,
    until: Sequence,
    data: D,
}

/// A read that waits for the store, or for the repair of its blocks.
#[derive(Clone, Debug)]
struct PendingRead {
    chunk: ChunkId,
    head: Head,
    extent: Extent,
    repaired: RepairResult,
}

/// The client reads that a primary has started and not yet answered.
#[derive(Debug)]
pub(crate) struct Reads<D> {
    reading: FastMap<RequestId, PendingRead>,
    parked: Vec<ParkedRead<D>>,
}

impl<D> Default for Reads<D> {
    fn default() -> Self {
        Self { reading: FastMap::default(), parked: Vec::new() }
    }
}

impl<D> Reads<D> {
    pub(crate) fn is_full(&self) -> bool {
        self.reading.len() + self.parked.len() >= MAX_READS
    }

    fn begin(&mut self, request: RequestId, chunk: ChunkId, head: Head, extent: Extent) {
        self.reading.insert(request, PendingRead { chunk, head, extent, repaired: RepairResult::NotTried });
    }

    /// Records a repair's result and returns the parameters to retry the read; `None` if the read was aborted.
    pub(crate) fn retry(
        &mut self,
        request: RequestId,
        done: impl FnOnce(Extent) -> RepairResult,
    ) -> Option<(ChunkId, Option<Arc<View>>, Extent)> {
        let reading = self.reading.get_mut(&request)?;
        reading.repaired = done(reading.extent);
        Some((reading.chunk, reading.head.view.clone(), reading.extent))
    }

    pub(crate) fn park(&mut self, request: RequestId, until: Sequence, data: D) {
        self.parked.push(ParkedRead { request, until, data });
    }

    /// Removes and returns one parked read whose overlapping writes have committed.
    pub(crate) fn release(&mut self, committed: Sequence) -> Option<(RequestId, D)> {
        let ready = self.parked.iter().position(|parked| parked.until <= committed)?;
        let ParkedRead { request, data, .. } = self.parked.swap_remove(ready);
        Some((request, data))
    }

    /// Removes all reads at the end of the epoch. Sorted by request id to keep simulations deterministic.
    pub(crate) fn drain(&mut self) -> Vec<RequestId> {
        let reading = self.reading.drain().map(|(request, _)| request);
        let mut requests: Vec<_> = reading.chain(self.parked.drain(..).map(|parked| parked.request)).collect();
        requests.sort_unstable();
        requests
    }
}

impl<D> Pg<D> {
    /// Returns the chunks with ordered writes that a read would wait for (S5); none unless this is the primary.
    pub fn chunks_in_flight(&self) -> impl Iterator<Item = ChunkId> {
        let window = match &self.role {
            Role::Primary(primary) => Some(&primary.window),
            Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => None,
        };
        window.into_iter().flat_map(WriteWindow::chunks)
    }
}

impl<D: Clone> Primary<D> {
    pub(crate) fn on_read(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, read: ClientRead) {
        let ClientRead { request, chunk, head, extent, .. } = read;
        if let Some(refusal) = self.not_ready(base) {
            return cx.refuse(request, refusal);
        }
        if !self.holds_leases(base, cx) {
            return cx.refuse(request, PgRejection::NoLease { epoch: base.epoch() });
        }
        if self.reads.is_full() {
            return cx.refuse(request, PgRejection::Busy);
        }
        let view = head.view.clone();
        self.reads.begin(request, chunk, head, extent);
        cx.emit(Effect::Read { request, chunk, view, extent });
    }

    pub(crate) fn on_read_done(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        request: RequestId,
        data: Option<D>,
    ) {
        let Some(reading) = self.reads.reading.remove(&request) else { return };
        let PendingRead { chunk, extent, repaired, .. } = reading;
        let Some(data) = data else {
            let refusal = match (repaired, self.repair_source(base)) {
                (RepairResult::NotTried, RepairSource::Available) => {
                    self.reads.reading.insert(request, reading);
                    return self.repair(base, cx, chunk, extent, Requester::Read(request));
                }
                (RepairResult::NotTried, RepairSource::Nowhere) => {
                    cx.emit(Effect::Unreadable { chunk, extent });
                    PgRejection::Unreadable
                }
                (repaired, _) => repaired.refusal(),
            };
            return cx.refuse(request, refusal);
        };
        // The data read may include a write that can still be rolled back, so wait for it to commit (safety rule S5).
        let until = self.window.last_overlapping(chunk, extent);
        planted!(DirtyRead => let until = None);
        planted!(ReadByLayer => let until = self.window.last_overlapping_in(reading.head.layer, chunk, extent));
        match until {
            Some(until) => self.reads.park(request, until, data),
            None => self.answer_read(base, cx, request, data),
        }
    }

    /// Repeats a read whose coded blocks have moved to another stripe.
    pub(crate) fn read_again(&self, cx: &mut Cx<'_, D>, request: RequestId) {
        if let Some(PendingRead { chunk, head, extent, .. }) = self.reads.reading.get(&request) {
            cx.emit(Effect::Read { request, chunk: *chunk, view: head.view.clone(), extent: *extent });
        }
    }

    /// Fails a read of coded blocks. The secondaries have only the same references, so there is no repair.
    pub(crate) fn refuse_read(&mut self, cx: &mut Cx<'_, D>, request: RequestId, refusal: PgRejection) {
        if self.reads.reading.remove(&request).is_some() {
            cx.refuse(request, refusal);
        }
    }

    pub(crate) fn release_reads(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let answered = self.last_acknowledged(base);
        while let Some((request, data)) = self.reads.release(answered) {
            self.answer_read(base, cx, request, data);
        }
    }

    /// Replies to a read, checking the leases last (safety rule S5). While they are valid, no other primary can have
    /// acknowledged a write, so the data is the latest committed.
    pub(crate) fn answer_read(&self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, request: RequestId, data: D) {
        if self.holds_leases(base, cx) && !base.failed {
            cx.emit(Effect::Reply { request, outcome: Outcome::Read { data } });
        } else {
            cx.refuse(request, PgRejection::NoLease { epoch: base.epoch() });
        }
    }

    /// Returns whether this primary has a lease from every replica that could be promoted: the secondaries and a
    /// proposed joiner (safety rules S3, S6). A sole replica needs none.
    pub(crate) fn holds_leases(&self, base: &ReplicaState<D>, cx: &Cx<'_, D>) -> bool {
        let joiner = self.resync.iter().filter(|join| self.membership.proposes(join.member())).map(Resync::member);
        let mut granters = self.secondaries.iter().map(|secondary| secondary.member).chain(joiner);
        planted!(ReadWithoutLease => return true);
        granters.all(|granter| cx.leases.holds(cx.now, granter, base.id, base.epoch()))
    }
}
