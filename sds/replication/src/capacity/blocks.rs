//! Space reservations for blocks in layers above 0 (layer rule L14).
//!
//! Such blocks have no preallocated unit. A write whose layer may lack some of its blocks therefore reserves slots for
//! all of them on every replica, including the primary. Each write has its own reservation and keeps it until it is
//! ordered, however long it queues. A write that waits for a reservation blocks no other write.
//!
//! Each reservation has an id. A replica releases it when it applies the write, or when the primary's `KeepBlocks`
//! omits it. The primary sends `KeepBlocks` on the tick after a write is abandoned, and after a reconnect, because
//! messages may have been lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU64,
};

use pflex_proto::ids::{Member, Sequence};

use crate::{
    effect::Effect,
    event::ClientWrite,
    layers::blocks,
    limits::MAX_QUEUED,
    message::Body,
    primary::Primary,
    state::{Cx, ReplicaState},
    types::{PgRejection, RequestId},
};

/// The id of a block reservation. Increases within one incarnation of the primary's device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReservationId(NonZeroU64);

impl ReservationId {
    /// Returns the id with this number. It is stored plus one, so that an optional id takes one word in every write.
    pub const fn new(number: u64) -> Self {
        Self(NonZeroU64::MIN.saturating_add(number))
    }

    /// Returns the id's number.
    pub const fn get(self) -> u64 {
        self.0.get() - 1
    }
}

/// The space that this replica, in any role, has reserved for writes to snapshot layers.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReservedBlocks {
    by_id: BTreeMap<ReservationId, Reservation>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reservation {
    blocks: u32,
    stage: ReservationState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReservationState {
    /// The local store has not yet granted or refused the space reservation.
    Requested,
    Granted,
    /// The local store has not yet answered the space reservation, which is not needed any more.
    Cancelled,
}

impl ReservedBlocks {
    /// Registers a reservation request. Returns `true` if it is new and must go to the store; a duplicate is ignored.
    fn register(&mut self, reservation: ReservationId, blocks: u32) -> bool {
        let is_new = !self.by_id.contains_key(&reservation);
        self.by_id.entry(reservation).or_insert(Reservation { blocks, stage: ReservationState::Requested });
        is_new
    }

    fn is_granted(&self, reservation: ReservationId) -> bool {
        self.by_id.get(&reservation).is_some_and(|entry| entry.stage == ReservationState::Granted)
    }

    /// Records whether the store granted a reservation. Returns whether a requester still waits for that result, and
    /// the blocks to release, if any.
    fn on_reply(&mut self, reservation: ReservationId, granted: bool) -> (bool, Option<u32>) {
        let Some(entry) = self.by_id.get_mut(&reservation) else { return (false, None) };
        let Reservation { blocks, stage } = *entry;
        entry.stage = ReservationState::Granted;
        if stage == ReservationState::Cancelled || !granted {
            self.by_id.remove(&reservation);
        }
        (stage == ReservationState::Requested, (stage == ReservationState::Cancelled && granted).then_some(blocks))
    }

    /// Removes the reservation of a write that is being applied, and returns its block count.
    pub(crate) fn consume(&mut self, reservation: ReservationId) -> Option<u32> {
        self.by_id.remove(&reservation).map(|entry| entry.blocks)
    }

    /// Cancels this replica's space reservations except `wanted`. Returns the number of blocks to release.
    fn retain(&mut self, wanted: &[ReservationId]) -> u32 {
        let mut free = 0;
        self.by_id.retain(|reservation, entry| {
            let keeps = wanted.contains(reservation);
            if !keeps && entry.stage == ReservationState::Granted {
                free += entry.blocks;
            } else if !keeps {
                entry.stage = ReservationState::Cancelled;
            }
            keeps || entry.stage == ReservationState::Cancelled
        });
        free
    }
}

impl<D: Clone> ReplicaState<D> {
    /// Requests a reservation from the local store. Returns `true` if it is already granted; no event follows then.
    pub(crate) fn reserve_blocks(
        &mut self,
        cx: &mut Cx<'_, D>,
        reservation: ReservationId,
        blocks: u32,
        spare: bool,
    ) -> bool {
        if self.reserved_blocks.register(reservation, blocks) {
            cx.emit(Effect::ReserveBlocks { reservation, blocks, spare });
        }
        self.reserved_blocks.is_granted(reservation)
    }

    /// Handles the local store's reply to a block reservation. Returns whether a requester still waits for it.
    pub(crate) fn blocks_reserved(&mut self, cx: &mut Cx<'_, D>, reservation: ReservationId, granted: bool) -> bool {
        let (wanted, free) = self.reserved_blocks.on_reply(reservation, granted);
        if free.is_some() {
            cx.emit(Effect::ReleaseBlocks { blocks: free });
        }
        wanted
    }

    /// Releases the space that this replica reserved for blocks, except the reservations in `wanted`.
    pub(crate) fn keep_blocks(&mut self, cx: &mut Cx<'_, D>, wanted: &[ReservationId]) {
        let blocks = self.reserved_blocks.retain(wanted);
        if blocks > 0 {
            cx.emit(Effect::ReleaseBlocks { blocks: Some(blocks) });
        }
    }

    /// Releases all block reservations at the end of a role or resync attempt.
    pub(crate) fn release_all_blocks(&mut self, cx: &mut Cx<'_, D>) {
        if !self.reserved_blocks.by_id.is_empty() {
            self.reserved_blocks.by_id.clear();
            cx.emit(Effect::ReleaseBlocks { blocks: None });
        }
    }
}

/// A primary's client writes that wait for every replica to reserve space for their blocks.
#[derive(Debug)]
pub(crate) struct BlockReservations<D> {
    waiting: BTreeMap<ReservationId, WaitingWrite<D>>,
    /// Reservations that were requested and neither consumed by an ordered write nor released.
    outstanding: BTreeSet<ReservationId>,
    /// Whether any block reservation was requested in this PG epoch.
    any_requested: bool,
}

#[derive(Debug)]
struct WaitingWrite<D> {
    write: ClientWrite<D>,
    /// The replicas that have not yet answered this write's space reservation.
    missing: Vec<Member>,
}

impl<D> Default for BlockReservations<D> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), outstanding: BTreeSet::new(), any_requested: false }
    }
}

