//! This device's part in snapshot barriers: it puts maps in force, closes and opens gates on the MDM leader's orders,
//! and reports when the closed layers are durable on every in-sync replica (L7).
//!
//! Orders may be duplicated, late, or from a deposed leader. Each names its barrier attempt, and is ignored unless that
//! attempt is running in the map in force.

use std::{collections::BTreeMap, sync::Arc};

use pflex_common::map::{ClusterMap, VolumeInfo};
use pflex_proto::{
    geometry::{BLOCK_SIZE, CHUNK_SIZE, locate},
    ids::{ByteOffset, ChunkId, LayerId, PgId, Sequence, VolumeId},
    pb::{CutAnswer, CutOrder, CutStep, DataAnswer, DataQuery, LayersReport, layers_report::Report},
    tree::Tree,
};
use tokio::sync::mpsc;

use super::{heads::Attempt, worker::Worker};
use crate::{payload::Payload, replication::Event};

/// The barrier attempts whose gate has closed here and that are still running according to the map.
pub(super) type Closings = BTreeMap<Attempt, Closing>;

/// A barrier attempt whose gate has closed here.
#[derive(Debug)]
pub(super) struct Closing {
    /// The PGs with their primary here that have not settled yet, each with its last ordered sequence when the gate
    /// closed.
    unsettled: Vec<(PgId, Sequence)>,
    /// The channel on which to notify the MDM leader once all PGs have settled.
    leader: Option<mpsc::Sender<LayersReport>>,
}

impl Worker {
    /// Applies a map whose trees and PG configurations are durable. Head layers and trees go first, so that a new
    /// primary already has them (L5).
    pub(super) fn put_in_force(&mut self, map: &Arc<ClusterMap>, configurations: Vec<(PgId, Event<Payload>)>) {
        let has_other_trees = !map.trees.is_same(&self.heads.map().trees);
        let pool = |map: &ClusterMap| map.devices.get(&self.own.device).and_then(|device| device.pool);
        let has_other_pool = pool(map) != pool(self.heads.map());
        let raised = self.heads.follow(Arc::clone(map));
        self.call_back(&raised);
        self.closings.retain(|attempt, _| self.heads.has_closed(*attempt));
        if has_other_trees {
            // The target tree of a volume move has the same layers as the source tree.
            let targets = map.moves().map(|(tree, moving)| (moving.to_tree, Arc::clone(&tree.layers)));
            let trees = map.trees.values().map(|tree| (tree.id, Arc::clone(&tree.layers)));
            let trees = Arc::new(trees.chain(targets).collect());
            self.tell_all(|| Event::Trees(Arc::clone(&trees)));
            self.trees = trees;
        }
        // After this device joins a pool, the pool's other devices also wait for it to report its tree revision.
        if has_other_trees || (has_other_pool && !map.trees.is_empty()) {
            self.merging.trees_changed();
        }
        self.events.extend(configurations);
        self.decide();
        self.follow_moves();
        self.release_gate();
        self.counters.in_force.send_replace(map.revision);
    }

    pub(super) fn on_cut_order(&mut self, order: &CutOrder, leader: mpsc::Sender<LayersReport>) {
        let attempt = Attempt { cut: order.cut_id, number: order.attempt };
        let mut answer = self.cut_answer(attempt, order.step());
        match order.step() {
            CutStep::Close => self.close_gate(attempt),
            CutStep::Open => answer.unbroken = self.heads.open(attempt),
            CutStep::Unspecified | CutStep::Prepare | CutStep::Settle => return,
        }
        let Some(closing) = self.closings.get_mut(&attempt) else { return };
        tell(&leader, answer);
        if order.step() == CutStep::Open {
            closing.leader = Some(leader);
            self.release_gate();
        }
    }

    fn close_gate(&mut self, attempt: Attempt) {
        let raised = self.heads.close(attempt, self.time());
        if raised.is_empty() {
            return;
        }
        // Recall unordered writes first: nothing may be ordered into the old layers after the sequences are recorded.
        self.call_back(&raised);
        let last = |pg| self.slots.get(&pg).map(|slot| slot.core.status().last).unwrap_or_default();
        let unsettled = self.led_groups().map(|pg| (pg, last(pg))).collect();
        self.closings.insert(attempt, Closing { unsettled, leader: None });
    }

