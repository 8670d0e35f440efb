//! Decides which layer each volume writes on this device (its head), and which of its requests must wait. Pure: the
//! inputs are the map in force, the MDM leader's orders and the time.
//!
//! A map is in force once its trees and configurations are durable here (L13). A device becomes a PG's primary only
//! through such a map, so it knows every head that the previous primary may have written.
//!
//! **Invariant (L5):** a volume's head never moves back. During a snapshot barrier attempt it is the old layer until
//! the gate closes, and the new layer from then on, or as soon as the map shows the attempt as void or finished.
//! **Invariant (L3):** a gate closes once per attempt.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use pflex_common::{
    fast_map::FastMap,
    map::{ClusterMap, VolumeInfo},
};
use pflex_proto::{
    data::IoHeader,
    ids::{DeviceId, LayerId, PgId, VolumeId},
    layer_tree::View,
    pb,
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use crate::replication::{Head, Time};

/// After this time IO paused for a snapshot's first attempt resumes by itself and the attempt fails, so that a dead MDM
/// leader cannot stall applications.
const FIRST_GATE_TIMEOUT: Duration = Duration::from_millis(40);
/// The limit for later attempts. The MDM leader waits longer than this for the gates to close.
const MAX_GATE_TIMEOUT: Duration = Duration::from_millis(640);

/// Identifies one attempt to pause a volume's IO on all primaries for a snapshot (a snapshot barrier).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct BarrierAttempt {
    pub(crate) barrier: u64,
    pub(crate) number: u32,
}

impl BarrierAttempt {
    /// Doubles with each attempt. A gate must outlast the leader's round trip to the slowest primary, so with a fixed
    /// timeout a busy or distant cluster would never get a snapshot.
    fn gate_timeout(self) -> Duration {
        FIRST_GATE_TIMEOUT.saturating_mul(2_u32.saturating_pow(self.number.saturating_sub(1))).min(MAX_GATE_TIMEOUT)
    }
}

/// The state of the gate that pauses IO for a snapshot attempt, after the MDM leader's order to close it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GateState {
    Closed {
        until: Time,
    },
    /// IO resumed on the MDM leader's order, or needed no pause because the cluster map already holds it.
    Opened,
    /// IO resumed because the snapshot barrier timed out.
    Expired,
}

/// The writable snapshot layer of each volume on this device, and whether its IO is paused for a snapshot.
#[derive(Debug, Default)]
pub(crate) struct HeadLayers {
    map: Arc<ClusterMap>,
    /// The running attempt to pause IO for a snapshot, for each volume that has one.
    running_barriers: BTreeMap<VolumeId, BarrierAttempt>,
    gates: BTreeMap<BarrierAttempt, GateState>,
    /// The snapshot layers that each volume reads through, cached until its layer tree or writable layer changes.
    views: FastMap<VolumeId, Arc<View>>,
    /// For each volume, the layer from which on nothing was written in this device's PGs, if that is known (L18).
    unwritten: HashMap<VolumeId, LayerId>,
}

impl HeadLayers {
    /// Returns the cluster map in force: the newest one that this device has persisted and applied.
    pub(crate) const fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// Applies a newer cluster map. Returns the volumes whose writable snapshot layer (head) changed.
    pub(crate) fn apply_map(&mut self, map: Arc<ClusterMap>) -> BTreeSet<VolumeId> {
        let before = std::mem::replace(&mut self.map, map);
        if before.trees.is_empty() && self.map.trees.is_empty() {
            return BTreeSet::new();
        }
        if !self.map.trees.is_same(&before.trees) {
            self.views.clear();
        }
        if !self.unwritten.is_empty() {
            // Another device may have been the primary in between.
            let pools: BTreeSet<_> = self.map.pgs.changed_since(&before.pgs).into_iter().map(|pg| pg.pool).collect();
            if !pools.is_empty() {
                self.unwritten.retain(|id, _| self.map.volumes.get(id).is_some_and(|it| !pools.contains(&it.pool)));
            }
        }
        let mut raised = BTreeSet::new();
        for id in self.map.volumes.changed_since(&before.volumes) {
            let was = before.volumes.get(&id);
            let is = self.map.volumes.get(&id);
            if was.zip(is).is_some_and(|(was, is)| self.layer(was) != self.layer(is)) {
                raised.insert(id);
            }
            // Restores, transfers and moves fill layers without the volume's writes.
            if raised.contains(&id) || was.map(|it| it.vtree) != is.map(|it| it.vtree) {
                self.unwritten.remove(&id);
            }
            self.views.remove(&id);
            self.running_barriers.remove(&id);
            self.running_barriers
                .extend(is.and_then(|volume| running_barrier(volume)).map(|barrier| (id, attempt_of(barrier))));
        }
        self.gates.retain(|attempt, _| self.running_barriers.values().any(|running| running == attempt));
        raised
    }

