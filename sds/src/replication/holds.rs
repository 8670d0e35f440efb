//! Per-chunk locks ("holds") that make writes wait before they are ordered. A chunk is locked during its resync (S10),
//! a read-modify-write (S15), a space reservation (S4), a block or scrub repair (S13), and while too many of its blocks
//! are in flight across several layers (L9).
//!
//! A chunk has one lock at a time. Writes that arrive meanwhile queue behind it and are readmitted in order.

use std::collections::{BTreeSet, HashMap, VecDeque};

use pflex_proto::ids::{ChunkId, Member};

use super::event::ClientWrite;
use super::limits::MAX_HELD;
use super::repairs::Repaired;
use super::types::{Ask, Extent, RequestId, WriteKind};

/// Why a chunk is locked.
#[derive(Debug)]
pub(super) enum Reason<D> {
    /// The chunk is being copied to a joiner.
    Syncing,
    /// This unaligned write's read-modify-write is in progress.
    Merging(ClientWrite<D>),
    /// This write would create the chunk, and these secondaries have not yet granted the space.
    Reserving(ClientWrite<D>, Vec<Member>),
    /// Ordering this write could make the replicas differ by too much (L9).
    Crowded(ClientWrite<D>),
    /// Unreadable blocks are being repaired, for this unaligned write if there is one.
    Repairing(Option<ClientWrite<D>>),
    /// Scrub is overwriting a secondary that differs.
    Mending,
}

/// The lock on one chunk.
#[derive(Debug)]
pub(super) struct Hold<D> {
    pub(super) reason: Reason<D>,
    pub(super) waiting: VecDeque<ClientWrite<D>>,
    /// The write that owns the lock was cancelled, and is rejected when the lock is released.
    pub(super) cancelled: bool,
    /// The result of repairing the edge blocks of a read-modify-write.
    pub(super) repaired: Repaired,
}

impl<D> Hold<D> {
    /// Returns the lock's owner, if it is a write, and all queued requests.
    fn requests(self) -> impl Iterator<Item = RequestId> {
        let first = match self.reason {
            Reason::Syncing | Reason::Mending | Reason::Repairing(None) => None,
            Reason::Merging(write)
            | Reason::Reserving(write, _)
            | Reason::Crowded(write)
            | Reason::Repairing(Some(write)) => Some(write.request),
        };
        first.into_iter().chain(self.waiting.into_iter().map(|write| write.request))
    }
}

/// A primary's chunk locks.
#[derive(Debug)]
pub(super) struct Holds<D> {
    chunks: HashMap<ChunkId, Hold<D>>,
    merging: HashMap<RequestId, ChunkId>,
    /// The chunks locked because of the L9 limit.
    crowded: BTreeSet<ChunkId>,
    queued: usize,
}

impl<D> Default for Holds<D> {
    fn default() -> Self {
        Self { chunks: HashMap::new(), merging: HashMap::new(), crowded: BTreeSet::new(), queued: 0 }
    }
}

impl<D: Clone> Holds<D> {
    pub(super) fn is_held(&self, chunk: ChunkId) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// Locks a chunk, which must be unlocked.
    pub(super) fn hold(&mut self, chunk: ChunkId, reason: Reason<D>) {
        if let Reason::Merging(write) = &reason {
            self.merging.insert(write.request, chunk);
        }
        if let Reason::Crowded(_) = &reason {
            self.crowded.insert(chunk);
        }
        let before = self
            .chunks
            .insert(chunk, Hold { reason, waiting: VecDeque::new(), cancelled: false, repaired: Repaired::No });
        debug_assert!(before.is_none(), "a chunk has one lock at a time");
    }

    /// Queues a write behind its chunk's lock. Fails with the request id if the queue is full.
    pub(super) fn queue(&mut self, write: ClientWrite<D>) -> Result<(), RequestId> {
        match self.chunks.get_mut(&write.chunk) {
            Some(hold) if self.queued < MAX_HELD => {
                self.queued += 1;
                hold.waiting.push_back(write);
                Ok(())
            }
            Some(_) | None => Err(write.request),
        }
    }

