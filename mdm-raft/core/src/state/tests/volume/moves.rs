//! Tests of volume moves and flattening.

use pflex_proto::{
    ids::{LayerId, LogTime, Revision},
    layer_tree::Move,
    pb::MoveProgress,
};

use crate::{
    command::{
        Body, ErrorCode,
        proto::{self, MoveStep},
    },
    planner::barrier::{BarrierCoordinator, MoveRounds},
    state::tests::{
        pg::forced_promotion::{freeze, promote},
        snapshot::{
            barrier::{begin, end, retry, take_snapshots},
            lifecycle::{clone, delete_volume, refused, sees, thaw, volume},
            rewind::{restore, shrink},
        },
        testing::world::{
            GIB, World, create_pool, create_sdc, create_sds, create_volume, delete, lost, map, register_sdc,
            register_sds, returned,
        },
    },
};

pub(crate) fn begin_move(volume: &str, pool: &str) -> Body {
    Body::BeginMove(proto::BeginMove { volume: volume.into(), pool: pool.into(), ..Default::default() })
}

pub(crate) fn cancel(volume: &str) -> Body {
    Body::AbandonMove(proto::AbandonMove { volume: volume.into(), ..Default::default() })
}

/// Builds a command that advances the first volume move by `step`.
pub(crate) fn advance(world: &World, step: MoveStep) -> Body {
    let (to_tree_id, round) = moving(world).map_or((0, 0), |moving| (moving.to_tree.get(), moving.round));
    Body::AdvanceMove(proto::AdvanceMove { to_tree_id, round, step: step.into() })
}

pub(crate) fn moving(world: &World) -> Option<&Move> {
    world.state.volumes().all_moves().next().map(|(_, moving)| moving)
}

/// Commits the snapshot barrier of a volume move's copy round, on its second attempt.
pub(crate) fn end_barrier(world: &mut World) {
    let barrier = world.state.snapshots().all_barriers().next().unwrap().id.0;
    world.ok(retry(barrier, 1));
    world.ok(end(barrier, 2));
    assert!(world.reloaded() == world.state);
}

/// Runs a volume move from its first snapshot barrier to the switchover.
pub(crate) fn finish(world: &mut World) {
    end_barrier(world);
    world.ok(advance(world, MoveStep::LastRound));
    end_barrier(world);
    world.ok(advance(world, MoveStep::Switch));
}

/// Volume `v` in pool `p` with a snapshot `a` and its clone `c`, and an empty pool `q`.
fn world() -> World {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    take_snapshots(&mut world, &[("v", "a")]);
    world.ok(clone("v@a", "c"));
    world.ok(create_pool("q", 1, 8));
    refused(&mut world, begin_move("v", "q"), ErrorCode::Precondition, "needs devices in service on");
    world.ok(create_sds("s3"));
    let Body::RegisterComponent(mut register) = register_sds(3, 3, 1) else { unreachable!() };
    register.devices[0].pool = "q".into();
    world.ok(Body::RegisterComponent(register));
    world
}

#[test]
fn a_volume_moves_with_its_snapshots_and_without_its_clones() {
    let mut world = world();
    refused(&mut world, begin_move("v@a", "q"), ErrorCode::Precondition, "moves with its volume");
    world.ok(begin_move("v", "q"));
    for disturbs in [
        delete_volume("v@a"),
        thaw("v@a"),
        begin(&[("v", "b")]),
        shrink("v", 4096),
        restore("v@a", false),
        begin_move("v", "p"),
        begin_move("c", "q"),
    ] {
        refused(&mut world, disturbs, ErrorCode::Precondition, "being moved");
    }
    refused(&mut world, delete(proto::Object::Pool, "q"), ErrorCode::InUse, "is being moved to it");
    world.ok(begin_move("v", "q"));
    finish(&mut world);
    assert_eq!(["v", "v@a", "c"].map(|name| volume(&world, name).pool.get()), [2, 2, 1]);
    let layers = |name| world.state.snapshots().tree(volume(&world, name).vtree).unwrap().layers.live.len();
    assert_eq!((layers("v"), layers("c"), sees(&world, "v", "v@a")), (2, 1, true));
}

#[test]
fn a_flattened_clone_gets_what_it_shared_as_one_layer_of_its_own() {
    let mut world = world();
    world.ok(begin_move("c", ""));
    end_barrier(&mut world);
    assert_eq!(moving(&world).unwrap().copying, [LayerId(volume(&world, "c").head.get() - 1)].into());
    world.ok(cancel("c"));
    world.ok(begin_move("c", ""));
    finish(&mut world);
    assert_ne!(volume(&world, "c").vtree, volume(&world, "v").vtree);
    world.ok(begin_move("c", ""));
    assert!(moving(&world).is_none(), "there is nothing more to flatten");
}