    /// Returns the volumes of a snapshot attempt; empty unless the applied cluster map shows it as running (layer rule
    /// L2).
    pub(crate) fn volumes_of(&self, attempt: BarrierAttempt) -> impl Iterator<Item = &Arc<VolumeInfo>> {
        let ids = self.running_barriers.iter().filter(move |(_, running)| **running == attempt);
        ids.filter_map(|(id, _)| self.map.volumes.get(id))
    }

    /// Pauses IO for a snapshot attempt. Returns the volumes whose writable layer changed; empty if the attempt is not
    /// running or has already closed its gate.
    pub(crate) fn close_gate(&mut self, attempt: BarrierAttempt, now: Time) -> BTreeSet<VolumeId> {
        let volumes: BTreeSet<VolumeId> = self.volumes_of(attempt).map(|volume| volume.id).collect();
        if volumes.is_empty() || self.gates.contains_key(&attempt) {
            return BTreeSet::new();
        }
        // If the cluster map already holds this IO (restore, shrink or move, L15), the gate need not block it.
        let is_held = self.volumes_of(attempt).all(|volume| held_from(volume).is_some());
        let until = now.plus(attempt.gate_timeout());
        self.gates.insert(attempt, if is_held { GateState::Opened } else { GateState::Closed { until } });
        self.views.retain(|id, _| !volumes.contains(id));
        for volume in volumes.iter().filter_map(|id| self.map.volumes.get(id)) {
            self.unwritten.entry(volume.id).or_insert(volume.layers.head);
        }
        volumes
    }

    /// Returns the layer from which on the only volume of an attempt was not written here, if that is known.
    pub(crate) fn unwritten_from(&self, attempt: BarrierAttempt) -> Option<LayerId> {
        let mut volumes = self.volumes_of(attempt);
        self.unwritten.get(&volumes.next()?.id).copied().filter(|_| volumes.next().is_none())
    }

    /// Resumes IO after a snapshot attempt. Returns whether IO stayed paused until now, without a timeout (layer rule
    /// L3).
    pub(crate) fn open_gate(&mut self, attempt: BarrierAttempt) -> bool {
        let Some(gate) = self.gates.get_mut(&attempt).filter(|gate| **gate != GateState::Expired) else { return false };
        *gate = GateState::Opened;
        true
    }

    /// Returns whether a snapshot attempt has paused IO here and can still succeed according to the cluster map.
    pub(crate) fn has_closed(&self, attempt: BarrierAttempt) -> bool {
        self.gates.contains_key(&attempt)
    }

    /// Returns when the next IO pause for a snapshot times out.
    pub(crate) fn expires_at(&self) -> Option<Time> {
        let until = |gate: &GateState| match gate {
            GateState::Closed { until } => Some(*until),
            GateState::Opened | GateState::Expired => None,
        };
        self.gates.values().filter_map(until).min()
    }

    /// Resumes IO for the snapshot attempts whose pause has timed out.
    pub(crate) fn expire(&mut self, now: Time) {
        let over = self.gates.values_mut().filter(|gate| matches!(gate, GateState::Closed { until } if *until <= now));
        over.for_each(|gate| *gate = GateState::Expired);
    }

    /// Returns the layer that a request writes and the view that it reads; `None` if the request must wait. The request
    /// was admitted by a map that may not be in force yet, so it also waits until a new clone, a move or a snapshot's
    /// writability is known here.
    pub(crate) fn resolve_head(&mut self, io: &IoHeader, writes: bool) -> Option<Head> {
        let volume = self.map.volumes.get(&io.volume).filter(|volume| volume.vtree == io.chunk.vtree)?;
        if volume.layers.is_plain() {
            return Some(Head::default());
        }
        let gate = running_barrier(volume).and_then(|barrier| self.gates.get(&attempt_of(barrier)));
        let is_closed = volume.layers.frozen || matches!(gate, Some(GateState::Closed { .. }));
        let end = io.chunk.index.0 * u64::from(CHUNK_SIZE) + u64::from(io.offset + io.length);
        if (writes && is_closed) || held_from(volume).is_some_and(|from| end > from) || self.is_switching(volume) {
            return None;
        }
        if writes {
            self.unwritten.remove(&io.volume);
        }
        Some(Head::layered(self.layer(volume), self.view(io.volume)?))
    }

