//! This device's part in snapshot barriers: it acknowledges the MDM leader's orders to close and open gates,
//! and reports when the closed layers are durable on every in-sync replica (layer rule L7).
//!
//! Orders may be duplicated, late, or from a deposed leader. Each names its barrier attempt, and is ignored unless that
//! attempt is running in the map in force.

use std::{
    collections::{BTreeMap, VecDeque},
    task::Poll,
    time::Duration,
};

use pflex_common::map::VolumeInfo;
use pflex_proto::{
    ids::{ByteOffset, PgId, Sequence, VolumeId},
    pb::{CutAnswer, CutOrder, CutStep, DataAnswer, DataQuery, LayersReport, layers_report::Report},
};
use tokio::sync::mpsc;

use super::data_search::DataSearch;
use crate::{
    replication::Time,
    store::views::Reads,
    worker::{
        context::env::Env,
        io::heads::{BarrierAttempt, HeadLayers},
        pg::table::PgTable,
    },
};

/// Limit on the running queries for data, each of which is an operator's dry run of a shrink. Beyond it the oldest
/// times out.
const MAX_QUERIES: usize = 64;
/// A query for data is dropped after this time, when the MDM leader has stopped waiting for the answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The snapshot attempts for which this device has paused IO, and that the cluster map shows as still running.
#[derive(Debug, Default)]
pub(crate) struct Barriers {
    closed: BTreeMap<BarrierAttempt, ClosedAttempt>,
    queries: VecDeque<RunningQuery>,
}

/// A query of the MDM leader for where a volume has data.
#[derive(Debug)]
struct RunningQuery {
    query: DataQuery,
    search: DataSearch,
    deadline: Time,
    leader: mpsc::Sender<LayersReport>,
}

/// A snapshot attempt for which this device has paused IO (closed its gate).
#[derive(Debug)]
struct ClosedAttempt {
    /// The PGs with their primary here whose pre-snapshot writes are not yet durable on every in-sync replica, each
    /// with its last write sequence when IO was paused.
    unsettled: Vec<(PgId, Sequence)>,
    /// The channel on which to tell the MDM leader that all pre-snapshot writes are durable.
    leader: Option<mpsc::Sender<LayersReport>>,
    /// The unfinished searches for data that a shrink would discard; `None` until the writes are durable.
    searches: Option<Vec<DataSearch>>,
}

impl Barriers {
    pub(crate) fn is_empty(&self) -> bool {
        self.closed.is_empty() && self.queries.is_empty()
    }

    /// Returns whether a search for data can continue, so that the event loop should not sleep.
    pub(crate) fn has_work(&self) -> bool {
        let of_shrinks = self.closed.values().filter_map(|closing| closing.searches.as_ref()?.last());
        of_shrinks.chain(self.queries.iter().map(|running| &running.search)).any(DataSearch::has_work)
    }

    /// Starts answering the MDM leader's query for a volume's first data beyond an offset.
    pub(crate) fn add_query(&mut self, env: &Env, query: DataQuery, leader: mpsc::Sender<LayersReport>) {
        if self.queries.len() >= MAX_QUERIES {
            self.queries.pop_front();
        }
        let search = DataSearch::new(VolumeId(query.volume_id), ByteOffset(query.from_byte));
        self.queries.push_back(RunningQuery { query, search, deadline: env.time().plus(QUERY_TIMEOUT), leader });
    }

    /// Drops the snapshot attempts that the applied cluster map no longer shows as running.
    pub(crate) fn retain_running(&mut self, heads: &HeadLayers) {
        self.closed.retain(|attempt, _| heads.has_closed(*attempt));
    }

    /// Records each PG's last write sequence for a snapshot, after IO was paused and unordered writes were cancelled.
    pub(crate) fn record_close(&mut self, env: &Env, heads: &HeadLayers, pgs: &PgTable, attempt: BarrierAttempt) {
        let last = |pg| pgs.get(&pg).map(|replica| replica.core.status().last).unwrap_or_default();
        let unsettled = heads.primary_pgs(env.own.device).map(|pg| (pg, last(pg))).collect();
        self.closed.insert(attempt, ClosedAttempt { unsettled, leader: None, searches: None });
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

    /// Sends the MDM leader the answers that are ready. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, env: &Env, store: &mut Reads, heads: &HeadLayers, pgs: &PgTable) {
        self.report_settled(env, store, heads, pgs);
        self.queries.retain_mut(|RunningQuery { query, search, deadline, leader }| {
            let Poll::Ready(data_at_byte) = search.advance(store, heads.map(), env.own.device) else {
                return env.time() < *deadline;
            };
            let answer = DataAnswer { id: query.id, device_id: query.device_id, data_at_byte };
            // If this answer is lost, the MDM leader's query times out.
            drop(leader.try_send(LayersReport { report: Some(Report::Data(answer)) }));
            false
        });
    }

    /// Tells the MDM leader of the snapshot attempts whose closed layers are durable on every in-sync replica.
    fn report_settled(&mut self, env: &Env, store: &mut Reads, heads: &HeadLayers, pgs: &PgTable) {
        for (attempt, closing) in &mut self.closed {
            // A PG that is still reconciling may yet adopt or undo writes of the previous primary (safety rule S1).
            closing.unsettled.retain(|(pg, last)| {
                !pgs.get(pg)
                    .is_some_and(|replica| replica.core.is_serving() && replica.core.status().committed >= *last)
            });
            let Some(leader) = closing.leader.as_ref().filter(|_| closing.unsettled.is_empty()) else { continue };
            let searches = closing.searches.get_or_insert_with(|| {
                heads.volumes_of(*attempt).filter_map(|volume| search_blocking_shrink(volume)).collect()
            });
            if let Poll::Ready(data_at_byte) = find_any(searches, env, store, heads) {
                let unwritten_from_layer = heads.unwritten_from(*attempt).map_or(0, |layer| layer.0);
                send_answer(
                    leader,
                    CutAnswer { data_at_byte, unwritten_from_layer, ..barrier_answer(env, *attempt, CutStep::Settle) },
                );
                closing.leader = None;
                closing.searches = None;
            }
        }
    }
}

/// For a shrink that must not discard data, returns the search for data past the new size (safety rule S16).
fn search_blocking_shrink(volume: &VolumeInfo) -> Option<DataSearch> {
    let from = volume.layers.barrier.filter(|barrier| barrier.must_be_empty)?.hold_from_byte?;
    Some(DataSearch::new(volume.id, ByteOffset(from)))
}

/// Advances the last of `searches`, and removes those that found no data.
fn find_any(searches: &mut Vec<DataSearch>, env: &Env, store: &mut Reads, heads: &HeadLayers) -> Poll<Option<u64>> {
    while let Some(search) = searches.last_mut() {
        match search.advance(store, heads.map(), env.own.device) {
            Poll::Ready(None) => drop(searches.pop()),
            unfinished_or_found => return unfinished_or_found,
        }
    }
    Poll::Ready(None)
}

fn barrier_answer(env: &Env, attempt: BarrierAttempt, step: CutStep) -> CutAnswer {
    let device = Some(env.own.into());
    CutAnswer { cut_id: attempt.barrier, attempt: attempt.number, step: step.into(), device, ..CutAnswer::default() }
}

fn send_answer(leader: &mpsc::Sender<LayersReport>, answer: CutAnswer) {
    // If this answer is lost, the snapshot attempt fails and the MDM leader starts another.
    drop(leader.try_send(LayersReport { report: Some(Report::Cut(answer)) }));
}
