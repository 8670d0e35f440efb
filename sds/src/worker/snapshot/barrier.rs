//! This device's part in snapshot barriers: it acknowledges the MDM leader's orders to close and open gates,
//! and reports when the closed layers are durable on every in-sync replica (layer rule L7).
//!
//! Orders may be duplicated, late, or from a deposed leader. Each names its barrier attempt, and is ignored unless that
//! attempt is running in the map in force.

use std::collections::BTreeMap;

use pflex_common::map::VolumeInfo;
use pflex_proto::{
    ids::{ByteOffset, ChunkId, LayerId, PgId, Sequence, VolumeId},
    layer_tree::Tree,
    pb::{CutAnswer, CutOrder, CutStep, DataAnswer, DataQuery, LayersReport, layers_report::Report},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE, locate},
};
use tokio::sync::mpsc;

use super::write_layer_and_barrier_gate::{BarrierAttempt, HeadLayers};
use crate::{
    store::{ChunkFilter, Store},
    worker::{data_thread_context::Env, pg::table::PgTable},
};

/// The snapshot attempts for which this device has paused IO, and that the cluster map shows as still running.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    closed: BTreeMap<BarrierAttempt, ClosedAttempt>,
}

/// A snapshot attempt for which this device has paused IO (closed its gate).
#[derive(Debug)]
struct ClosedAttempt {
    /// The PGs with their primary here whose pre-snapshot writes are not yet durable on every in-sync replica, each
    /// with its last write sequence when IO was paused.
    unsettled: Vec<(PgId, Sequence)>,
    /// The channel on which to tell the MDM leader that all pre-snapshot writes are durable.
    leader: Option<mpsc::Sender<LayersReport>>,
}

impl Barriers {
    pub(crate) fn is_empty(&self) -> bool {
        self.closed.is_empty()
    }

    /// Drops the snapshot attempts that the applied cluster map no longer shows as running.
    pub(crate) fn retain_running(&mut self, heads: &HeadLayers) {
        self.closed.retain(|attempt, _| heads.has_closed(*attempt));
    }

    /// Records each PG's last write sequence for a snapshot, after IO was paused and unordered writes were cancelled.
    pub(crate) fn record_close(&mut self, env: &Env, heads: &HeadLayers, pgs: &PgTable, attempt: BarrierAttempt) {
        let last = |pg| pgs.get(&pg).map(|replica| replica.core.status().last).unwrap_or_default();
        let unsettled = heads.primary_pgs(env.own.device).map(|pg| (pg, last(pg))).collect();
        self.closed.insert(attempt, ClosedAttempt { unsettled, leader: None });
    }

    /// Answers the MDM leader's order to pause or resume IO, if that snapshot attempt has paused IO here. Returns
    /// whether IO has resumed.
    pub(crate) fn acknowledge(
        &mut self,
        env: &Env,
        order: &CutOrder,
        unbroken: bool,
        leader: mpsc::Sender<LayersReport>,
    ) -> bool {
        let attempt = BarrierAttempt { barrier: order.cut_id, number: order.attempt };
        let Some(closing) = self.closed.get_mut(&attempt) else { return false };
        send_answer(&leader, CutAnswer { unbroken, ..barrier_answer(env, attempt, order.step()) });
        let has_opened = order.step() == CutStep::Open;
        if has_opened {
            closing.leader = Some(leader);
        }
        has_opened
    }

    /// Tells the MDM leader of the snapshot attempts whose closed layers are durable on every in-sync replica.
    pub(crate) fn report_settled(&mut self, env: &Env, store: &Store, heads: &HeadLayers, pgs: &PgTable) {
        let mut settled = Vec::new();
        for (attempt, closing) in &mut self.closed {
            // A PG that is still reconciling may yet adopt or undo writes of the previous primary (safety rule S1).
            closing.unsettled.retain(|(pg, last)| {
                !pgs.get(pg)
                    .is_some_and(|replica| replica.core.is_serving() && replica.core.status().committed >= *last)
            });
            if closing.unsettled.is_empty() {
                settled.extend(closing.leader.take().map(|leader| (*attempt, leader)));
            }
        }
        for (attempt, leader) in settled {
            let data_at_byte =
                heads.volumes_of(attempt).find_map(|volume| data_blocking_shrink(env, store, heads, volume));
            send_answer(&leader, CutAnswer { data_at_byte, ..barrier_answer(env, attempt, CutStep::Settle) });
        }
    }
}

/// For a shrink that must not discard data, returns the first data byte past the new size in this primary's PGs
/// (safety rule S16).
fn data_blocking_shrink(env: &Env, store: &Store, heads: &HeadLayers, volume: &VolumeInfo) -> Option<u64> {
    first_data(
        env,
        store,
        heads,
        volume,
        volume.layers.barrier.filter(|barrier| barrier.must_be_empty)?.hold_from_byte?,
    )
}

pub(crate) fn answer_data_query(
    env: &Env,
    store: &Store,
    heads: &HeadLayers,
    query: DataQuery,
    leader: &mpsc::Sender<LayersReport>,
) {
    let DataQuery { id, device_id, volume_id, from_byte } = query;
    let volume = heads.map().volumes.get(&VolumeId(volume_id));
    let data_at_byte = volume.and_then(|volume| first_data(env, store, heads, volume, from_byte));
    // If this answer is lost, the MDM leader's query for where the volume has data times out.
    drop(leader.try_send(LayersReport { report: Some(Report::Data(DataAnswer { id, device_id, data_at_byte })) }));
}

/// Returns a volume's first byte of data at or after `from`, in the PGs whose primary is this device.
fn first_data(env: &Env, store: &Store, heads: &HeadLayers, volume: &VolumeInfo, from: u64) -> Option<u64> {
    let map = heads.map();
    let head = volume.layers.head;
    // The map has no tree for a volume that has only ever had one layer.
    let view = map.trees.get(&volume.vtree).map_or_else(|| Tree::new().view(head), |tree| tree.layers.view(head));
    let (index, offset) = locate(ByteOffset(from));
    let is_primary = |pg: &PgId| map.pgs.get(pg).is_some_and(|config| config.primary == Some(env.own.device));
    let tail = store.summaries_of_tree(ChunkId { vtree: volume.vtree, layer: LayerId(0), index }, ChunkFilter::All);
    tail.filter(|stack| is_primary(&stack.pg)).find_map(|stack| {
        let first = if stack.id.index == index { (offset / BLOCK_SIZE) as u16 } else { 0 };
        // A row that cannot be read may have data.
        let block = store.stack(stack.id).map_or(Some(first), |stack| stack?.first_data(&view, first))?;
        Some(stack.id.index.0 * u64::from(CHUNK_SIZE) + u64::from(block) * u64::from(BLOCK_SIZE))
    })
}

fn barrier_answer(env: &Env, attempt: BarrierAttempt, step: CutStep) -> CutAnswer {
    let device = Some(env.own.into());
    CutAnswer { cut_id: attempt.barrier, attempt: attempt.number, step: step.into(), device, ..CutAnswer::default() }
}

fn send_answer(leader: &mpsc::Sender<LayersReport>, answer: CutAnswer) {
    // If this answer is lost, the snapshot attempt fails and the MDM leader starts another.
    drop(leader.try_send(LayersReport { report: Some(Report::Cut(answer)) }));
}