    /// Like [`Self::resolve_head`], but a request never waits if its volume has no snapshot layers in the `newest` map.
    /// It does wait while that map has advanced a standby volume, whose head changes without a barrier.
    pub(crate) fn head_for(&mut self, newest: &ClusterMap, io: &IoHeader, writes: bool) -> Option<Head> {
        if !newest.trees.contains_key(&io.chunk.vtree) {
            return Some(Head::default());
        }
        let in_force = &self.map.volumes.get(&io.volume)?.layers;
        let newest = newest.volumes.get(&io.volume);
        if newest.is_some_and(|it| (it.layers.frozen || in_force.frozen) && it.layers.head != in_force.head) {
            return None;
        }
        self.resolve_head(io, writes)
    }

    /// Returns the PGs whose primary is `device` in the applied cluster map.
    pub(crate) fn primary_pgs(&self, device: DeviceId) -> impl Iterator<Item = PgId> {
        self.map.pgs_led_by(device)
    }

    /// Returns the view of a layered volume: the layers that it reads through.
    pub(crate) fn view(&mut self, id: VolumeId) -> Option<Arc<View>> {
        if let Some(view) = self.views.get(&id) {
            return Some(Arc::clone(view));
        }
        let volume = self.map.volumes.get(&id)?;
        let view = Arc::new(self.map.trees.get(&volume.vtree)?.layers.view(self.layer(volume)));
        self.views.insert(id, Arc::clone(&view));
        Some(view)
    }

    fn layer(&self, volume: &VolumeInfo) -> LayerId {
        let before_close = running_barrier(volume).filter(|barrier| !self.has_closed(attempt_of(barrier)));
        before_close.map_or(volume.layers.head, |barrier| LayerId(barrier.from_layer_id))
    }

    /// Returns whether the volume is writable and in the last round of a volume move, during which its IO waits (layer
    /// rule L15).
    fn is_switching(&self, volume: &VolumeInfo) -> bool {
        let moving = self.map.trees.get(&volume.vtree).and_then(|tree| tree.moving.as_ref());
        !volume.layers.frozen && moving.is_some_and(|moving| moving.last && moving.volumes.contains(&volume.id))
    }
}

fn running_barrier(volume: &VolumeInfo) -> Option<&pb::OpenCut> {
    volume.layers.barrier.as_ref().filter(|barrier| !barrier.void)
}

fn held_from(volume: &VolumeInfo) -> Option<u64> {
    running_barrier(volume)?.hold_from_byte
}

const fn attempt_of(barrier: &pb::OpenCut) -> BarrierAttempt {
    BarrierAttempt { barrier: barrier.id, number: barrier.attempt }
}

#[cfg(test)]
pub(crate) mod tests {
    use pflex_proto::{
        ids::{ChunkId, ChunkIndex, Epoch, PgId, PoolId, Revision, SessionId, VtreeId},
        layer_tree::Tree,
    };

    use super::*;

    const ATTEMPT: BarrierAttempt = BarrierAttempt { barrier: 7, number: 1 };

