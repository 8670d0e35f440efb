//! Per-chunk locks that make writes wait before they are ordered. A chunk is locked during its resync (safety rule
//! S10), a read-modify-write (S15), a space reservation (S4), a block or scrub repair (S13), and while too many of its
//! blocks are in flight across several layers (L9).
//!
//! A chunk has one lock at a time. Writes that arrive meanwhile queue behind it and are readmitted in order.

use std::collections::{BTreeSet, VecDeque};

use pflex_base::fast_map::FastMap;
use pflex_proto::ids::{ChunkId, Member};

use crate::{
    event::ClientWrite,
    limits::MAX_QUEUED,
    scrub::repair::RepairResult,
    types::{Extent, RequestId, ReservationId, WriteKind},
};

/// Why the primary has locked a chunk against client writes.
#[derive(Debug)]
pub(crate) enum LockReason<D> {
    /// The chunk is locked while it is copied to a replica under resync.
    Syncing,
    /// The chunk is locked for this unaligned write's read-modify-write.
    Merging(ClientWrite<D>),
    /// This write would create the chunk, and these secondaries have not yet granted the space.
    Reserving(ClientWrite<D>, Vec<Member>),
    /// Ordering this write could make the replicas differ by more than one atomic repair can fix (layer rule L9).
    DivergenceLimit(ClientWrite<D>),
    /// The chunk is locked while unreadable blocks are repaired, for this unaligned write if there is one.
    Repairing(Option<ClientWrite<D>>),
    /// The chunk is locked while a scrub compares it although it is busy, or overwrites a replica that differs.
    Scrubbing,
}

/// A primary's lock on one chunk, with the client writes that wait for it.
#[derive(Debug)]
pub(crate) struct ChunkLock<D> {
    pub(crate) reason: LockReason<D>,
    pub(crate) waiting: VecDeque<ClientWrite<D>>,
    /// The write that owns the chunk lock was cancelled, and is rejected when the lock is released.
    pub(crate) cancelled: bool,
    /// The result of repairing the edge blocks of a read-modify-write.
    pub(crate) repaired: RepairResult,
}

impl<D> ChunkLock<D> {
    /// Returns the client write that owns the chunk lock, if any, and all requests queued behind it.
    fn requests(self) -> impl Iterator<Item = RequestId> {
        let first = match self.reason {
            LockReason::Syncing | LockReason::Scrubbing | LockReason::Repairing(None) => None,
            LockReason::Merging(write)
            | LockReason::Reserving(write, _)
            | LockReason::DivergenceLimit(write)
            | LockReason::Repairing(Some(write)) => Some(write.request),
        };
        first.into_iter().chain(self.waiting.into_iter().map(|write| write.request))
    }
}

/// The chunks that a primary has locked against client writes.
#[derive(Debug)]
pub(crate) struct ChunkLocks<D> {
    chunks: FastMap<ChunkId, ChunkLock<D>>,
    merging: FastMap<RequestId, ChunkId>,
    /// The chunks locked because more in-flight writes would let their replicas differ too much (layer rule L9).
    throttled: BTreeSet<ChunkId>,
    queued: usize,
}

impl<D> Default for ChunkLocks<D> {
    fn default() -> Self {
        Self { chunks: FastMap::default(), merging: FastMap::default(), throttled: BTreeSet::new(), queued: 0 }
    }
}

