//! Requests that were admitted but not yet answered: where each reply goes, and which requests must drain before a
//! revocation is confirmed (S20).

use std::collections::{HashMap, HashSet, VecDeque};

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::{ChunkId, PgId, Revision, SdcId, VolumeId};

use super::spans::RequestSpan;
use crate::{
    admission::{Authority, ConnectionId},
    replication::{Extent, RequestId},
};

/// The kind of a client request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Asks {
    /// Reads data.
    Read,
    /// Asks which blocks have data. The replication core treats it as a read of the same range, under the same rules
    /// (S5, S6).
    Allocation,
    /// Asks which blocks differ from this snapshot. The replication core treats it as a read too.
    Changes(VolumeId),
    /// Writes, trims or zeroes a range.
    Write,
    /// Makes acknowledged writes durable, in a writeback pool.
    Flush,
}

/// An admitted request that has not been answered yet.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) connection: ConnectionId,
    /// The request id in the frame header, which the reply echoes.
    pub(super) frame_request: u64,
    pub(super) sdc: SdcId,
    pub(super) volume: VolumeId,
    pub(super) pg: PgId,
    pub(super) extent: Extent,
    pub(super) asks: Asks,
    pub(super) since: MonotonicTime,
    /// The chunk that the write may create, for which space is reserved on this device (S4).
    pub(super) creates: Option<ChunkId>,
    /// Checked again when a read's data arrives, and while a write waits to be ordered (S20). `None` for a volume
    /// move's write.
    pub(super) authority: Option<Authority>,
    /// The write was cancelled because its layer was closed, not because of its session (L6).
    pub(super) called_back: bool,
    pub(super) span: RequestSpan,
}

/// The table of pending requests.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    open: HashMap<RequestId, Pending>,
    last: RequestId,
    /// The number of pending requests that share each chunk's space reservation.
    creating: HashMap<(PgId, ChunkId), usize>,
    /// For each map that revoked open requests: the revision of the previous map, and those requests. Maps skip
    /// revisions, and the revocation may be any of the skipped ones.
    drains: VecDeque<(Revision, HashSet<RequestId>)>,
    newest: Revision,
}

impl PendingRequests {
    pub(super) fn add(&mut self, request: Pending) -> RequestId {
        self.last.0 += 1;
        if let Some(chunk) = request.creates {
            *self.creating.entry((request.pg, chunk)).or_default() += 1;
        }
        self.open.insert(self.last, request);
        self.last
    }

    /// Allocates a new request id without registering a request, for internal use.
    pub(super) const fn next_id(&mut self) -> RequestId {
        self.last.0 += 1;
        self.last
    }

    /// Records that space for `chunk` is reserved for a pending request (S4).
    pub(super) fn set_creates(&mut self, id: RequestId, chunk: ChunkId) {
        if let Some(request) = self.open.get_mut(&id) {
            request.creates = Some(chunk);
            *self.creating.entry((request.pg, chunk)).or_default() += 1;
        }
    }

    pub(super) fn call_back(&mut self, id: RequestId) {
        self.open.entry(id).and_modify(|request| request.called_back = true);
    }

    pub(super) fn remove(&mut self, id: RequestId) -> Option<Pending> {
        for (_, waiting) in &mut self.drains {
            waiting.remove(&id);
        }
        let request = self.open.remove(&id)?;
        if let Some(chunk) = request.creates
            && let Some(count) = self.creating.get_mut(&(request.pg, chunk))
        {
            *count -= 1;
            if *count == 0 {
                self.creating.remove(&(request.pg, chunk));
            }
        }
        Some(request)
    }

    /// Returns whether any pending request still needs this chunk's space reservation.
    pub(super) fn creates(&self, pg: PgId, chunk: ChunkId) -> bool {
        self.creating.contains_key(&(pg, chunk))
    }

    pub(super) fn get(&self, id: RequestId) -> Option<&Pending> {
        self.open.get(&id)
    }

    pub(super) fn ids(&self) -> impl ExactSizeIterator<Item = RequestId> {
        self.open.keys().copied()
    }

    /// Returns the requests that match the predicate `of`, with their PGs.
    pub(super) fn matching(&self, of: impl Fn(&Pending) -> bool) -> Vec<(RequestId, PgId)> {
        self.open.iter().filter(|(_, request)| of(request)).map(|(id, request)| (*id, request.pg)).collect()
    }

    /// Records that map `revision` is confirmed once these requests are answered. Some may be answered already:
    /// cancelling a request that waits at the gate answers it at once.
    pub(super) fn drain(&mut self, revision: Revision, mut requests: HashSet<RequestId>) {
        let previous = std::mem::replace(&mut self.newest, revision);
        requests.retain(|request| self.open.contains_key(request));
        if !requests.is_empty() {
            self.drains.push_back((previous, requests));
        }
    }

    /// Returns the newest map revision whose revoked requests have all been answered.
    pub(super) fn confirmed(&mut self) -> Revision {
        while self.drains.front().is_some_and(|(_, waiting)| waiting.is_empty()) {
            self.drains.pop_front();
        }
        self.drains.front().map_or(self.newest, |(previous, _)| *previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(volume: u64) -> Pending {
        Pending {
            connection: ConnectionId(1),
            frame_request: 1,
            sdc: SdcId(1),
            volume: VolumeId(volume),
            pg: PgId::default(),
            extent: Extent { offset: 0, length: 1 },
            asks: Asks::Write,
            since: MonotonicTime::default(),
            creates: None,
            authority: Some(crate::admission::test_authority()),
            called_back: false,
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
    fn space_is_somebodys_until_the_last_request_that_it_was_set_aside_for_is_answered() {
        let (mut pending, pg, chunk) = (PendingRequests::default(), PgId::default(), ChunkId::default());
        let [first, resent] = [(); 2].map(|()| pending.add(Pending { creates: Some(chunk), ..request(1) }));
        pending.remove(first);
        pending.remove(first);
        assert!(pending.creates(pg, chunk));
        pending.remove(resent);
        assert!(!pending.creates(pg, chunk));
    }
}
