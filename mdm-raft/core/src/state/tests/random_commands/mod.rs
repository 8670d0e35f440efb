//! Random command sequences over every command. A failure prints its seed; `PFLEX_SEED` reruns one.
//!
//! Each apply runs `check` and `check_step` (debug builds). In addition, the rows written after any prefix load to the
//! same state, and a second state machine fed the same log has the same state, outcomes and rows.

mod boundaries;
mod coded_pools;
mod generators;
mod project_requests;
mod projects;

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Epoch, LogTime, PgId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use self::generators::next;
use super::{
    auth::{
        joining::{create_ca, create_join_token, join},
        secret_rotation::{drop_old, rotate, sign},
        users::{change_user, create_key, create_user, delete_user, open_login},
    },
    pg::primary_transfer::transfer_primaries,
    rebuild::{
        replacement::move_replicas,
        replica_moves::{cancel, drain, drain_device, move_live, rebalance},
    },
    snapshot::{
        barrier::{abandon, begin, end, retry},
        lifecycle::{clone, protect as protect_snapshot, thaw},
        schedule_commands::{assign_policy, delete_policy, rename_policy, set_policy},
    },
    testing::world::{
        GIB, World, batch_verdicts, create_pool, create_sdc, create_volume, delete, lost, map, opened, register_sdc,
        returned, split_pgs, unmap,
    },
    topology::{
        assign, create_fault_set,
        device_reset::refuse,
        maintenance::{enter, exit},
        protected_maintenance::protect,
        rename,
    },
};
use crate::{
    command::{Answer, Body, Request, proto},
    planner::{moves::MoveInputs, primary_balance::BalancerState, rebuild::RebuildInputs},
    test_seeds::{Seeds, rng},
};

const STEPS: usize = 250;

/// The generator's record of earlier commands, used to repeat them late or with errors.
#[derive(Default)]
struct GeneratorState {
    /// Process and incarnation of each SDS's last start.
    starts: BTreeMap<u8, (u8, u64)>,
    /// The client id and next sequence number of the random test's exactly-once session.
    client: Option<(u64, u64)>,
    /// The last request in the random test's exactly-once session, kept to retry it.
    last: Option<(Request, Body, crate::command::Outcome)>,
    processes: u8,
    /// Injected bug: the session table drops an outcome before the retry.
    forgets: bool,
    /// The random command generator also generates snapshot commands.
    snapshots: bool,
}

/// Applies a command, half of the time in a session, where a retry must return the same outcome and change nothing.
fn apply_with_retry(rng: &mut ChaCha8Rng, world: &mut World, generator: &mut GeneratorState, body: Body, seed: u64) {
    let Some((client, sequence)) = generator.client.filter(|_| rng.random_bool(0.5)) else {
        world.apply(body);
        return;
    };
    let low_water = sequence.saturating_sub(rng.random_range(0..4));
    let request = Request { client: client.into(), sequence: sequence.into(), low_water: low_water.into() };
    let outcome = world.apply_once(request, body.clone());
    generator.client = Some((client, sequence + 1));
    if outcome.error().is_some_and(|error| error.cause() == pflex_proto::pb::ErrorCause::Flattening) {
        assert_eq!(
            world.state.sessions().stored_outcome(request.client, request.sequence),
            None,
            "seed {seed}: a retry runs"
        );
        generator.last = None;
        return;
    }
    if rng.random_bool(0.3) {
        if generator.forgets {
            world.drop_outcome(request);
        }
        let before = world.state.clone();
        let retry = world.apply_once(request, body.clone());
        assert_eq!(retry, outcome, "seed {seed}: a retry answers as the first try did");
        let last = world.last.as_ref().expect("just applied");
        assert_eq!(last.rows.len(), 1, "seed {seed}: a retry writes only its position: {:?}", last.rows);
        assert!(last.events.is_empty() && before.all_volumes().len() == world.state.all_volumes().len());
    }
    generator.last = Some((request, body, outcome));
}

