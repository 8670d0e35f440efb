//! The primary's record of the space that secondaries have reserved for chunks not yet created (S4).
//!
//! A write that is rejected or cancelled after `Reserve` was sent would leak the reservation until the epoch ends. Each
//! chunk is therefore tracked until a data write consumes the reservation, or until no write needs it and `Unreserve`
//! is sent.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, Member};

use super::base::{Base, Cx};
use super::message::Body;
use super::planted::Bug;
use super::primary::Primary;

/// The chunks with outstanding reservations.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The secondaries whose reply is outstanding, once per request. `Unreserve` must wait for these replies, or it
    /// would release a reservation that an in-flight reply reports as granted.
    asked: BTreeMap<ChunkId, Vec<Member>>,
}

impl Reservations {
    pub(super) fn ask(&mut self, chunk: ChunkId, member: Member) {
        self.asked.entry(chunk).or_default().push(member);
    }

    pub(super) fn answered(&mut self, chunk: ChunkId, member: Member) {
        if let Some(owing) = self.asked.get_mut(&chunk)
            && let Some(place) = owing.iter().position(|owes| *owes == member)
        {
            owing.swap_remove(place);
        }
    }

    /// Stops waiting for replies from a disconnected secondary.
    pub(super) fn disconnected(&mut self, member: Member) {
        self.asked.values_mut().for_each(|owing| owing.retain(|owes| *owes != member));
    }

    /// Stops tracking `chunk`, whose reservation was consumed or released.
    pub(super) fn used(&mut self, chunk: ChunkId) {
        self.asked.remove(&chunk);
    }
}

impl<D: Clone> Primary<D> {
    /// Releases the reservations of unlocked chunks. Every unordered write waits in a chunk lock, so none needs them.
    pub(super) fn release_unused(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>) {
        // An `Unreserve` for a disconnected secondary would be lost and never resent.
        let all_hear = self.backups.iter().all(|backup| base.is_connected(backup.member));
        if !all_hear || base.planted.is(Bug::KeepReservations) {
            return;
        }
        let unused = |(chunk, owing): (&ChunkId, &Vec<Member>)| {
            (owing.is_empty() && !self.holds.is_held(*chunk)).then_some(*chunk)
        };
        for chunk in self.reservations.asked.iter().filter_map(unused).collect::<Vec<_>>() {
            self.reservations.used(chunk);
            for backup in &self.backups {
                base.send(cx, backup.member, Body::Unreserve { round: backup.round, chunk });
            }
        }
    }
}
