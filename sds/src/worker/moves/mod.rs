//! This device's part in moves of volumes to a tree of their own.
//!
//! As a primary of the old tree it goes over the places of its groups once in each round ([`round`]), and sends what the
//! round's layers have there to the primaries of the new tree ([`source`]). As one of those it orders the blocks like any
//! write ([`target`]).
//!
//! Nothing here is persisted. Closed layers never change (L16), so whoever leads a group next copies it again.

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

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The moves out of this device's pool, by the tree that they leave.
    outgoing: BTreeMap<VtreeId, Round>,
    /// Pieces of these that are being read here or written there.
    pieces: HashMap<RequestId, Piece>,
    /// The moves into it, by the tree that they fill.
    incoming: BTreeMap<VtreeId, Move>,
    /// Something has happened after which more may be copied.
    has_work: bool,
}

impl Moves {
    /// Whether the loop should turn again without waiting.
    pub(super) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Whether a client's write may go on now, or has to wait for a move to catch up.
    pub(super) fn admits_write(&mut self, io: &IoHeader) -> bool {
        self.outgoing.get_mut(&io.chunk.vtree).is_none_or(|round| round.admits_write(io))
    }

    /// This device leads a group no more, so its copy of it may go away while its places are being listed.
    pub(super) fn lead_lost(&mut self, pg: PgId) {
        self.outgoing.values_mut().for_each(|round| round.give_up(pg));
    }
}

impl Worker {
    /// A map has been put in force.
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
        // Once the move is over, a late block could land under a layer that has been merged.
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

    /// Every tick: tries again what has failed or has had no answer.
    pub(super) fn tick_moves(&mut self) {
        let now = self.time();
        let late = self.moves.pieces.iter().filter(|(_, piece)| piece.deadline <= now);
        for request in late.map(|(request, _)| *request).collect::<Vec<_>>() {
            self.on_copied(request, Err("a server of the new pool does not answer".to_owned()));
        }
        self.moves.outgoing.values_mut().for_each(Round::tick);
        self.moves.has_work |= !self.moves.outgoing.is_empty();
    }

    /// Every turn of the loop.
    pub(super) fn advance_moves(&mut self) {
        if !std::mem::take(&mut self.moves.has_work) {
            return;
        }
        // While the groups double, places change their groups; the round begins anew afterwards.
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
