//! The ordered writes of a primary that are not yet committed, in order.
//!
//! Invariant: their sequences have no gaps, so an entry is found by subtraction. A count per chunk lets most overlap
//! checks skip scanning the window.

use std::collections::VecDeque;

use pflex_base::fast_map::FastMap;
use pflex_proto::ids::{ChunkId, Sequence};

use crate::{
    layers::StackWrites,
    limits::MAX_IN_FLIGHT,
    types::{EffectTicket, Extent, OrderedWrite, RequestId},
};

/// A write that the primary has given a sequence number but not yet committed.
#[derive(Debug)]
pub(crate) struct InFlight<D> {
    pub(crate) write: OrderedWrite<D>,
    /// The write is durable on the primary once its store reports this serial number (ticket) as durable.
    pub(crate) ticket: EffectTicket,
    /// The client requests that wait for this write: the original and its resends.
    pub(crate) waiting: Vec<RequestId>,
    /// The reply waits until the write is durable on all replicas (safety rule S14).
    pub(crate) fua: bool,
}

/// The primary's window of in-flight writes.
#[derive(Debug)]
pub(crate) struct WriteWindow<D> {
    window: VecDeque<InFlight<D>>,
    per_chunk: FastMap<ChunkId, StackWrites>,
    /// Emptied lists of waiting requests, kept for reuse so that a steady stream of writes allocates none.
    spare: Vec<Vec<RequestId>>,
}

impl<D> Default for WriteWindow<D> {
    fn default() -> Self {
        Self { window: VecDeque::new(), per_chunk: FastMap::default(), spare: Vec::new() }
    }
}

impl<D> WriteWindow<D> {
    pub(crate) fn len(&self) -> usize {
        self.window.len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.window.len() >= MAX_IN_FLIGHT
    }

    pub(crate) fn push(&mut self, write: OrderedWrite<D>, ticket: EffectTicket, request: RequestId, fua: bool) {
        assert!(
            self.window.back().is_none_or(|last| last.write.version.sequence.next() == write.version.sequence),
            "in-flight writes have consecutive sequence numbers (S4)"
        );
        self.per_chunk.entry(write.chunk).or_insert_with(|| StackWrites::new(write.layer)).add(&write);
        let mut waiting = self.spare.pop().unwrap_or_default();
        waiting.push(request);
        self.window.push_back(InFlight { write, ticket, waiting, fua });
    }

    pub(crate) fn front(&self) -> Option<&InFlight<D>> {
        self.window.front()
    }

    pub(crate) fn pop_front(&mut self) -> Option<InFlight<D>> {
        let first = self.window.pop_front()?;
        if let Some(there) = self.per_chunk.get_mut(&first.write.chunk) {
            there.remove(&first.write);
            if there.writes == 0 {
                self.per_chunk.remove(&first.write.chunk);
            }
        }
        Some(first)
    }

    /// Keeps a completed write's list of waiting requests for reuse, to save an allocation.
    pub(crate) fn recycle(&mut self, mut waiting: Vec<RequestId>) {
        if self.spare.len() < MAX_IN_FLIGHT {
            waiting.clear();
            self.spare.push(waiting);
        }
    }

    pub(crate) fn get_mut(&mut self, sequence: Sequence) -> Option<&mut InFlight<D>> {
        let first = self.window.front()?.write.version.sequence;
        self.window.get_mut(usize::try_from(sequence.0.checked_sub(first.0)?).ok()?)
    }

    /// Returns the in-flight writes after `sequence`, in order.
    pub(crate) fn after(&self, sequence: Sequence) -> impl Iterator<Item = &InFlight<D>> {
        self.window.iter().skip_while(move |entry| entry.write.version.sequence <= sequence)
    }

    /// Returns whether `chunk` has an uncommitted write.
    pub(crate) fn has_write_to(&self, chunk: ChunkId) -> bool {
        self.per_chunk.contains_key(&chunk)
    }

    /// Returns the chunks that have an uncommitted write, in no particular order.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.per_chunk.keys().copied()
    }

    pub(crate) fn stack_writes(&self, chunk: ChunkId) -> Option<StackWrites> {
        self.per_chunk.get(&chunk).copied()
    }

    /// Returns the last uncommitted write that overlaps `extent` in any layer: it may have gone to the layer below just
    /// before a snapshot (rules S5, L8).
    pub(crate) fn last_overlapping(&self, chunk: ChunkId, extent: Extent) -> Option<Sequence> {
        self.per_chunk.get(&chunk)?;
        let overlapping = |entry: &&InFlight<D>| entry.write.chunk == chunk && entry.write.extent.overlaps(extent);
        self.window.iter().rev().find(overlapping).map(|entry| entry.write.version.sequence)
    }
}
