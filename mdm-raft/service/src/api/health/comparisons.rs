//! Passes the leader's orders to compare replicas to the heartbeats, and records the results that those bring.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::{Body, Command, proto},
    planner::verification,
    state::{State, model::Device},
};
use pflex_proto::{
    ids::{DeviceId, SdsId},
    pb::{Comparison, ComparisonOrder, DeviceBeat},
};

use crate::api::Mdm;

const INTERVAL: Duration = Duration::from_millis(500);
/// Each part of a long list of chunks is ordered for this many intervals, so that heartbeats miss none.
const INTERVALS_PER_TURN: usize = 4;
/// The results that are taken from one device at a time.
const MAX_RESULTS: usize = 128;

/// The leader's orders to compare replicas, and the results.
#[derive(Clone)]
pub(crate) struct Comparisons {
    mdm: Mdm,
    term: Arc<Mutex<Term>>,
}

#[derive(Default)]
struct Term {
    number: u64,
    orders: BTreeMap<DeviceId, ComparisonOrder>,
    results: BTreeMap<DeviceId, Results>,
}

/// The results of one incarnation of a device.
#[derive(Default)]
struct Results {
    incarnation: u64,
    /// The sequence number of the last one in the Raft log.
    recorded: u64,
    reported: Vec<Comparison>,
}

impl Comparisons {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), term: Arc::default() }
    }

    /// Takes the results from a server's heartbeat, and returns the orders for its reply.
    pub(super) fn exchange(&self, state: &State, term: u64, sds: SdsId, beats: &[DeviceBeat]) -> Vec<ComparisonOrder> {
        let mut known = self.of_term(term);
        let mut orders = Vec::new();
        for beat in beats {
            let id = DeviceId(beat.device_id);
            let is_own = |device: &Device| device.sds == sds && device.incarnation.get() == beat.incarnation;
            if !state.device(id).is_some_and(is_own) {
                continue;
            }
            let results = known.results.entry(id).or_default();
            if results.incarnation != beat.incarnation {
                *results = Results { incarnation: beat.incarnation, ..Results::default() };
            }
            results.reported = beat.comparisons.iter().take(MAX_RESULTS).cloned().collect();
            let recorded = results.recorded;
            let order = known.orders.get(&id).cloned();
            let order = order.or_else(|| (!beat.comparisons.is_empty()).then(ComparisonOrder::default));
            let address = |order| ComparisonOrder { device_id: id.0, incarnation: beat.incarnation, recorded, ..order };
            orders.extend(order.map(address));
        }
        orders
    }

    fn of_term(&self, number: u64) -> MutexGuard<'_, Term> {
        let mut term = self.term.lock().unwrap_or_else(PoisonError::into_inner);
        if term.number != number {
            *term = Term { number, ..Term::default() };
        }
        term
    }

    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn run(self) {
        let work = async {
            for interval in 0_usize.. {
                tokio::time::sleep(INTERVAL).await;
                if let Ok(term) = self.mdm.require_leader()
                    && self.mdm.read_local(State::has_content_checks)
                {
                    self.record_results(term).await;
                    let state = self.mdm.read_local(State::clone);
                    let orders = verification::orders(&state, interval / INTERVALS_PER_TURN);
                    let mut known = self.of_term(term);
                    known.results.retain(|device, _| state.device(*device).is_some());
                    known.orders = orders;
                }
            }
        };
        self.mdm.shutdown().run_until_cancelled(work).await;
    }

    async fn record_results(&self, term: u64) {
        let unrecorded = |(device, results): (&DeviceId, &Results)| {
            let new: Vec<_> = results.reported.iter().filter(|it| it.sequence > results.recorded).cloned().collect();
            Some((*device, results.incarnation, new.last()?.sequence, new))
        };
        let batches: Vec<_> = self.of_term(term).results.iter().filter_map(unrecorded).collect();
        let proposals = batches.into_iter().map(|(device, incarnation, last, comparisons)| async move {
            let body = Body::RecordComparisons(proto::RecordComparisons { comparisons });
            // The device repeats its results until they are recorded.
            if self.mdm.group().propose(Command::internal(wall_ms(), body)).await.is_ok_and(|it| it.error().is_none()) {
                let mut known = self.of_term(term);
                if let Some(results) = known.results.get_mut(&device).filter(|it| it.incarnation == incarnation) {
                    results.recorded = last;
                }
            }
        });
        futures::future::join_all(proposals).await;
    }
}