    /// Returns the header of a one-block request to chunk `index` of volume 1.
    pub(in crate::worker) fn io(index: u64) -> IoHeader {
        let chunk = ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(index) };
        let session = SessionId(1);
        let volume = VolumeId(1);
        let pg = PgId::default();
        IoHeader { session, session_sequence: 1, volume, pg, epoch: Epoch(1), chunk, offset: 0, length: 4096 }
    }

    /// Returns a test's layer state in which `volume` is volume 1 and has snapshot layers 0 and 1.
    fn heads(volume: pb::Volume) -> HeadLayers {
        let mut tree = Tree::new();
        tree.add_layer(LayerId(0)).unwrap();
        let trees = vec![tree.to_message(VtreeId(1), PoolId(1), Revision(1))];
        let volumes = vec![pb::Volume { id: 1, vtree_id: 1, ..volume }];
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision: 1, volumes, trees, ..Default::default() };
        let mut heads = HeadLayers::default();
        heads.apply_map(Arc::new(ClusterMap::from_full(full).unwrap()));
        heads
    }

    fn with_running_barrier(hold_from_byte: Option<u64>) -> HeadLayers {
        let barrier =
            pb::OpenCut { id: ATTEMPT.barrier, attempt: ATTEMPT.number, hold_from_byte, ..Default::default() };
        heads(pb::Volume { head_layer_id: Some(1), cut: Some(barrier), ..Default::default() })
    }

    /// Returns the snapshot layers that a read and a write of chunk `index` use; `None` if the request must wait.
    fn layers(heads: &mut HeadLayers, index: u64) -> [Option<u32>; 2] {
        [false, true].map(|writes| heads.resolve_head(&io(index), writes).map(|head| head.layer.0))
    }

    #[test]
    fn a_gate_that_timed_out_stays_open_and_reports_it() {
        let mut heads = with_running_barrier(None);
        heads.close_gate(BarrierAttempt { number: 2, ..ATTEMPT }, Time(0));
        assert_eq!(layers(&mut heads, 0), [Some(0), Some(0)], "the map of that attempt is not in force");
        heads.close_gate(ATTEMPT, Time(0));
        assert_eq!(layers(&mut heads, 0), [Some(1), None]);
        let later = heads.expires_at().unwrap();
        heads.expire(later);
        heads.close_gate(ATTEMPT, later);
        assert_eq!((layers(&mut heads, 0), heads.open_gate(ATTEMPT)), ([Some(1), Some(1)], false));
    }

    #[test]
    fn later_attempts_wait_longer_for_a_slow_primary_up_to_a_limit() {
        let is_unbroken_after = |number, round_trip_ms| {
            let attempt = BarrierAttempt { number, ..ATTEMPT };
            let barrier = pb::OpenCut { id: attempt.barrier, attempt: number, ..Default::default() };
            let mut heads = heads(pb::Volume { head_layer_id: Some(1), cut: Some(barrier), ..Default::default() });
            heads.close_gate(attempt, Time(0));
            heads.expire(Time(0).plus(Duration::from_millis(round_trip_ms)));
            heads.open_gate(attempt)
        };
        let first_success = |round_trip_ms| (1..100).find(|number| is_unbroken_after(*number, round_trip_ms));
        assert_eq!([39, 40, 200, 639, 640].map(first_success), [Some(1), Some(2), Some(4), Some(5), None]);
    }

    #[test]
    fn a_layer_counts_as_unwritten_from_its_barrier_until_a_write() {
        let mut heads = with_running_barrier(None);
        assert_eq!(heads.unwritten_from(ATTEMPT), None);
        heads.close_gate(ATTEMPT, Time(0));
        heads.open_gate(ATTEMPT);
        heads.resolve_head(&io(0), false).unwrap();
        assert_eq!(heads.unwritten_from(ATTEMPT), Some(LayerId(1)));
        heads.resolve_head(&io(0), true).unwrap();
        assert_eq!(heads.unwritten_from(ATTEMPT), None);
    }

    #[test]
    fn a_layer_is_not_known_to_be_unwritten_after_another_device_was_the_primary() {
        let mut heads = with_running_barrier(None);
        let update = |heads: &mut HeadLayers, pgs| {
            let mut map = ClusterMap::clone(heads.map());
            map.apply(pb::MapUpdate { revision: map.revision.get() + 1, pgs, ..Default::default() }).unwrap();
            heads.apply_map(Arc::new(map));
        };
        let pool = heads.map().volumes.get(&VolumeId(1)).unwrap().pool;
        let led_by_a = |pool, epoch| {
            let id = PgId { pool, ..PgId::default() };
            let in_sync = vec![pb::Member { device_id: 1, ..Default::default() }];
            vec![pb::Pg { id: Some(id.into()), epoch, primary_device_id: 1, in_sync, ..Default::default() }]
        };
        update(&mut heads, led_by_a(pool, 1));
        heads.close_gate(ATTEMPT, Time(0));
        update(&mut heads, led_by_a(PoolId(pool.get() + 1), 1));
        assert_eq!(heads.unwritten_from(ATTEMPT), Some(LayerId(1)), "another pool changed");
        // B was the primary in epoch 2, whose map never came into force here.
        update(&mut heads, led_by_a(pool, 3));
        assert_eq!(heads.unwritten_from(ATTEMPT), None);
    }

    #[test]
    fn a_shrink_holds_only_the_tail_and_has_no_timeout() {
        let mut heads = with_running_barrier(Some(4096));
        heads.close_gate(ATTEMPT, Time(0));
        assert_eq!((layers(&mut heads, 0), heads.expires_at()), ([Some(1), Some(1)], None));
        assert!(heads.open_gate(ATTEMPT));
        assert_eq!(layers(&mut heads, 1), [None, None]);
    }

    #[test]
    fn a_standby_volume_is_not_read_before_the_map_that_advances_it_is_in_force() {
        let at = |head| heads(pb::Volume { frozen: true, head_layer_id: Some(head), ..Default::default() });
        assert!(at(0).head_for(at(1).map(), &io(0), false).is_none());
        assert!(at(1).head_for(at(1).map(), &io(0), false).is_some());
    }

    #[test]
    fn a_snapshot_is_not_written_before_the_map_that_thaws_it_is_in_force() {
        assert_eq!(layers(&mut heads(pb::Volume { frozen: true, ..Default::default() }), 0), [Some(0), None]);
    }
}
