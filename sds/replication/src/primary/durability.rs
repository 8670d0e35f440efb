//! Tracks the writes that a writeback primary may acknowledge before they are durable everywhere (safety rule S14).
//!
//! A writeback pool acknowledges a write once every in-sync replica has it in memory. The watermark (S1) follows later.
//! It means *durable* in both kinds of pool, because it is persisted and must hold after all replicas lose their
//! memory. A FLUSH waits until the watermark covers everything ordered before it; a FUA write waits until the watermark
//! covers it.

use std::collections::{BTreeMap, VecDeque};

use pflex_proto::ids::{Sequence, Version};

use crate::{
    limits::MAX_FLUSHES,
    types::{EffectTicket, RequestId},
};

/// A client request that waits until writes are durable on all replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Waiter {
    /// A client's FLUSH, waiting for earlier writes to become durable on all replicas.
    Flush,
    /// A FUA write that every replica has in memory. It is ordered, so it proceeds even if the request fails.
    Fua(Version),
}

/// Writes that are not yet durable, and the requests waiting for them. Empty in a `sync` pool.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    /// Ordered writes not known to be durable everywhere, in order. Bounded by local journal space: beyond it the
    /// driver withholds `Event::Applied`, so acknowledgements stop and the in-flight window fills up.
    volatile: VecDeque<(Sequence, EffectTicket)>,
    waiting: BTreeMap<(Sequence, RequestId), Waiter>,
}

impl Durability {
    pub(crate) fn track(&mut self, sequence: Sequence, ticket: EffectTicket) {
        self.volatile.push_back((sequence, ticket));
    }

    /// Drops the writes that are durable locally and, per `elsewhere`, on all other replicas. Returns the new watermark
    /// if it advanced.
    pub(crate) fn advance(&mut self, durable: EffectTicket, elsewhere: impl Fn(Sequence) -> bool) -> Option<Sequence> {
        let mut reached = None;
        while let Some((sequence, _)) =
            self.volatile.front().filter(|(sequence, ticket)| *ticket <= durable && elsewhere(*sequence))
        {
            reached = Some(*sequence);
            self.volatile.pop_front();
        }
        reached
    }

    /// Queues a FLUSH or FUA write until writes up to `through` are durable everywhere. Returns `false` if the queue is
    /// full.
    pub(crate) fn wait(&mut self, through: Sequence, request: RequestId, waiter: Waiter) -> bool {
        let has_capacity = self.waiting.len() < MAX_FLUSHES;
        if has_capacity {
            self.waiting.insert((through, request), waiter);
        }
        has_capacity
    }

    /// Removes and returns the next FLUSH or FUA write that can complete now that writes up to `through` are durable.
    pub(crate) fn release(&mut self, through: Sequence) -> Option<(RequestId, Waiter)> {
        let (&(sequence, request), _) = self.waiting.first_key_value()?;
        if sequence > through {
            return None;
        }
        self.waiting.remove(&(sequence, request)).map(|waiter| (request, waiter))
    }

    /// Clears all state and returns the waiting requests. Called when the epoch ends or the primary fails.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (RequestId, Waiter)> + use<> {
        self.volatile.clear();
        std::mem::take(&mut self.waiting).into_iter().map(|((_, request), waiter)| (request, waiter))
    }
}