fn epochs(world: &World) -> BTreeMap<PgId, Epoch> {
    world.state.all_pgs().map(|pg| (pg.id, pg.config.epoch)).collect()
}

/// Returns the PGs with a move in progress, and each move's target.
fn moving(world: &World) -> BTreeMap<PgId, DeviceId> {
    world.state.all_pgs().filter_map(|pg| Some((pg.id, pg.move_target()?))).collect()
}

/// Returns whether the PG's replica move to device `to` has completed.
fn arrived(world: &World, id: PgId, to: &DeviceId) -> bool {
    world.state.pg(id).is_some_and(|pg| pg.leaving.is_none() && pg.config.member(*to).is_some())
}

/// Seeds that once broke an invariant:
/// - placing a pool again gave a PG the same replicas in another order, at the same epoch.
const REGRESSION_SEEDS: [u64; 2] = [3_272_999_997_917_134_188, 15_987_741_648_490_182_168];
/// Seeds in which a live replica moves. Only one seed in twenty does, so sixty random ones may all miss it.
const LIVE_MOVE_SEEDS: [u64; 2] = [6_400_895_759_778_662_797, 12_453_840_752_613_937_716];

#[test]
fn a_session_table_that_drops_outcomes_is_detected() {
    for seed in 0..5 {
        let found = std::panic::catch_unwind(|| {
            let mut rng = rng(seed);
            let mut world = World::with_sds(4);
            let mut generator = GeneratorState { forgets: true, ..start(&mut world) };
            for _ in 0..STEPS {
                let body = next(&mut rng, &world, &mut generator);
                apply_with_retry(&mut rng, &mut world, &mut generator, body, seed);
            }
        });
        let why = found.expect_err("it was not found");
        let why = why.downcast_ref::<String>().expect("an assertion says why");
        assert!(
            why.contains("a retry answers as the first try did") || why.contains("writes only its position"),
            "{why}"
        );
    }
}

/// Returns whether the signing secret of every unexpired IO token is still available (safety rule S21).
fn tokens_verify(world: &World) -> bool {
    let live = world.state.tokens.values().filter(|token| token.expires.get() >= world.now);
    live.into_iter().all(|token| world.state.secret(token.key).is_some())
}

