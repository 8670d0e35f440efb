//! Requests that were admitted but not yet answered: where each reply goes, and which requests must drain before a
//! revocation is confirmed (safety rule S20).

use std::collections::{HashMap, HashSet, VecDeque};

use pflex_common::{clock::MonotonicTime, fast_map::FastMap};
use pflex_proto::ids::{ChunkId, PgId, Revision, SdcId, VolumeId};

use super::trace_spans::RequestSpan;
use crate::{
    io_authorization::{Authorization, ConnectionId},
    planted_bugs,
    replication::{Extent, RequestId},
};

/// Bounds the writes of stalled PGs, whose credit has lapsed. Well above what the credit allows.
const MAX_WRITTEN_BYTES: u64 = 24 << 20;
/// The same for a PG's only write, so that stalled PGs do not stop the others.
const MAX_WRITTEN_BYTES_FOR_IDLE_PG: u64 = 48 << 20;

/// Whether a pending client request is a read, a write, a FLUSH or a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestKind {
    Read,
    /// Asks which blocks have data. The replication core treats it as a read of the same range, under the same rules
    /// (safety rules S5, S6).
    Allocation,
    /// Asks which blocks differ from this snapshot. The replication core treats it as a read too.
    Changes(VolumeId),
    /// A client request that writes, trims or zeroes a range.
    Write,
    /// A client request to make its acknowledged writes durable, in a writeback pool.
    Flush,
}

/// A client request that the device has accepted and not answered yet.
#[derive(Clone, Debug)]
pub(crate) struct PendingRequest {
    pub(crate) connection: ConnectionId,
    /// The request id in the frame header, which the reply echoes.
    pub(crate) frame_request_id: u64,
    pub(crate) sdc: SdcId,
    pub(crate) volume: VolumeId,
    pub(crate) pg: PgId,
    pub(crate) extent: Extent,
    pub(crate) kind: RequestKind,
    pub(crate) admitted_at: MonotonicTime,
    /// The chunk that the write may create, for which space is reserved on this device (safety rule S4).
    pub(crate) reserved_chunk: Option<ChunkId>,
    /// The IO token's authorization, checked again when a read's data arrives and while a write waits to be ordered
    /// (safety rule S20). `None` for a volume move's write.
    pub(crate) authorization: Option<Authorization>,
    /// The write was cancelled because a snapshot or volume move closed its layer, not because of its session (layer
    /// rule L6).
    pub(crate) recalled: bool,
    /// The data that the request has passed to its replication core.
    pub(crate) written_bytes: u32,
    pub(crate) span: RequestSpan,
}

impl PendingRequest {
    /// Returns the data that the request moves: none for a trim or a query.
    pub(crate) fn data_bytes(&self) -> u32 {
        if self.kind == RequestKind::Read { self.extent.length } else { self.written_bytes }
    }
}

/// The client requests that this device has accepted and not answered yet.
#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    open: FastMap<RequestId, PendingRequest>,
    last: RequestId,
    written_bytes: u64,
    /// The number of pending requests that share each chunk's space reservation.
    reservation_users: HashMap<(PgId, ChunkId), usize>,
    /// In a coded pool, the blocks that each admitted write adds to its PG's data, and their sum for each PG (E17).
    added: HashMap<RequestId, u32>,
    added_to_pg: HashMap<PgId, u64>,
    /// For each cluster map that revoked access of pending requests: the revision of the previous map, and those
    /// requests. Maps skip revisions, and the revocation may be in any of the skipped ones.
    drains: VecDeque<(Revision, HashSet<RequestId>)>,
    newest: Revision,
}

impl PendingRequests {
    pub(crate) fn add(&mut self, request: PendingRequest) -> RequestId {
        self.last.0 += 1;
        if let Some(chunk) = request.reserved_chunk {
            *self.reservation_users.entry((request.pg, chunk)).or_default() += 1;
        }
        self.open.insert(self.last, request);
        self.last
    }

    /// Allocates an id for an internal operation, without registering a pending client request.
    pub(crate) const fn next_id(&mut self) -> RequestId {
        self.last.0 += 1;
        self.last
    }

    /// Records that space for `chunk` is reserved for a pending request (safety rule S4).
    pub(crate) fn set_reserved_chunk(&mut self, id: RequestId, chunk: ChunkId) {
        if let Some(request) = self.open.get_mut(&id) {
            request.reserved_chunk = Some(chunk);
            *self.reservation_users.entry((request.pg, chunk)).or_default() += 1;
        }
    }

    /// Counts a write's data as in flight, unless there is too much.
    pub(crate) fn admit_write(&mut self, id: RequestId, pg: PgId, bytes: u32) -> bool {
        let is_writing = |other: &PendingRequest| other.pg == pg && other.written_bytes > 0;
        let is_full = self.written_bytes >= MAX_WRITTEN_BYTES && !planted_bugs::has_no_flow_control();
        if is_full && (self.written_bytes >= MAX_WRITTEN_BYTES_FOR_IDLE_PG || self.open.values().any(is_writing)) {
            return false;
        }
        if let Some(request) = self.open.get_mut(&id) {
            request.written_bytes += bytes;
            self.written_bytes += u64::from(bytes);
        }
        true
    }

    pub(crate) fn set_added_blocks(&mut self, id: RequestId, blocks: u32) {
        if let Some(request) = self.open.get(&id).filter(|_| blocks > 0) {
            self.added.insert(id, blocks);
            *self.added_to_pg.entry(request.pg).or_default() += u64::from(blocks);
        }
    }

    /// Returns the blocks that the unanswered writes add to a coded PG.
    pub(crate) fn added_blocks(&self, pg: PgId) -> u64 {
        self.added_to_pg.get(&pg).copied().unwrap_or(0)
    }

