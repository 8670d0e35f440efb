//! The primary's record of the space that secondaries have reserved for chunks not yet created (safety rule S4).
//!
//! A write that is rejected or cancelled after `Reserve` was sent would leak the reservation until the epoch ends. Each
//! chunk is therefore tracked until a data write consumes the reservation, or until no write needs it and `Unreserve`
//! is sent.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, Member};

use crate::{
    message::Body,
    primary::Primary,
    state::{Cx, ReplicaState},
};

/// The new chunks for which a primary has asked its secondaries to reserve space.
#[derive(Debug, Default)]
pub(crate) struct ChunkReservations {
    /// The secondaries that have not answered a chunk's space reservation, once per request. `Unreserve` must wait for
    /// these replies, or it would release a reservation that an in-flight reply reports as granted.
    pending: BTreeMap<ChunkId, Vec<Member>>,
}

impl ChunkReservations {
    pub(crate) fn on_request(&mut self, chunk: ChunkId, member: Member) {
        self.pending.entry(chunk).or_default().push(member);
    }

    pub(crate) fn on_reply(&mut self, chunk: ChunkId, member: Member) {
        if let Some(awaited) = self.pending.get_mut(&chunk)
            && let Some(index) = awaited.iter().position(|secondary| *secondary == member)
        {
            awaited.swap_remove(index);
        }
    }

    /// Stops waiting for a disconnected secondary's replies to space reservations.
    pub(crate) fn disconnected(&mut self, member: Member) {
        self.pending.values_mut().for_each(|awaited| awaited.retain(|secondary| *secondary != member));
    }

    /// Stops tracking the space reservation for the new `chunk`, once it is consumed or released.
    pub(crate) fn remove(&mut self, chunk: ChunkId) {
        self.pending.remove(&chunk);
    }
}

impl<D: Clone> Primary<D> {
    /// Releases the space reserved for chunks that are not locked. A write that needs a reservation waits in its
    /// chunk's lock until it is ordered, so an unlocked chunk has no such write.
    pub(crate) fn release_unused(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        // An `Unreserve` for a disconnected secondary would be lost and never resent.
        let all_connected = self.secondaries.iter().all(|secondary| base.is_connected(secondary.member));
        if !all_connected {
            return;
        }
        planted!(KeepReservations => return);
        let unused = |(chunk, awaited): (&ChunkId, &Vec<Member>)| {
            (awaited.is_empty() && !self.locks.is_locked(*chunk)).then_some(*chunk)
        };
        for chunk in self.chunk_reservations.pending.iter().filter_map(unused).collect::<Vec<_>>() {
            self.chunk_reservations.remove(chunk);
            for secondary in &self.secondaries {
                base.send(cx, secondary.member, Body::Unreserve { round: secondary.round, chunk });
            }
        }
    }
}