impl<D> BlockReservations<D> {
    /// Removes a cancelled write that waits for its space reservation, and returns whether it was found (safety rules
    /// S9, S20).
    pub(crate) fn cancel(&mut self, request: RequestId) -> bool {
        let found = self
            .waiting
            .iter()
            .find(|(_, waiting)| waiting.write.request == request)
            .map(|(reservation, _)| *reservation);
        found.is_some_and(|reservation| self.waiting.remove(&reservation).is_some())
    }

    /// Stops tracking a space reservation once the primary has given its write a sequence number.
    pub(crate) fn remove(&mut self, reservation: ReservationId) {
        self.outstanding.remove(&reservation);
    }

    pub(crate) fn drain(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.waiting).into_values().map(|waiting| waiting.write.request).collect()
    }
}

impl<D: Clone> Primary<D> {
    /// Reserves block slots for a write on every replica. The write continues once all have granted them.
    pub(crate) fn reserve_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, write: ClientWrite<D>) {
        if self.block_reservations.waiting.len() >= MAX_QUEUED {
            return cx.refuse(write.request, PgRejection::Busy);
        }
        let reservation = ReservationId::new(base.next_round().0);
        let needed = blocks(write.extent);
        let spare = write.spare;
        let mut missing = vec![base.own];
        base.reserve_blocks(cx, reservation, needed, spare);
        for secondary in &mut self.secondaries {
            secondary.await_reply(cx.now);
            missing.push(secondary.member);
            base.send(
                cx,
                secondary.member,
                Body::ReserveBlocks { round: secondary.round, reservation, blocks: needed, spare },
            );
        }
        self.block_reservations.any_requested = true;
        self.block_reservations.outstanding.insert(reservation);
        self.block_reservations.waiting.insert(reservation, WaitingWrite { write, missing });
    }

    /// Handles the reply of a secondary, or of the local store, to a request to reserve space for blocks.
    pub(crate) fn on_blocks_reserved(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        reservation: ReservationId,
        granted: bool,
    ) {
        let Some(waiting) = self.block_reservations.waiting.get_mut(&reservation) else { return };
        waiting.missing.retain(|member| !base.is_same(*member, from));
        if granted && !waiting.missing.is_empty() {
            return;
        }
        let Some(WaitingWrite { mut write, .. }) = self.block_reservations.waiting.remove(&reservation) else { return };
        if !granted {
            return cx.refuse(write.request, PgRejection::NoSpace { device: from.device });
        }
        write.creates_chunk = false;
        write.head.reservation = Some(reservation);
        self.on_write(base, cx, write);
    }

    /// Returns the space reservations that the primary's waiting and in-flight writes still need.
    fn needed_reservations(&self) -> Vec<ReservationId> {
        let in_flight = self.window.after(Sequence(0)).filter_map(|entry| entry.write.reservation);
        self.block_reservations
            .waiting
            .keys()
            .copied()
            .chain(self.locks.block_reservations())
            .chain(in_flight)
            .collect()
    }

    /// Releases the reservations of writes that were abandoned before being ordered. Called on each tick.
    pub(crate) fn release_unused_blocks(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let all_connected = self.secondaries.iter().all(|secondary| base.is_connected(secondary.member));
        if self.block_reservations.outstanding.is_empty() || !all_connected {
            return;
        }
        planted!(KeepReservations => return);
        let wanted = self.needed_reservations();
        if self.block_reservations.outstanding.iter().all(|reservation| wanted.contains(reservation)) {
            return;
        }
        self.block_reservations.outstanding.retain(|reservation| wanted.contains(reservation));
        base.keep_blocks(cx, &wanted);
        for secondary in &self.secondaries {
            base.send(cx, secondary.member, Body::KeepBlocks { round: secondary.round, wanted: wanted.clone() });
        }
    }

    /// Resends `KeepBlocks` and the unanswered reservation requests to a secondary that has reconnected, because they
    /// may have been lost.
    pub(crate) fn resend_block_reservations(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        let Some(secondary) = self.secondaries.iter().find(|secondary| secondary.member == member) else { return };
        let round = secondary.round;
        if !self.block_reservations.any_requested {
            return;
        }
        base.send(cx, member, Body::KeepBlocks { round, wanted: self.needed_reservations() });
        for (reservation, waiting) in
            self.block_reservations.waiting.iter().filter(|(_, waiting)| waiting.missing.contains(&member))
        {
            let blocks = blocks(waiting.write.extent);
            let spare = waiting.write.spare;
            base.send(cx, member, Body::ReserveBlocks { round, reservation: *reservation, blocks, spare });
        }
    }
}
