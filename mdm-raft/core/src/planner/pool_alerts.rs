//! Detects changes in a pool's fullness level, and in whether its missing replicas can be placed.

use pflex_proto::ids::LogTime;

use crate::{
    command::{Body, proto},
    state::{
        DeviceReports, State,
        limits::MAX_BATCH,
        model::{FullnessWarning, PlacementProblem, Pool},
    },
};

/// A pool's fullness takes a pass over its PGs, so a pool skips one round for each multiple of this.
const PGS_PER_ROUND: u32 = 4_096;

/// Returns a command for the pools whose fullness level or placement problem has changed. `round` counts the calls.
pub fn transitions(state: &State, now: LogTime, device_reports: &DeviceReports, round: u32) -> Option<Body> {
    let mut pools = fullness_changes(state, device_reports, round);
    let mut places = placement_changes(state, now);
    pools.truncate(MAX_BATCH);
    places.truncate(MAX_BATCH);
    (!pools.is_empty() || !places.is_empty()).then_some(Body::JudgeRoom(proto::JudgeRoom { pools, places }))
}

/// Returns the pools whose obstacle to placing replicas differs from the one recorded in the metadata.
pub(crate) fn placement_changes(state: &State, now: LogTime) -> Vec<proto::PoolPlaces> {
    let differs = |pool: &Pool| {
        let found = state.rebuild().placement_problem(pool, now);
        let problem = found.map(|(problem, _)| problem);
        let copies = found.map_or(0, |(_, copies)| copies);
        let row = |problem: Option<PlacementProblem>| problem.map_or(0, |problem| problem as u32);
        (problem != pool.placement_problem).then(|| proto::PoolPlaces {
            pool_id: pool.id.get(),
            no_place: row(problem),
            copies,
        })
    };
    state.all_pools().filter_map(differs).collect()
}

/// Returns the pools whose fullness level has changed. A pool with no reporting device keeps its level.
fn fullness_changes(state: &State, device_reports: &DeviceReports, round: u32) -> Vec<proto::PoolRoom> {
    let is_due = |pool: &&Pool| round.wrapping_add(pool.id.get()).is_multiple_of(1 + pool.pg_count / PGS_PER_ROUND);
    let differs = |pool: &Pool| {
        let now = state.capacity().pool_space(pool, device_reports).fullness;
        let stage = |warning: Option<FullnessWarning>| warning.map(|warning| warning.stage);
        (stage(now) != stage(pool.fullness)).then(|| proto::PoolRoom {
            pool_id: pool.id.get(),
            stage: now.map_or(0, |warning| warning.stage as u32),
            percent: now.map_or(0, |warning| warning.percent),
            device_id: now.map_or(0, |warning| warning.device.get()),
            writable_bytes: now.map_or(0, |warning| warning.writable.get()),
        })
    };
    state.all_pools().filter(is_due).filter_map(differs).collect()
}
