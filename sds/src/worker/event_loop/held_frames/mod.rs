//! Holds received frames until the chunk rows that they need are cached, so that a cache miss does not block the data
//! thread.
//!
//! A held frame delays every later frame of its connection, and the connection's close. To the protocols that is
//! network delay, and the store reads a missing row by itself, so no safety rule depends on this module. The loads of
//! later frames start on arrival, so that misses overlap.
//!
//! **Invariant:** each connection's messages leave in their order of arrival, and a frame waits for at most two loads
//! of its row.

mod needed_chunk;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::ChunkId;

pub(super) use self::needed_chunk::needed_chunk;
use crate::{
    io_authorization::ConnectionId,
    store::{Store, views::Reads},
    worker::network::socket::Incoming,
};

/// The event loop stops receiving from an inbox while this many of its frames are held. That is enough to keep all
/// reader threads busy. The batch that reaches a bound is still taken whole.
const MAX_HELD_FRAMES: usize = 256;
/// The same bound in bytes, for large writes.
const MAX_HELD_BYTES: usize = 16 << 20;

/// The held frames of one inbox. Clients and peers each have their own, so that clients cannot use up the bounds of
/// replication (safety rule S24).
#[derive(Default)]
pub(super) struct HeldFrames {
    /// No queue is empty.
    queues: BTreeMap<ConnectionId, VecDeque<Held>>,
    frames: usize,
    bytes: usize,
}

struct Held {
    incoming: Incoming,
    chunk: Option<ChunkId>,
    since: MonotonicTime,
    /// The row was loaded again, because it had been evicted before the frame's turn came.
    reloaded: bool,
}

impl HeldFrames {
    /// Starts loading the row of `chunk`, which the message needs. Returns the message if it can be handled now, and
    /// holds it otherwise.
    pub(super) fn admit(&mut self, store: &mut Reads, incoming: Incoming, chunk: Option<ChunkId>) -> Option<Incoming> {
        let is_usable = chunk.is_none_or(|chunk| store.prefetch(chunk));
        let connection = connection_of(&incoming);
        if is_usable && !self.queues.contains_key(&connection) {
            return Some(incoming);
        }
        self.frames += 1;
        self.bytes += bytes_of(&incoming);
        let held = Held { incoming, chunk, since: MonotonicTime::now(), reloaded: false };
        self.queues.entry(connection).or_default().push_back(held);
        None
    }

    /// Returns whether more frames may be taken from the inbox.
    pub(super) const fn has_capacity(&self) -> bool {
        self.frames < MAX_HELD_FRAMES && self.bytes < MAX_HELD_BYTES
    }

    /// Returns whether [`Self::release`] has work to do.
    #[inline]
    pub(super) fn has_loaded(&self, store: &Store) -> bool {
        !self.queues.is_empty() && self.heads().any(|held| !held.is_waiting(store))
    }

    /// Removes the next message that can be handled. `cursor` skips the connections that earlier calls found waiting.
    pub(super) fn release(&mut self, store: &mut Reads, cursor: &mut ConnectionId) -> Option<Incoming> {
        let (connection, queue) = self
            .queues
            .range_mut(*cursor..)
            .find_map(|(connection, queue)| queue.front_mut()?.take_turn(store).then_some((*connection, queue)))?;
        *cursor = connection;
        let Held { incoming, .. } = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&connection);
        }
        self.frames -= 1;
        self.bytes -= bytes_of(&incoming);
        Some(incoming)
    }

    pub(super) fn holds(&self, connection: ConnectionId) -> bool {
        self.queues.contains_key(&connection)
    }

    pub(super) const fn count(&self) -> usize {
        self.frames
    }

    /// Returns the age of the oldest load that a connection is waiting for, by which a hung disk is detected.
    /// Time that a frame is held for another reason, such as a full journal, does not count.
    pub(super) fn longest_wait(&mut self, store: &Store, now: MonotonicTime) -> Duration {
        let heads = self.queues.values_mut().filter_map(VecDeque::front_mut);
        heads.filter(|held| !held.is_waiting(store)).for_each(|held| held.since = now);
        self.heads().map(|held| now.since(held.since)).max().unwrap_or_default()
    }

    fn heads(&self) -> impl Iterator<Item = &Held> {
        self.queues.values().filter_map(VecDeque::front)
    }
}

impl Held {
    fn is_waiting(&self, store: &Store) -> bool {
        self.chunk.is_some_and(|chunk| store.is_loading(chunk))
    }

    /// Returns whether the frame at the head of a queue may be handled. An evicted row is loaded again only once,
    /// because a cache that is too small could otherwise starve the frame.
    fn take_turn(&mut self, store: &mut Reads) -> bool {
        if self.is_waiting(store) {
            return false;
        }
        // Unlike `prefetch`, `read_ahead` does not count the frame's lookup a second time.
        if self.reloaded || self.chunk.is_none_or(|chunk| store.read_ahead(chunk)) {
            return true;
        }
        self.reloaded = true;
        self.since = MonotonicTime::now();
        false
    }
}

const fn connection_of(incoming: &Incoming) -> ConnectionId {
    match incoming {
        Incoming::Frame(id, _) | Incoming::Closed(id, _) => *id,
    }
}

const fn bytes_of(incoming: &Incoming) -> usize {
    match incoming {
        Incoming::Frame(_, frame) => frame.body.len() + frame.payload.len(),
        Incoming::Closed(..) => 0,
    }
}
