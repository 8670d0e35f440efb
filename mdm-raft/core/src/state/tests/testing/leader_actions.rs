//! Test helpers that play the leader: they plan and apply replica moves and primary transfers, and complete resyncs.

use pflex_proto::ids::{DeviceId, LogTime};

use super::world::{GIB, World, create_sds, create_volume, register_sds};
use crate::{
    command::{Answer, Body, proto},
    planner::{maintenance, moves::MoveInputs, primary_balance::BalancerState, rebuild::RebuildInputs},
    state::{
        model::{Pg, Setting},
        tests::rebuild::jobs::{complete_all_resyncs, resyncable},
    },
};

pub(crate) fn set(setting: Setting, value: u64) -> Body {
    let entry = proto::Setting { key: setting.key().into(), value, to_default: false };
    Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] })
}

pub(crate) fn step(pg: &Pg, from: u32, to: u32) -> proto::CopyMove {
    proto::CopyMove {
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        from_device_id: from,
        to_device_id: to,
    }
}

/// Applies a command and returns the result of each replica move in it.
pub(crate) fn results(world: &mut World, body: Body) -> Vec<proto::ProposalResult> {
    let Answer::Reconfigured(answer) = world.ok(body) else { panic!("unexpected answer") };
    answer.results
}

/// Asserts that the command's single move is rejected with a reason that contains `words`.
#[track_caller]
pub(crate) fn refused(world: &mut World, body: Body, words: &str) {
    let before = world.state.clone();
    let [result] = results(world, body).try_into().unwrap();
    assert!(!result.accepted && result.why.contains(words), "{words:?}: {result:?}");
    assert!(before.all_pgs().eq(world.state.all_pgs()), "a rejected move changed a PG");
}

#[track_caller]
pub(crate) fn rejection_text(world: &mut World, body: Body) -> String {
    let outcome = world.apply(body);
    outcome.error().expect("it is refused").what.clone()
}

/// Applies commands planned for the current state, asserts that every move is accepted, and returns the number of
/// moves.
#[track_caller]
pub(crate) fn all_accepted(world: &mut World, bodies: Vec<Body>) -> usize {
    let results: Vec<_> = bodies.into_iter().flat_map(|body| results(world, body)).collect();
    let refused: Vec<_> = results.iter().filter(|result| !result.accepted).collect();
    assert!(refused.is_empty(), "a move planned for this state was rejected: {refused:?}");
    results.len()
}

/// Applies what the leader would propose now, and returns the number of replica moves started.
pub(crate) fn run_planner(world: &mut World, planner_state: &mut BalancerState) -> usize {
    let now = LogTime(world.now);
    let mut transfers: Vec<Body> = planner_state.commands(&world.state, now);
    transfers.truncate(1);
    if all_accepted(world, transfers) > 0 {
        return 0;
    }
    let mut copies = crate::planner::rebuild::kept_sources(&world.state, now);
    if copies.is_empty() {
        copies = RebuildInputs::all(&world.state, now).iter().filter_map(RebuildInputs::command).collect();
    }
    if copies.is_empty() {
        copies = MoveInputs::all(&world.state, planner_state, now).iter().filter_map(|pool| pool.command().0).collect();
    }
    let moves = all_accepted(world, copies);
    for body in maintenance::commands(&world.state) {
        world.ok(body);
    }
    moves
}

/// Runs the leader once a second and completes resyncs until nothing moves. Returns the number of replica moves.
pub(crate) fn settle(world: &mut World, planner_state: &mut BalancerState) -> usize {
    let mut moves = 0;
    let mut quiet = 0;
    for _ in 0..3_000 {
        world.now += 1_000;
        let began = run_planner(world, planner_state);
        moves += began;
        quiet = if began == 0 && resyncable(world).is_empty() { quiet + 1 } else { 0 };
        complete_all_resyncs(world);
        if quiet > 30 {
            return moves;
        }
    }
    panic!("the moves do not converge: {:?}", world.why("pool p"));
}

pub(crate) fn replicas_on(world: &World, device: u32) -> usize {
    world.state.rebuild().replicas_on(DeviceId(device))
}

pub(crate) fn primaries_on(world: &World, n: u32) -> usize {
    world.state.all_pgs().filter(|pg| pg.config.primary == Some(DeviceId(n))).count()
}

/// Returns `n` SDSs with a volume, plus an empty SDS added afterwards.
pub(crate) fn with_extra_sds(n: u8) -> World {
    let mut world = World::with_sds(n);
    world.ok(create_volume("v", GIB));
    world.ok(create_sds(&format!("s{}", n + 1)));
    world.ok(register_sds(n + 1, n + 1, 1));
    world
}

pub(crate) fn first_on(world: &World, device: u32) -> Pg {
    world.state.all_pgs().find(|pg| pg.replicas.contains(&DeviceId(device))).expect("the device has replicas").clone()
}