#[test]
fn a_volume_with_all_its_snapshots_can_still_move_and_shrink() {
    let mut world = world();
    (1..126).for_each(|n| take_snapshots(&mut world, &[("v", &format!("s{n}"))]));
    world.ok(begin_move("v", "q"));
    finish(&mut world);
    world.ok(shrink("v", 4096));
    end_barrier(&mut world);
    assert_eq!((volume(&world, "v").size.get(), volume(&world, "v@s125").pool.get()), (4096, 2));
}

#[test]
fn the_leader_switches_only_after_every_pg_has_copied_the_last_round() {
    let mut world = world();
    let mut rounds = MoveRounds::default();
    world.ok(begin_move("v", "q"));
    end_barrier(&mut world);
    let to_tree_id = moving(&world).unwrap().to_tree.get();
    let mut scan = |world: &World, round, groups: u32, now| {
        let report =
            MoveProgress { to_tree_id, round, pg_count: 8, done_pgs: (0..groups).collect(), ..Default::default() };
        rounds.poll(&world.state, &[&report], LogTime(now))
    };
    assert_eq!(scan(&world, 1, 7, 0), []);
    assert_eq!(scan(&world, 1, 8, 50), [advance(&world, MoveStep::LastRound)]);
    assert_eq!(scan(&world, 1, 8, 900), [advance(&world, MoveStep::NextRound)]);
    world.ok(advance(&world, MoveStep::LastRound));
    end_barrier(&mut world);
    assert_eq!(scan(&world, 1, 8, 1_000), [], "a report of the previous round");
    assert_eq!(scan(&world, 2, 8, 1_010), [advance(&world, MoveStep::Switch)]);
    assert_eq!(scan(&world, 2, 7, 9_000), [advance(&world, MoveStep::Resume)]);
    world.ok(advance(&world, MoveStep::Resume));
    assert_eq!(world.refused(advance(&world, MoveStep::Switch)), ErrorCode::Stale, "the volume may be written again");
    assert_eq!(scan(&world, 2, 7, 9_100), [], "what is left of the round is still to be copied");
}

#[test]
fn a_forced_promotion_in_the_new_pool_ends_a_move() {
    let mut world = world();
    world.ok(begin_move("c", ""));
    let pg = world.pg_between(1, 2);
    for body in [lost(2, 2), lost(1, 1), returned(2, 2, 1), freeze(pg, 2)] {
        world.ok(body);
    }
    assert!(moving(&world).is_some());
    world.ok(promote(&world, pg, 2));
    assert!(moving(&world).is_none() && volume(&world, "c").barrier.is_none());
}

#[test]
fn a_client_without_move_support_blocks_the_move() {
    let mut world = world();
    for body in [create_sdc("host"), register_sdc("host", 9), map("v", "host")] {
        world.ok(body);
    }
    refused(&mut world, begin_move("v", "q"), ErrorCode::Precondition, "does not support volume moves");
    world.ok(Body::NoteLayerSupport(proto::NoteLayerSupport { process_ids: vec![vec![9; 16]] }));
    world.ok(begin_move("v", "q"));
}

#[test]
fn an_unresponsive_server_pauses_io_at_the_last_barrier_briefly_and_once() {
    let mut world = world();
    let mut rounds = MoveRounds::default();
    let mut barriers = BarrierCoordinator::default();
    world.ok(begin_move("v", "q"));
    end_barrier(&mut world);
    let to_tree_id = moving(&world).unwrap().to_tree.get();
    let copied = MoveProgress { to_tree_id, round: 1, pg_count: 8, done_pgs: (0..8).collect(), ..Default::default() };
    let mut scan = |world: &World, after_ms| {
        let now = LogTime(world.now + after_ms);
        [barriers.poll(&world.state, Revision(0), now).commands, rounds.poll(&world.state, &[&copied], now)].concat()
    };
    assert_eq!(scan(&world, 0), [advance(&world, MoveStep::LastRound)]);
    world.ok(advance(&world, MoveStep::LastRound));
    assert_eq!(scan(&world, 0), []);
    let abandoned = scan(&world, 5_000).pop().unwrap();
    world.ok(abandoned);
    assert_eq!(scan(&world, 5_000), [advance(&world, MoveStep::NextRound)]);
}
