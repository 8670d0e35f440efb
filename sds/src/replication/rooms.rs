//! Space reservations for blocks in layers above 0 (L14).
//!
//! Such blocks have no preallocated unit. A write whose layer may lack some of its blocks therefore reserves slots for
//! all of them on every replica, including the primary. Each write has its own reservation and keeps it until it is
//! ordered, however long it queues. A write that waits for a reservation blocks no other write.
//!
//! Each reservation has an id. A replica releases it when it applies the write, or when the primary's `KeepBlocks`
//! omits it. The primary sends `KeepBlocks` on the tick after a write is abandoned, and after a reconnect, because
//! messages may have been lost.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{Member, Sequence};

use super::base::{Base, Cx};
use super::effect::Effect;
use super::event::ClientWrite;
use super::layering::blocks;
use super::limits::MAX_HELD;
use super::message::Body;
use super::planted::Bug;
use super::primary::Primary;
use super::types::{Refusal, RequestId};

/// The id of a block reservation. Increases within one incarnation of the primary's device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ask(pub u64);

/// The block reservations on this replica, in any role.
#[derive(Clone, Debug, Default)]
pub(super) struct Promises {
    of: BTreeMap<Ask, Promise>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Promise {
    blocks: u32,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The store's reply is pending.
    Asked,
    Given,
    /// The store's reply is pending, but the reservation is not needed any more.
    Unwanted,
}

impl Promises {
    /// Registers a request. Returns `true` if it is new and must go to the store; a duplicate changes nothing.
    fn asked(&mut self, ask: Ask, blocks: u32) -> bool {
        let is_new = !self.of.contains_key(&ask);
        self.of.entry(ask).or_insert(Promise { blocks, stage: Stage::Asked });
        is_new
    }

    fn is_given(&self, ask: Ask) -> bool {
        self.of.get(&ask).is_some_and(|promise| promise.stage == Stage::Given)
    }

    /// Records the store's reply. Returns whether a requester still waits for it, and the blocks to release, if any.
    fn answered(&mut self, ask: Ask, granted: bool) -> (bool, Option<u32>) {
        let Some(promise) = self.of.get_mut(&ask) else { return (false, None) };
        let Promise { blocks, stage } = *promise;
        promise.stage = Stage::Given;
        if stage == Stage::Unwanted || !granted {
            self.of.remove(&ask);
        }
        (stage == Stage::Asked, (stage == Stage::Unwanted && granted).then_some(blocks))
    }

    /// Removes the reservation of a write that is being applied, and returns its block count.
    pub(super) fn take(&mut self, ask: Ask) -> Option<u32> {
        self.of.remove(&ask).map(|promise| promise.blocks)
    }

    /// Cancels all reservations except `wanted`. Returns the number of blocks to release.
    fn keep(&mut self, wanted: &[Ask]) -> u32 {
        let mut free = 0;
        self.of.retain(|ask, promise| {
            let keeps = wanted.contains(ask);
            if !keeps && promise.stage == Stage::Given {
                free += promise.blocks;
            } else if !keeps {
                promise.stage = Stage::Unwanted;
            }
            keeps || promise.stage == Stage::Unwanted
        });
        free
    }
}

impl<D: Clone> Base<D> {
    /// Requests a reservation from the local store. Returns `true` if it is already granted; no event follows then.
    pub(super) fn ask_for_blocks(&mut self, cx: &mut Cx<'_, D>, ask: Ask, blocks: u32, spare: bool) -> bool {
        if self.promises.asked(ask, blocks) {
            cx.emit(Effect::ReserveBlocks { ask, blocks, spare });
        }
        self.promises.is_given(ask)
    }

    /// Handles the local store's reply. Returns whether a requester still waits for it.
    pub(super) fn blocks_reserved(&mut self, cx: &mut Cx<'_, D>, ask: Ask, granted: bool) -> bool {
        let (wanted, free) = self.promises.answered(ask, granted);
        if free.is_some() {
            cx.emit(Effect::ReleaseBlocks { blocks: free });
        }
        wanted
    }

    /// Releases all reservations except `wanted`.
    pub(super) fn keep_blocks(&mut self, cx: &mut Cx<'_, D>, wanted: &[Ask]) {
        let blocks = self.promises.keep(wanted);
        if blocks > 0 {
            cx.emit(Effect::ReleaseBlocks { blocks: Some(blocks) });
        }
    }