    /// Cancels a write (S9, S20). Returns `true` if it was removed from a queue, so that the caller must reject it. A
    /// write that owns a lock is rejected when the lock is released; a write not found here is unaffected.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        for hold in self.chunks.values_mut() {
            if let Some(place) = hold.waiting.iter().position(|write| write.request == request) {
                hold.waiting.remove(place);
                self.queued -= 1;
                return true;
            }
            if let Reason::Merging(write)
            | Reason::Reserving(write, _)
            | Reason::Crowded(write)
            | Reason::Repairing(Some(write)) = &hold.reason
                && write.request == request
            {
                hold.cancelled = true;
            }
        }
        false
    }

    pub(super) fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut Hold<D>> {
        self.chunks.get_mut(&chunk)
    }

    /// Returns the chunks whose reservation `member` has not answered, each with its `spare` flag.
    pub(super) fn reserving(&self, member: Member) -> Vec<(ChunkId, bool)> {
        let missing = |(chunk, hold): (&ChunkId, &Hold<D>)| match &hold.reason {
            Reason::Reserving(write, missing) if missing.contains(&member) => Some((*chunk, write.spare)),
            _ => None,
        };
        let mut chunks: Vec<_> = self.chunks.iter().filter_map(missing).collect();
        chunks.sort_unstable();
        chunks
    }

    /// Returns the block reservations of the waiting writes.
    pub(super) fn rooms(&self) -> impl Iterator<Item = Ask> {
        let of = |hold: &Hold<D>| match &hold.reason {
            Reason::Syncing | Reason::Mending | Reason::Repairing(None) => None,
            Reason::Merging(write)
            | Reason::Reserving(write, _)
            | Reason::Crowded(write)
            | Reason::Repairing(Some(write)) => write.head.room,
        };
        self.chunks
            .values()
            .flat_map(move |hold| of(hold).into_iter().chain(hold.waiting.iter().filter_map(|write| write.head.room)))
    }

    /// Returns a chunk locked by the L9 limit whose write `bars` does not block any more.
    pub(super) fn not_crowded(&self, bars: impl Fn(&ClientWrite<D>) -> bool) -> Option<ChunkId> {
        let goes_on = |chunk: &&ChunkId| match self.chunks.get(chunk).map(|hold| &hold.reason) {
            Some(Reason::Crowded(write)) => !bars(write),
            _ => false,
        };
        self.crowded.iter().find(goes_on).copied()
    }

    /// Ends the read of a read-modify-write and returns its chunk.
    pub(super) fn merged(&mut self, request: RequestId) -> Option<ChunkId> {
        self.merging.remove(&request)
    }

    /// Returns whether the chunk is locked for resync or repair, so that no write is about to be ordered on it.
    pub(super) fn stands_still(&self, chunk: ChunkId) -> bool {
        let reason = self.chunks.get(&chunk).map(|hold| &hold.reason);
        matches!(reason, Some(Reason::Syncing | Reason::Mending | Reason::Repairing(_)))
    }

    pub(super) fn is_held_for_repair(&self, chunk: ChunkId) -> bool {
        matches!(self.chunks.get(&chunk).map(|hold| &hold.reason), Some(Reason::Repairing(_)))
    }

    /// Turns a failed read-modify-write into a repair and returns the extent to repair. At most once per write.
    pub(super) fn repair_for_merge(&mut self, chunk: ChunkId) -> Option<Extent> {
        let hold = self.chunks.get_mut(&chunk).filter(|hold| !hold.cancelled && hold.repaired == Repaired::No)?;
        let Reason::Merging(write) = &hold.reason else { return None };
        let (write, extent) = (write.clone(), write.extent);
        hold.reason = Reason::Repairing(Some(write));
        Some(extent)
    }

    /// Resumes a read-modify-write after its repair. Returns the write and its data.
    pub(super) fn merge_again(
        &mut self,
        chunk: ChunkId,
        done: impl FnOnce(Extent) -> Repaired,
    ) -> Option<(ClientWrite<D>, D)> {
        let hold = self.chunks.get_mut(&chunk)?;
        let Reason::Repairing(Some(write)) = &hold.reason else { return None };
        let WriteKind::Data(data) = &write.kind else { return None };
        let (write, data) = (write.clone(), data.clone());
        (hold.reason, hold.repaired) = (Reason::Merging(write.clone()), done(write.extent));
        self.merging.insert(write.request, chunk);
        Some((write, data))
    }

    /// Unlocks a chunk. The caller must readmit the returned writes.
    pub(super) fn release(&mut self, chunk: ChunkId) -> Option<Hold<D>> {
        let hold = self.chunks.remove(&chunk)?;
        self.crowded.remove(&chunk);
        self.queued -= hold.waiting.len();
        Some(hold)
    }

    /// Drops all locks at the end of the epoch. Returns their requests, sorted to keep simulations deterministic.
    pub(super) fn drain(&mut self) -> Vec<RequestId> {
        self.queued = 0;
        self.merging.clear();
        self.crowded.clear();
        let mut requests: Vec<_> = self.chunks.drain().flat_map(|(_, hold)| hold.requests()).collect();
        requests.sort_unstable();
        requests
    }
}
