//! This device's part in volume moves, which copy volumes into a new layer tree.
//!
//! As a primary in the source tree, the device scans the chunk stacks of its PGs once per round
//! ([`round`]) and sends the round's layers to the primaries of the target tree ([`source`]). As a
//! primary in the target tree, it orders the blocks like any write ([`target`]).
//!
//! No progress is persisted. Closed layers never change (layer rule L16), so a PG's next primary simply copies them
//! again.

mod round;
mod source;
pub(super) mod target;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use pflex_proto::{
    ids::{PgId, VolumeId, VtreeId},
    layer_tree::Move,
};

use self::{round::MoveRound, source::Piece};
use crate::{
    replication::{RequestId, Time},
    store::views::Reads,
    worker::{
        context::env::Env,
        io::{heads::HeadLayers, requests::Requests},
        network::connection_table::Connections,
        peers::links::Links,
        pg::{split::PgSplit, table::PgTable},
    },
};

/// The components that the sending side of a volume move uses.
pub(super) struct MoveContext<'a> {
    pub(super) env: &'a Env,
    pub(super) store: &'a mut Reads,
    pub(super) heads: &'a HeadLayers,
    pub(super) pgs: &'a mut PgTable,
    pub(super) links: &'a mut Links,
    pub(super) connections: &'a mut Connections,
    /// Allocates the request ids for a volume move's reads of the source volume.
    pub(super) requests: &'a mut Requests,
}

/// The moves of volumes between pools in which this device sends or receives data.
#[derive(Debug, Default)]
pub(super) struct VolumeMoves {
    /// The volume moves out of this device's pool, by the volume tree that they copy from.
    outgoing: BTreeMap<VtreeId, MoveRound>,
    /// The block runs of outgoing volume moves that are in flight: being read here or written at the target.
    pieces: HashMap<RequestId, Piece>,
    /// The volume moves into this device's pool, by the volume tree that they copy to.
    incoming: BTreeMap<VtreeId, Move>,
    /// Set when an event may allow a volume move to copy more.
    has_work: bool,
    /// Set while a volume move waits for a chunk's row.
    awaits_rows: bool,
    /// A device of a target pool has paused background work until then.
    paused_until: Time,
}

impl VolumeMoves {
    /// Returns whether a volume move can copy more, so that the event loop should run again without waiting.
    pub(super) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Notes that the store may have read a row that a volume move waits for.
    pub(super) const fn on_store_progress(&mut self) {
        self.has_work |= self.awaits_rows;
    }

    /// Stops copying a PG whose primary is no longer here, because the local replica may be deleted in mid-scan.
    pub(super) fn on_primary_lost(&mut self, pg: PgId) {
        self.outgoing.values_mut().for_each(|round| round.abandon_pg(pg));
    }

    /// Updates the volume moves from the cluster map that was just applied. Returns the pseudo volume ids under which
    /// the incoming moves that have ended were writing.
    pub(super) fn follow_map(&mut self, env: &Env, heads: &HeadLayers) -> BTreeSet<VolumeId> {
        let map = heads.map();
        let pool = map.devices.get(&env.own.device).and_then(|device| map.pools.get(&device.pool?));
        let mut before = std::mem::take(&mut self.outgoing);
        let was_incoming = std::mem::take(&mut self.incoming);
        for ((tree, moving), pool) in map.moves().filter_map(|found| Some((found, pool?))) {
            if moving.to_pool == pool.id {
                self.incoming.insert(moving.to_tree, moving.clone());
            }
            if tree.pool == pool.id {
                self.outgoing
                    .insert(tree.id, MoveRound::from_map(before.remove(&tree.id), tree, moving, pool.pg_count));
            }
        }
        was_incoming.keys().filter(|tree| !self.incoming.contains_key(tree)).map(|tree| VolumeId(tree.0)).collect()
    }

    /// Drops the in-flight copies of volume move rounds that have ended, and dials the devices of the target pools.
    pub(super) fn retarget(&mut self, heads: &HeadLayers, links: &mut Links, connections: &mut Connections) {
        let map = heads.map();
        let VolumeMoves { outgoing, pieces, .. } = self;
        pieces.retain(|request, piece| {
            outgoing.get(&piece.stack.vtree).is_some_and(|round| round.is_in_flight(piece.stack, *request))
        });
        let pools: BTreeSet<_> = outgoing.values().map(|round| round.moving.to_pool).collect();
        let targets = pools.iter().flat_map(|pool| map.devices.values().filter(|device| device.pool == Some(*pool)));
        let targets =
            targets.filter_map(|device| Some((device.id, (device.sds, map.sds.get(&device.sds)?.data.clone()?))));
        for unused in links.dial_targets(&targets.collect(), map) {
            links.close_target(connections, unused);
        }
        self.has_work = true;
    }

    /// Returns whether this device has data to read for a volume move.
    pub(super) fn is_source(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Times out a volume move's unanswered copy requests and retries its failed steps. Runs every tick.
    pub(super) fn tick(&mut self, env: &Env) {
        let now = env.time();
        let late = self.pieces.iter().filter(|(_, piece)| piece.deadline <= now);
        for request in late.map(|(request, _)| *request).collect::<Vec<_>>() {
            self.on_copied(env, request, Err("a server of the target pool did not answer in time".to_owned()));
        }
        self.outgoing.values_mut().for_each(MoveRound::tick);
        self.has_work |= !self.outgoing.is_empty();
    }

    /// Copies more data if an event may have allowed it. Returns `false` if there was no such event.
    pub(super) fn advance(&mut self, cx: &mut MoveContext<'_>, split: &PgSplit) -> bool {
        if !std::mem::take(&mut self.has_work) {
            return false;
        }
        self.awaits_rows = false;
        // Chunks change their PG in a PG split, so volume moves wait; their copy round restarts afterwards.
        let trees = self.outgoing.keys().filter(|_| !split.is_pending());
        for tree in trees.copied().collect::<Vec<_>>() {
            self.copy_more(cx, tree);
        }
        true
    }

    /// Returns whether any volume move throttles client writes.
    pub(super) fn throttles_writes(&self) -> bool {
        self.outgoing.values().any(MoveRound::throttles_writes)
    }

    /// Publishes the progress of the volume moves for the MDM leader.
    pub(super) fn publish(&self, env: &Env) {
        let progress: Vec<_> = self.outgoing.values().map(MoveRound::progress).collect();
        env.counters.layers.send_if_modified(|layers| std::mem::replace(&mut layers.moves, progress) != layers.moves);
    }
}