    /// Releases all block reservations at the end of a role or resync attempt.
    pub(super) fn end_promises(&mut self, cx: &mut Cx<'_, D>) {
        if !self.promises.of.is_empty() {
            self.promises.of.clear();
            cx.emit(Effect::ReleaseBlocks { blocks: None });
        }
    }
}

/// A primary's writes that wait for block reservations.
#[derive(Debug)]
pub(super) struct Rooms<D> {
    waiting: BTreeMap<Ask, Waiting<D>>,
    /// Reservations that were requested and neither consumed by an ordered write nor released.
    open: BTreeSet<Ask>,
    /// Whether any reservation was requested in this epoch.
    asked: bool,
}

#[derive(Debug)]
struct Waiting<D> {
    write: ClientWrite<D>,
    /// The replicas that have not replied.
    missing: Vec<Member>,
}

impl<D> Default for Rooms<D> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), open: BTreeSet::new(), asked: false }
    }
}

impl<D> Rooms<D> {
    /// Removes a waiting write, and returns whether it was found (S9, S20).
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        let found = self.waiting.iter().find(|(_, waiting)| waiting.write.request == request).map(|(ask, _)| *ask);
        found.is_some_and(|ask| self.waiting.remove(&ask).is_some())
    }

    /// Stops tracking a reservation whose write has been ordered.
    pub(super) fn used(&mut self, ask: Ask) {
        self.open.remove(&ask);
    }

    pub(super) fn drain(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.waiting).into_values().map(|waiting| waiting.write.request).collect()
    }
}

impl<D: Clone> Primary<D> {
    /// Reserves block slots for a write on every replica. The write continues once all have granted them.
    pub(super) fn ask_for_room(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        if self.rooms.waiting.len() >= MAX_HELD {
            return cx.refuse(write.request, Refusal::Busy);
        }
        let (ask, needed, spare) = (Ask(base.next_round().0), blocks(write.extent), write.spare);
        let mut missing = vec![base.own];
        base.ask_for_blocks(cx, ask, needed, spare);
        for backup in &mut self.backups {
            backup.owe(cx.now);
            missing.push(backup.member);
            base.send(cx, backup.member, Body::ReserveBlocks { round: backup.round, ask, blocks: needed, spare });
        }
        self.rooms.asked = true;
        self.rooms.open.insert(ask);
        self.rooms.waiting.insert(ask, Waiting { write, missing });
    }

    /// Handles a reservation reply from a secondary or from the local store.
    pub(super) fn on_room(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>, from: Member, ask: Ask, granted: bool) {
        let Some(waiting) = self.rooms.waiting.get_mut(&ask) else { return };
        waiting.missing.retain(|member| !base.same(*member, from));
        if granted && !waiting.missing.is_empty() {
            return;
        }
        let Some(Waiting { mut write, .. }) = self.rooms.waiting.remove(&ask) else { return };
        if !granted {
            return cx.refuse(write.request, Refusal::NoSpace { device: from.device });
        }
        write.creates_chunk = false;
        write.head.room = Some(ask);
        self.on_write(base, cx, write);
    }

    /// Returns the reservations of waiting and in-flight writes.
    fn wanted_room(&self) -> Vec<Ask> {
        let in_flight = self.flight.after(Sequence(0)).filter_map(|entry| entry.write.room);
        self.rooms.waiting.keys().copied().chain(self.holds.rooms()).chain(in_flight).collect()
    }

    /// Releases the reservations of writes that were abandoned before being ordered. Called on each tick.
    pub(super) fn give_back_room(&mut self, base: &mut Base<D>, cx: &mut Cx<'_, D>) {
        let all_hear = self.backups.iter().all(|backup| base.is_connected(backup.member));
        if self.rooms.open.is_empty() || !all_hear || base.planted.is(Bug::KeepReservations) {
            return;
        }
        let wanted = self.wanted_room();
        if self.rooms.open.iter().all(|ask| wanted.contains(ask)) {
            return;
        }
        self.rooms.open.retain(|ask| wanted.contains(ask));
        base.keep_blocks(cx, &wanted);
        for backup in &self.backups {
            base.send(cx, backup.member, Body::KeepBlocks { round: backup.round, wanted: wanted.clone() });
        }
    }

    /// Resends `KeepBlocks` and the pending requests after a reconnect, because they may have been lost.
    pub(super) fn ask_again_for_room(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, member: Member) {
        let Some(backup) = self.backups.iter().find(|backup| backup.member == member) else { return };
        let round = backup.round;
        if !self.rooms.asked {
            return;
        }
        base.send(cx, member, Body::KeepBlocks { round, wanted: self.wanted_room() });
        for (ask, waiting) in self.rooms.waiting.iter().filter(|(_, waiting)| waiting.missing.contains(&member)) {
            let (blocks, spare) = (blocks(waiting.write.extent), waiting.write.spare);
            base.send(cx, member, Body::ReserveBlocks { round, ask: *ask, blocks, spare });
        }
    }
}
