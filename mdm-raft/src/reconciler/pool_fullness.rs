//! Detects changes in a pool's fullness level, and in whether its missing replicas can be placed.

use pflex_proto::ids::LogTime;

use crate::{
    command::{Body, proto},
    raft::RaftGroup,
    state::{
        DeviceReports, State,
        limits::MAX_BATCH,
        model::{FullnessWarning, PlacementProblem, Pool},
    },
};

/// Returns a command for the pools whose fullness level or placement problem has changed.
pub(super) fn transitions(group: &RaftGroup, facts: &DeviceReports) -> Option<Body> {
    let now = group.log_time();
    let (mut pools, mut places) =
        group.read_stale(|state| (fullness_changes(state, facts), placement_changes(state, now))).1;
    pools.truncate(MAX_BATCH);
    places.truncate(MAX_BATCH);
    (!pools.is_empty() || !places.is_empty()).then_some(Body::JudgeRoom(proto::JudgeRoom { pools, places }))
}

/// Returns the pools for which `State::placement_problem` differs from the logged value.
pub(crate) fn placement_changes(state: &State, now: LogTime) -> Vec<proto::PoolPlaces> {
    let differs = |pool: &Pool| {
        let found = state.placement_problem(pool, now);
        let (no_place, copies) = (found.map(|(no_place, _)| no_place), found.map_or(0, |(_, copies)| copies));
        let row = |no_place: Option<PlacementProblem>| no_place.map_or(0, |no_place| no_place as u32);
        (no_place != pool.placement_problem).then(|| proto::PoolPlaces {
            pool_id: pool.id.get(),
            no_place: row(no_place),
            copies,
        })
    };
    state.all_pools().filter_map(differs).collect()
}

/// Returns the pools whose fullness level has changed. A pool with no reporting device keeps its level.
fn fullness_changes(state: &State, facts: &DeviceReports) -> Vec<proto::PoolRoom> {
    let differs = |pool: &Pool| {
        let now = state.pool_space(pool, facts).fullness;
        let stage = |filling: Option<FullnessWarning>| filling.map(|filling| filling.stage);
        (stage(now) != stage(pool.fullness)).then(|| proto::PoolRoom {
            pool_id: pool.id.get(),
            stage: now.map_or(0, |filling| filling.stage as u32),
            percent: now.map_or(0, |filling| filling.percent),
            device_id: now.map_or(0, |filling| filling.device.get()),
            writable_bytes: now.map_or(0, |filling| filling.writable.get()),
        })
    };
    state.all_pools().filter_map(differs).collect()
}