    /// Returns the PGs whose primary is this device in the map in force.
    pub(super) fn led_groups(&self) -> impl Iterator<Item = PgId> {
        let groups = self.heads.map().pgs.values();
        groups.filter(|config| config.primary == Some(self.own.device)).map(|config| config.pg)
    }

    /// Opens gates that have timed out and reports attempts that have settled. Runs in every loop iteration.
    pub(super) fn advance_cuts(&mut self) {
        if self.closings.is_empty() {
            return;
        }
        let now = self.time();
        if self.heads.expires_at().is_some_and(|at| at <= now) {
            self.heads.expire(now);
            self.release_gate();
        }
        let mut settled = Vec::new();
        for (attempt, closing) in &mut self.closings {
            // A PG that is still reconciling may yet adopt or undo writes of the previous primary (S1).
            closing.unsettled.retain(|(pg, last)| {
                !self.slots.get(pg).is_some_and(|slot| slot.core.is_serving() && slot.core.status().committed >= *last)
            });
            if closing.unsettled.is_empty() {
                settled.extend(closing.leader.take().map(|leader| (*attempt, leader)));
            }
        }
        for (attempt, leader) in settled {
            let data_at_byte = self.heads.volumes_of(attempt).find_map(|volume| self.data_in_the_way(volume));
            tell(&leader, CutAnswer { data_at_byte, ..self.cut_answer(attempt, CutStep::Settle) });
        }
    }

    /// For a shrink that must not discard data, returns the first data byte past the new size in this primary's PGs
    /// (S16).
    fn data_in_the_way(&self, volume: &VolumeInfo) -> Option<u64> {
        self.first_data(volume, volume.layers.cut.filter(|cut| cut.must_be_empty)?.hold_from_byte?)
    }

    pub(super) fn on_data_query(&self, query: DataQuery, leader: &mpsc::Sender<LayersReport>) {
        let DataQuery { id, device_id, volume_id, from_byte } = query;
        let volume = self.heads.map().volumes.get(&VolumeId(volume_id));
        let data_at_byte = volume.and_then(|volume| self.first_data(volume, from_byte));
        // If the answer is lost, the leader's query times out.
        drop(leader.try_send(LayersReport { report: Some(Report::Data(DataAnswer { id, device_id, data_at_byte })) }));
    }

    /// The first byte of data at or after `from`, in the groups whose primary is here.
    fn first_data(&self, volume: &VolumeInfo, from: u64) -> Option<u64> {
        let map = self.heads.map();
        let head = volume.layers.head;
        // The map has no tree for a volume that has only ever had one layer.
        let view = map.trees.get(&volume.vtree).map_or_else(|| Tree::new().view(head), |tree| tree.layers.view(head));
        let (index, offset) = locate(ByteOffset(from));
        let leads = |pg: &PgId| map.pgs.get(pg).is_some_and(|config| config.primary == Some(self.own.device));
        let tail = self.store.places_of_tree(ChunkId { vtree: volume.vtree, layer: LayerId(0), index });
        tail.filter(|place| leads(&place.pg)).find_map(|place| {
            let first = if place.id.index == index { (offset / BLOCK_SIZE) as u16 } else { 0 };
            let block = place.first_data(&view, first)?;
            Some(place.id.index.0 * u64::from(CHUNK_SIZE) + u64::from(block) * u64::from(BLOCK_SIZE))
        })
    }

    fn cut_answer(&self, attempt: Attempt, step: CutStep) -> CutAnswer {
        let device = Some(self.own.into());
        CutAnswer { cut_id: attempt.cut, attempt: attempt.number, step: step.into(), device, ..CutAnswer::default() }
    }
}

fn tell(leader: &mpsc::Sender<LayersReport>, answer: CutAnswer) {
    // A lost answer fails the attempt, and the MDM leader starts another.
    drop(leader.try_send(LayersReport { report: Some(Report::Cut(answer)) }));
}