#[test]
fn any_command_sequence_keeps_the_invariants_and_reloads_at_any_point() {
    let mut runs = 0;
    let mut rotations = 0;
    // Guard against a vacuous test: some runs must lose and rebuild replicas.
    let mut rebuilds = 0;
    let mut moves = 0;
    let mut arrivals = 0;
    let mut transfers = 0;
    let mut maintenances = 0;
    let mut splits = 0;
    let mut made = 0;
    let mut void = 0;
    // Every other run uses a writeback pool, which also tracks lost unflushed writes (safety rule S14).
    let policies = [proto::WritePolicy::Sync, proto::WritePolicy::Writeback];
    let found =
        REGRESSION_SEEDS.into_iter().chain(LIVE_MOVE_SEEDS).flat_map(|seed| policies.map(|policy| (seed, policy)));
    let policy_of = |seed: u64| policies[usize::from(!seed.is_multiple_of(2))];
    for (seed, policy) in found.chain(Seeds::half_fixed(62).map(|seed| (seed, policy_of(seed)))) {
        let mut rng = rng(seed);
        let mut twin_rng = crate::test_seeds::rng(seed);
        let mut world = World::with_policy(4, policy);
        let mut twin = World::with_policy(4, policy);
        let mut generator = start(&mut world);
        let mut twin_generator = start(&mut twin);
        // Half of the runs take snapshots, under both write policies.
        let snapshots = seed & 2 != 0 && !REGRESSION_SEEDS.iter().chain(&LIVE_MOVE_SEEDS).any(|old| *old == seed);
        generator.snapshots = snapshots;
        twin_generator.snapshots = snapshots;
        for step in 0..STEPS {
            let before = epochs(&world);
            let on_their_way = moving(&world);
            world.now += rng.random_range(0..5_000_u64);
            let body = next(&mut rng, &world, &mut generator);
            let is_transfer = matches!(body, Body::MoveLeads(_));
            let is_split = matches!(body, Body::DoubleGroups(_));
            let is_move = matches!(body, Body::MoveCopies(_));
            let rest = matches!(body, Body::EnterMaintenance(_));
            let barriers = world.state.snapshots().all_barriers().filter(|barrier| barrier.void.is_none()).count();
            let ends = matches!(body, Body::EndCut(_));
            apply_with_retry(&mut rng, &mut world, &mut generator, body, seed);
            void += usize::from(
                !ends
                    && world.state.snapshots().all_barriers().filter(|barrier| barrier.void.is_none()).count()
                        < barriers,
            );
            made += usize::from(
                ends && world.state.snapshots().all_barriers().filter(|barrier| barrier.void.is_none()).count()
                    < barriers,
            );
            let events = &world.last.as_ref().expect("just applied").events;
            moves += usize::from(is_move && !events.is_empty());
            arrivals += on_their_way.iter().filter(|(id, to)| arrived(&world, **id, to)).count();
            transfers += usize::from(is_transfer && !events.is_empty());
            splits += usize::from(is_split && !events.is_empty());
            maintenances += usize::from(rest && !events.is_empty());
            assert!(tokens_verify(&world), "seed {seed}, step {step}: a live token has no secret");
            for (pg, epoch) in epochs(&world) {
                assert!(before.get(&pg).is_none_or(|old| *old <= epoch), "seed {seed}: an epoch of {pg} went back");
            }
            if rng.random_bool(0.1) {
                assert!(
                    world.reloaded() == world.state,
                    "seed {seed}, step {step}: the rows load to a different state"
                );
                // Continue the random test from the state that a restarted MDM would load.
                world.state = world.reloaded();
            }

            twin.now += twin_rng.random_range(0..5_000_u64);
            let body = next(&mut twin_rng, &twin, &mut twin_generator);
            apply_with_retry(&mut twin_rng, &mut twin, &mut twin_generator, body, seed);
            let _ = twin_rng.random_bool(0.1);
            rebuilds = rebuilds.max(world.state.rebuild().all_jobs().len());
        }
        runs += 1;
        rotations += world.state.all_secrets().next().map_or(0, |(oldest, _)| oldest.get() - 1);
        assert!(
            world.state == twin.state && world.store == twin.store,
            "seed {seed}: the same log gave a different state"
        );
    }
    println!(
        "{moves} moves, {arrivals} completed, {transfers} primary transfers, {maintenances} maintenances, {splits} PG \
             splits, {rebuilds} rebuilds"
    );
    println!("{rotations} rotations of the secret in {runs} runs");
    assert!(rotations > 0 || runs < 50, "no rotation ever finished");
    assert!(moves > 0 || runs < 50, "no replica ever moved");
    assert!(arrivals > 0 || runs < 50, "no live replica ever moved");
    assert!(transfers > 0 || runs < 50, "no primary ever moved");
    assert!(maintenances > 0 || runs < 50, "no SDS ever entered maintenance");
    assert!(splits > 0 || runs < 50, "no PG was ever split");
    assert!(rebuilds > 1 || runs < 50, "fewer than two rebuilds ran");
    println!("{made} snapshot barriers committed, {void} attempts were voided or abandoned");
    assert!(made > 10 && void > 10 || runs < 50, "snapshots were hardly ever taken");
}

fn start(world: &mut World) -> GeneratorState {
    let answer = world.ok(Body::OpenClientSession(proto::OpenClientSession { name: "random".into(), user_id: 0 }));
    let Answer::SessionOpened(opened) = answer else { panic!("{answer:?}") };
    let starts = (1..=4).map(|n| (n, (n, 1))).collect();
    GeneratorState { client: Some((opened.client_id, 1)), processes: 10, starts, ..GeneratorState::default() }
}