    pub(crate) fn mark_recalled(&mut self, id: RequestId) {
        self.open.entry(id).and_modify(|request| request.recalled = true);
    }

    pub(crate) fn remove(&mut self, id: RequestId) -> Option<PendingRequest> {
        for (_, waiting) in &mut self.drains {
            waiting.remove(&id);
        }
        let request = self.open.remove(&id)?;
        self.written_bytes -= u64::from(request.written_bytes);
        if !self.added.is_empty()
            && let Some(blocks) = self.added.remove(&id)
        {
            self.added_to_pg.entry(request.pg).and_modify(|sum| *sum -= u64::from(blocks));
        }
        if let Some(chunk) = request.reserved_chunk
            && let Some(count) = self.reservation_users.get_mut(&(request.pg, chunk))
        {
            *count -= 1;
            if *count == 0 {
                self.reservation_users.remove(&(request.pg, chunk));
            }
        }
        Some(request)
    }

    /// Returns whether any pending request still needs this chunk's space reservation.
    pub(crate) fn needs_reservation(&self, pg: PgId, chunk: ChunkId) -> bool {
        self.reservation_users.contains_key(&(pg, chunk))
    }

    pub(crate) fn get(&self, id: RequestId) -> Option<&PendingRequest> {
        self.open.get(&id)
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = RequestId> {
        self.open.keys().copied()
    }

    /// Returns the unanswered client requests that match `predicate`, with their PGs.
    pub(crate) fn matching(&self, predicate: impl Fn(&PendingRequest) -> bool) -> Vec<(RequestId, PgId)> {
        self.open.iter().filter(|(_, request)| predicate(request)).map(|(id, request)| (*id, request.pg)).collect()
    }

    /// Records that the revocations of map `revision` are complete once these requests are answered. Some may be
    /// answered already: cancelling a request that is held for a snapshot answers it at once.
    pub(crate) fn drain(&mut self, revision: Revision, mut requests: HashSet<RequestId>) {
        let previous = std::mem::replace(&mut self.newest, revision);
        requests.retain(|request| self.open.contains_key(request));
        if !requests.is_empty() {
            self.drains.push_back((previous, requests));
        }
    }

    /// Returns the newest cluster map revision for which all requests with revoked access have been answered.
    pub(crate) fn confirmed(&mut self) -> Revision {
        while self.drains.front().is_some_and(|(_, waiting)| waiting.is_empty()) {
            self.drains.pop_front();
        }
        self.drains.front().map_or(self.newest, |(previous, _)| *previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(volume: u64) -> PendingRequest {
        PendingRequest {
            connection: ConnectionId(1),
            frame_request_id: 1,
            sdc: SdcId(1),
            volume: VolumeId(volume),
            pg: PgId::default(),
            extent: Extent { offset: 0, length: 1 },
            kind: RequestKind::Write,
            admitted_at: MonotonicTime::default(),
            reserved_chunk: None,
            authorization: Some(crate::io_authorization::test_authorization()),
            recalled: false,
            written_bytes: 0,
            span: RequestSpan::default(),
        }
    }

    #[test]
    fn a_revocation_is_confirmed_when_older_admissions_have_drained() {
        let mut pending = PendingRequests::default();
        let revoked = pending.add(request(1));
        let other = pending.add(request(2));
        let waiting = pending.matching(|request| request.volume == VolumeId(1)).into_iter().map(|(id, _)| id).collect();
        pending.drain(Revision(6), HashSet::new());
        pending.drain(Revision(7), waiting);
        pending.drain(Revision(9), HashSet::new());
        assert_eq!(pending.confirmed(), Revision(6));
        pending.remove(other);
        assert_eq!(pending.confirmed(), Revision(6));
        pending.remove(revoked);
        assert_eq!(pending.confirmed(), Revision(9));
    }

    #[test]
    fn revisions_that_a_map_skipped_are_not_confirmed_before_its_revocations() {
        let mut pending = PendingRequests::default();
        let revoked = pending.add(request(1));
        pending.drain(Revision(5), HashSet::new());
        pending.drain(Revision(9), [revoked].into());
        assert_eq!(pending.confirmed(), Revision(5), "the unmap may have been revision 6");
    }

    #[test]
    fn the_writes_of_a_stalled_pg_are_bounded_and_do_not_stop_another() {
        let mut pending = PendingRequests::default();
        let write = |pending: &mut PendingRequests, index| {
            let pg = PgId { index: pflex_proto::ids::PgIndex(index), ..PgId::default() };
            let id = pending.add(PendingRequest { pg, ..request(1) });
            pending.admit_write(id, pg, 1 << 20).then_some(id)
        };
        let stalled: Vec<_> = (0..100).filter_map(|_| write(&mut pending, 0)).collect();
        assert_eq!(stalled.len() as u64, MAX_WRITTEN_BYTES >> 20);
        assert!(write(&mut pending, 1).is_some());
        stalled[..2].iter().for_each(|id| _ = pending.remove(*id));
        assert!(write(&mut pending, 0).is_some());
        (2..200).for_each(|index| _ = write(&mut pending, index));
        assert_eq!(pending.written_bytes, MAX_WRITTEN_BYTES_FOR_IDLE_PG);
    }

    #[test]
    fn a_reservation_is_needed_until_its_last_request_is_answered() {
        let mut pending = PendingRequests::default();
        let pg = PgId::default();
        let chunk = ChunkId::default();
        let [first, resent] =
            [(); 2].map(|()| pending.add(PendingRequest { reserved_chunk: Some(chunk), ..request(1) }));
        pending.remove(first);
        pending.remove(first);
        assert!(pending.needs_reservation(pg, chunk));
        pending.remove(resent);
        assert!(!pending.needs_reservation(pg, chunk));
    }
}
