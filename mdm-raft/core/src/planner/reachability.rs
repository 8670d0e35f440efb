//! Logs which servers clients cannot reach, and tracks that for the choice of primaries.
//!
//! A client's report can at most move the primary role within the in-sync set (safety rule S23). A server that is
//! reachable again stays penalized for a time that doubles with each outage, so that primaries do not follow a flapping
//! link.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_links::Plan;
use pflex_proto::ids::{LogTime, PoolId, SdcId, SdsId};

use crate::{
    command::{Body, proto},
    placement::{UnreachableCount, UnreachableCounts},
    state::{
        State,
        limits::MAX_BATCH,
        model::{Component, Kind, Setting, Status, UnreachableServer},
    },
};

/// A client-server pair's outage history is dropped after this long without an outage.
const HISTORY_TTL_MS: u64 = 3_600_000;
/// The longest time for which primaries avoid a server after clients can reach it again.
const MAX_PENALTY_MS: u64 = 300_000;

/// Returns a Raft command for the clients whose reported list of unreachable servers differs from the recorded one.
pub fn transitions(state: &State, reported: BTreeMap<SdcId, Vec<UnreachableServer>>) -> Option<Body> {
    let clients: Vec<_> = changes(state, reported).into_iter().take(MAX_BATCH).collect();
    (!clients.is_empty()).then_some(Body::JudgeReach(proto::JudgeReach { clients }))
}

/// Compares reports with the logged state. A client without a report in this term is unchanged; a down client's list is
/// cleared.
fn changes(state: &State, mut reported: BTreeMap<SdcId, Vec<UnreachableServer>>) -> Vec<proto::ClientReach> {
    let health = |id: SdcId| state.health_of(Component { kind: Kind::Sdc, id: id.get() });
    let down = state.all_sdcs().map(|sdc| sdc.id);
    let down = down.filter(|id| health(*id).is_some_and(|health| health.status == Status::Down));
    reported.extend(down.map(|id| (id, Vec::new())));
    let known = |id| health(id).map_or_else(Vec::new, |health| health.unreachable.clone());
    let differs = |(id, mut now): (SdcId, Vec<UnreachableServer>)| {
        let logged = known(id);
        now.retain(|unreached| state.sds(unreached.sds).is_some());
        for unreached in &mut now {
            // The outage's start time varies with each report's delay, so keep the first logged time and reason.
            if let Some(before) = logged.iter().find(|before| before.sds == unreached.sds) {
                unreached.since = before.since;
                unreached.why.clone_from(&before.why);
            }
        }
        (now != logged).then(|| message(id, &now))
    };
    reported.into_iter().filter_map(differs).collect()
}

fn message(id: SdcId, unreached: &[UnreachableServer]) -> proto::ClientReach {
    let to_message = |unreached: &UnreachableServer| proto::UnreachedSds {
        sds_id: unreached.sds.get(),
        since_log_ms: unreached.since.get(),
        why: unreached.why.clone(),
        volume_ids: unreached.volumes.iter().map(|volume| volume.get()).collect(),
    };
    proto::ClientReach { sdc_id: id.get(), unreached: unreached.iter().map(to_message).collect() }
}

/// The outage history of one client-server pair: how many outages, the last time seen, and whether one is ongoing.
#[derive(Clone, Copy, Debug)]
struct OutageHistory {
    count: u32,
    last: LogTime,
    is_ongoing: bool,
}

/// The leader's history of which clients could not reach which servers.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    outages: BTreeMap<(SdcId, SdsId), OutageHistory>,
    unreachable_pairs: UnreachablePairs,
    pub(super) plan: Arc<Plan>,
}

/// The client-server pairs that are unreachable now, and those that were recently.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct UnreachablePairs {
    now: BTreeSet<(SdcId, SdsId)>,
    recently: BTreeSet<(SdcId, SdsId)>,
}

impl Reachability {
    /// Updates which clients cannot reach which servers. Returns whether the set of affected pairs changed.
    pub(super) fn refresh(&mut self, state: &State, now: LogTime) -> bool {
        let present: BTreeSet<_> =
            state.health().unreachable_servers().map(|(sdc, unreached)| (sdc.id, unreached.sds)).collect();
        for pair in &present {
            let history = self.outages.entry(*pair).or_insert(OutageHistory { count: 0, last: now, is_ongoing: false });
            history.count += u32::from(!history.is_ongoing);
            history.last = now;
            history.is_ongoing = true;
        }
        let first = state.settings().get(Setting::LeadReturn);
        let mut recently = BTreeSet::new();
        self.outages.retain(|pair, history| {
            history.is_ongoing = present.contains(pair);
            let since = now.get().saturating_sub(history.last.get());
            let wait = first.saturating_mul(1 << history.count.min(16)).min(MAX_PENALTY_MS.max(first));
            if !history.is_ongoing && since < wait {
                recently.insert(*pair);
            }
            since < HISTORY_TTL_MS
        });
        let pairs = UnreachablePairs { now: present, recently };
        let has_changed = pairs != self.unreachable_pairs;
        self.unreachable_pairs = pairs;
        has_changed
    }

    /// Counts, for each device of the pool, the pool's clients that cannot reach it now or could not recently.
    pub(super) fn unreachable_counts(&self, state: &State, pool: PoolId) -> UnreachableCounts {
        let UnreachablePairs { now, recently } = &self.unreachable_pairs;
        let penalties = self.plan.penalties(pool);
        if now.is_empty() && recently.is_empty() && penalties.is_empty() {
            return UnreachableCounts::new();
        }
        let now = state.health().unreachable_counts(pool, now);
        let recently = state.health().unreachable_counts(pool, recently);
        let of = |count: &BTreeMap<SdsId, usize>, sds| count.get(&sds).copied().unwrap_or(0);
        let devices = state.all_devices().filter(|device| device.pool == Some(pool));
        let counts = devices.map(|device| {
            let penalty = penalties.get(&device.sds).copied().unwrap_or_default();
            (device.id, UnreachableCount { penalty, now: of(&now, device.sds), recently: of(&recently, device.sds) })
        });
        counts.filter(|(_, counts)| *counts != UnreachableCount::default()).collect()
    }
}
