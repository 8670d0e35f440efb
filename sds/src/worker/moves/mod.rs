//! This device's part in volume moves, which copy volumes into a new layer tree.
//!
//! As a primary in the source tree, the device scans the chunk stacks of its PGs once per round ([`round`]) and sends
//! the round's layers to the primaries of the target tree ([`source`]). As a primary in the target tree, it orders the
//! blocks like any write ([`target`]).
//!
//! No progress is persisted. Closed layers never change (L16), so a PG's next primary simply copies them again.

mod round;
mod source;
mod target;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use pflex_proto::{
    data::IoHeader,
    ids::{PgId, VolumeId, VtreeId},
    tree::Move,
};

use self::{round::Round, source::Piece};
use super::worker::Worker;
use crate::replication::RequestId;

/// The volume moves that involve this device.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The moves out of this device's pool, by source tree.
    outgoing: BTreeMap<VtreeId, Round>,
    /// The pieces of outgoing moves that are in flight: being read here or written at the target.
    pieces: HashMap<RequestId, Piece>,
    /// The moves into this device's pool, by target tree.
    incoming: BTreeMap<VtreeId, Move>,
    /// Set when an event may allow more copying.
    has_work: bool,
}

impl Moves {
    /// Returns whether the event loop should run again without waiting.
    pub(super) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Returns whether a client write may proceed; `false` if it is throttled to let a move catch up.
    pub(super) fn admits_write(&mut self, io: &IoHeader) -> bool {
        self.outgoing.get_mut(&io.chunk.vtree).is_none_or(|round| round.admits_write(io))
    }

    /// Stops copying a PG whose primary is no longer here, because the local replica may be deleted in mid-scan.
    pub(super) fn lead_lost(&mut self, pg: PgId) {
        self.outgoing.values_mut().for_each(|round| round.give_up(pg));
    }
}

impl Worker {
    /// Updates the moves from the map that was just put in force.
    pub(super) fn follow_moves(&mut self) {
        let map = std::sync::Arc::clone(self.heads.map());
        let pool = map.devices.get(&self.own.device).and_then(|device| map.pools.get(&device.pool?));
        let mut before = std::mem::take(&mut self.moves.outgoing);
        let was_incoming = std::mem::take(&mut self.moves.incoming);
        for ((tree, moving), pool) in map.moves().filter_map(|found| Some((found, pool?))) {
            if moving.to_pool == pool.id {
                self.moves.incoming.insert(moving.to_tree, moving.clone());
            }
            if tree.pool == pool.id {
                self.moves.outgoing.insert(tree.id, Round::after(before.remove(&tree.id), tree, moving, pool.pg_count));
            }
        }
        // Recall the writes of finished moves: a late block could land under a layer that has been merged.
        let over = was_incoming.keys().filter(|tree| !self.moves.incoming.contains_key(tree));
        self.call_back(&over.map(|tree| VolumeId(tree.0)).collect());

        let Moves { outgoing, pieces, .. } = &mut self.moves;
        pieces.retain(|request, piece| {
            outgoing.get(&piece.place.vtree).is_some_and(|round| round.awaits(piece.place, *request))
        });
        let pools: BTreeSet<_> = outgoing.values().map(|round| round.moving.to_pool).collect();
        let targets = map.devices.values().filter(|device| device.pool.is_some_and(|pool| pools.contains(&pool)));
        let targets =
            targets.filter_map(|device| Some((device.id, (device.sds, map.sds.get(&device.sds)?.data.clone()?))));
        for unused in self.links.dial_targets(&targets.collect()) {
            self.close(unused);
        }
        self.moves.has_work = true;
    }

    /// Times out unanswered pieces and retries failed steps. Runs every tick.
    pub(super) fn tick_moves(&mut self) {
        let now = self.time();
        let late = self.moves.pieces.iter().filter(|(_, piece)| piece.deadline <= now);
        for request in late.map(|(request, _)| *request).collect::<Vec<_>>() {
            self.on_copied(request, Err("a server of the new pool does not answer".to_owned()));
        }
        self.moves.outgoing.values_mut().for_each(Round::tick);
        self.moves.has_work |= !self.moves.outgoing.is_empty();
    }

    /// Copies more data and publishes the progress. Runs in every loop iteration.
    pub(super) fn advance_moves(&mut self) {
        if !std::mem::take(&mut self.moves.has_work) {
            return;
        }
        // Chunk stacks change their PG during a PG split, so wait; the round restarts afterwards.
        let trees = self.moves.outgoing.keys().filter(|_| self.unsorted.is_none());
        for tree in trees.copied().collect::<Vec<_>>() {
            self.copy_more(tree);
        }
        self.decide();
        if self.moves.outgoing.values().any(Round::slows_writes) {
            self.release_gate();
        }
        let progress: Vec<_> = self.moves.outgoing.values().map(Round::progress).collect();
        self.counters.layers.send_if_modified(|layers| std::mem::replace(&mut layers.moves, progress) != layers.moves);
    }
}
