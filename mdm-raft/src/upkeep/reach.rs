//! Logs which servers clients cannot reach, and tracks that for the choice of primaries.
//!
//! A client's report can at most move the primary role within the in-sync set (S23). A server that is reachable again
//! stays penalized for a time that doubles with each outage, so that primaries do not follow a flapping link.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{LogTime, PoolId, SdcId, SdsId};

use crate::{
    command::{Body, proto},
    liveness::Reports,
    placement::{Miss, Missed},
    raft::RaftGroup,
    state::{
        State,
        limits::MAX_BATCH,
        model::{Component, Kind, Setting, Status, Unreached},
    },
};

/// A client-server pair's outage history is dropped after this long without an outage.
const FORGOTTEN_MS: u64 = 3_600_000;
/// The longest penalty after a server becomes reachable again.
const LONGEST_MS: u64 = 300_000;

/// Returns a command for the clients whose reported reachability differs from the logged one.
pub(super) fn transitions(group: &RaftGroup, reports: &Reports) -> Option<Body> {
    let heard = reports.unreached();
    let clients: Vec<_> = group.read_stale(|state| changes(state, heard)).1.into_iter().take(MAX_BATCH).collect();
    (!clients.is_empty()).then_some(Body::JudgeReach(proto::JudgeReach { clients }))
}

/// Compares reports with the logged state. A client without a report in this term is unchanged; a down client's list is
/// cleared.
fn changes(state: &State, mut heard: BTreeMap<SdcId, Vec<Unreached>>) -> Vec<proto::ClientReach> {
    let health = |id: SdcId| state.health_of(Component { kind: Kind::Sdc, id: id.get() });
    let silent = state.all_sdcs().map(|sdc| sdc.id);
    let silent = silent.filter(|id| health(*id).is_some_and(|health| health.status == Status::Down));
    heard.extend(silent.map(|id| (id, Vec::new())));
    let known = |id| health(id).map_or_else(Vec::new, |health| health.unreached.clone());
    let differs = |(id, mut now): (SdcId, Vec<Unreached>)| {
        let logged = known(id);
        now.retain(|unreached| state.sds(unreached.sds).is_some());
        for unreached in &mut now {
            // The start time varies with each report's delay, so keep the first logged time and reason.
            if let Some(before) = logged.iter().find(|before| before.sds == unreached.sds) {
                unreached.since = before.since;
                unreached.why.clone_from(&before.why);
            }
        }
        (now != logged).then(|| message(id, &now))
    };
    heard.into_iter().filter_map(differs).collect()
}

fn message(id: SdcId, unreached: &[Unreached]) -> proto::ClientReach {
    let one = |unreached: &Unreached| proto::UnreachedSds {
        sds_id: unreached.sds.get(),
        since_log_ms: unreached.since.get(),
        why: unreached.why.clone(),
        volume_ids: unreached.volumes.iter().map(|volume| volume.get()).collect(),
    };
    proto::ClientReach { sdc_id: id.get(), unreached: unreached.iter().map(one).collect() }
}

/// The outage history of one client-server pair: how many outages, the last time seen, and whether one is ongoing.
#[derive(Clone, Copy, Debug)]
struct Lapse {
    times: u32,
    last: LogTime,
    present: bool,
}

/// The reachability history that a leader keeps between polls.
#[derive(Debug, Default)]
pub(super) struct Reach {
    lapses: BTreeMap<(SdcId, SdsId), Lapse>,
    missed: Pairs,
}

/// The client-server pairs that are unreachable now, and those that were recently.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Pairs {
    now: BTreeSet<(SdcId, SdsId)>,
    lately: BTreeSet<(SdcId, SdsId)>,
}

impl Reach {
    /// Updates the history from the state. Returns whether the set of affected pairs changed.
    pub(super) fn look(&mut self, state: &State, now: LogTime) -> bool {
        let present: BTreeSet<_> = state.unreached().map(|(sdc, unreached)| (sdc.id, unreached.sds)).collect();
        for pair in &present {
            let lapse = self.lapses.entry(*pair).or_insert(Lapse { times: 0, last: now, present: false });
            lapse.times += u32::from(!lapse.present);
            (lapse.last, lapse.present) = (now, true);
        }
        let first = state.settings().get(Setting::LeadReturn);
        let mut lately = BTreeSet::new();
        self.lapses.retain(|pair, lapse| {
            lapse.present = present.contains(pair);
            let since = now.get().saturating_sub(lapse.last.get());
            let wait = first.saturating_mul(1 << lapse.times.min(16)).min(LONGEST_MS.max(first));
            if !lapse.present && since < wait {
                lately.insert(*pair);
            }
            since < FORGOTTEN_MS
        });
        let missed = Pairs { now: present, lately };
        let is_news = missed != self.missed;
        self.missed = missed;
        is_news
    }

    /// Counts, for each device of the pool, the pool's clients that cannot reach it now or could not recently.
    pub(super) fn missed(&self, state: &State, pool: PoolId) -> Missed {
        let Pairs { now, lately } = &self.missed;
        if now.is_empty() && lately.is_empty() {
            return Missed::new();
        }
        let (now, lately) = (state.out_of_reach(pool, now), state.out_of_reach(pool, lately));
        let of = |count: &BTreeMap<SdsId, usize>, sds| count.get(&sds).copied().unwrap_or(0);
        let devices = state.all_devices().filter(|device| device.pool == Some(pool));
        let miss =
            devices.map(|device| (device.id, Miss { now: of(&now, device.sds), lately: of(&lately, device.sds) }));
        miss.filter(|(_, miss)| *miss != Miss::default()).collect()
    }
}