impl<D: Clone> ChunkLocks<D> {
    pub(crate) fn is_locked(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// Locks a chunk against client writes. It must not be locked already.
    pub(crate) fn lock(&mut self, chunk: ChunkId, reason: LockReason<D>) {
        if let LockReason::Merging(write) = &reason {
            self.merging.insert(write.request, chunk);
        }
        if let LockReason::DivergenceLimit(_) = &reason {
            self.throttled.insert(chunk);
        }
        let before = self.chunks.insert(
            chunk,
            ChunkLock { reason, waiting: VecDeque::new(), cancelled: false, repaired: RepairResult::NotTried },
        );
        assert!(before.is_none(), "a chunk is never locked twice");
    }

    /// Queues a write behind its chunk's lock. Fails with the request id if the queue is full.
    pub(crate) fn queue(&mut self, write: ClientWrite<D>) -> Result<(), RequestId> {
        match self.chunks.get_mut(&write.chunk) {
            Some(lock) if self.queued < MAX_QUEUED => {
                self.queued += 1;
                lock.waiting.push_back(write);
                Ok(())
            }
            Some(_) | None => Err(write.request),
        }
    }

    /// Cancels a write (safety rules S9, S20). Returns `true` if it was removed from a queue, so that the caller must
    /// reject it. A write that owns a lock is rejected when the lock is released; a write not found here is unaffected.
    pub(crate) fn cancel(&mut self, request: RequestId) -> bool {
        for lock in self.chunks.values_mut() {
            if let Some(index) = lock.waiting.iter().position(|write| write.request == request) {
                lock.waiting.remove(index);
                self.queued -= 1;
                return true;
            }
            if let LockReason::Merging(write)
            | LockReason::Reserving(write, _)
            | LockReason::DivergenceLimit(write)
            | LockReason::Repairing(Some(write)) = &lock.reason
                && write.request == request
            {
                lock.cancelled = true;
            }
        }
        false
    }

    pub(crate) fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut ChunkLock<D>> {
        self.chunks.get_mut(&chunk)
    }

    /// Returns the chunks whose space reservation secondary `member` has not answered, each with its `spare` flag.
    pub(crate) fn reserving(&self, member: Member) -> Vec<(ChunkId, bool)> {
        let missing = |(chunk, lock): (&ChunkId, &ChunkLock<D>)| match &lock.reason {
            LockReason::Reserving(write, missing) if missing.contains(&member) => Some((*chunk, write.spare)),
            _ => None,
        };
        let mut chunks: Vec<_> = self.chunks.iter().filter_map(missing).collect();
        chunks.sort_unstable();
        chunks
    }

    /// Returns the space reservations of the writes that wait for a chunk lock.
    pub(crate) fn block_reservations(&self) -> impl Iterator<Item = ReservationId> {
        let owner_reservation = |lock: &ChunkLock<D>| match &lock.reason {
            LockReason::Syncing | LockReason::Scrubbing | LockReason::Repairing(None) => None,
            LockReason::Merging(write)
            | LockReason::Reserving(write, _)
            | LockReason::DivergenceLimit(write)
            | LockReason::Repairing(Some(write)) => write.head.reservation,
        };
        self.chunks.values().flat_map(move |lock| {
            owner_reservation(lock).into_iter().chain(lock.waiting.iter().filter_map(|write| write.head.reservation))
        })
    }

    /// Returns a chunk that was locked to limit replica divergence (layer rule L9) and whose write `is_blocked` no
    /// longer blocks.
    pub(crate) fn next_unthrottled(&self, is_blocked: impl Fn(&ClientWrite<D>) -> bool) -> Option<ChunkId> {
        let can_proceed = |chunk: &&ChunkId| match self.chunks.get(chunk).map(|lock| &lock.reason) {
            Some(LockReason::DivergenceLimit(write)) => !is_blocked(write),
            _ => false,
        };
        self.throttled.iter().find(can_proceed).copied()
    }

    /// Ends the read phase of an unaligned write's read-modify-write and returns the locked chunk.
    pub(crate) fn merged(&mut self, request: RequestId) -> Option<ChunkId> {
        self.merging.remove(&request)
    }

    /// Returns whether the chunk is locked for resync or repair, so that no write is about to be ordered on it.
    pub(crate) fn is_quiesced(&self, chunk: ChunkId) -> bool {
        let reason = self.chunks.get(&chunk).map(|lock| &lock.reason);
        matches!(reason, Some(LockReason::Syncing | LockReason::Scrubbing | LockReason::Repairing(_)))
    }

    pub(crate) fn is_locked_for_repair(&self, chunk: ChunkId) -> bool {
        matches!(self.chunks.get(&chunk).map(|hold| &hold.reason), Some(LockReason::Repairing(_)))
    }

    /// Turns a failed read-modify-write into a repair and returns the extent to repair. At most once per write.
    pub(crate) fn repair_for_merge(&mut self, chunk: ChunkId) -> Option<Extent> {
        let lock =
            self.chunks.get_mut(&chunk).filter(|lock| !lock.cancelled && lock.repaired == RepairResult::NotTried)?;
        let LockReason::Merging(write) = &lock.reason else { return None };
        let extent = write.extent;
        let write = write.clone();
        lock.reason = LockReason::Repairing(Some(write));
        Some(extent)
    }

    /// Resumes a read-modify-write after its unreadable edge blocks were repaired. Returns the write and its data.
    pub(crate) fn resume_merge(
        &mut self,
        chunk: ChunkId,
        done: impl FnOnce(Extent) -> RepairResult,
    ) -> Option<(ClientWrite<D>, D)> {
        let lock = self.chunks.get_mut(&chunk)?;
        let LockReason::Repairing(Some(write)) = &lock.reason else { return None };
        let WriteKind::Data(data) = &write.kind else { return None };
        let write = write.clone();
        let data = data.clone();
        lock.reason = LockReason::Merging(write.clone());
        lock.repaired = done(write.extent);
        self.merging.insert(write.request, chunk);
        Some((write, data))
    }

    /// Unlocks a chunk. The caller must resubmit the client writes that waited for the lock.
    pub(crate) fn unlock(&mut self, chunk: ChunkId) -> Option<ChunkLock<D>> {
        let lock = self.chunks.remove(&chunk)?;
        self.throttled.remove(&chunk);
        self.queued -= lock.waiting.len();
        Some(lock)
    }

    /// Drops all locks at the end of the epoch. Returns their requests, sorted to keep simulations deterministic.
    pub(crate) fn drain(&mut self) -> Vec<RequestId> {
        self.queued = 0;
        self.merging.clear();
        self.throttled.clear();
        let mut requests: Vec<_> = self.chunks.drain().flat_map(|(_, lock)| lock.requests()).collect();
        requests.sort_unstable();
        requests
    }
}
