//! Unverified replicas and differences: what ends them, and what waits for that.

use pflex_proto::{
    health::{Code, Severity},
    ids::{ChunkIndex, VtreeId},
    pb::{ComparedChunk, Comparison, PgRound},
    sizes_and_chunk_to_pg::pg_of,
};

use super::content_checks::begin;
use crate::{
    command::{Body, ErrorCode, proto},
    planner::{primary_balance::BalancerState, verification::orders},
    state::{
        limits::{MAX_BATCH, MAX_DIFFERENCES},
        tests::{
            pg::replica_count::set_copies,
            testing::{
                leader_actions::{first_on, refused, replicas_on, run_planner, settle, step, with_extra_sds},
                world::{GIB, POOL, World, create_pool, create_volume, delete, lost, returned, split_pgs},
            },
            volume::moves::begin_move,
        },
    },
};

const MIB: u64 = 1 << 20;

/// Volume `v` was written on `servers` servers before the upgrade, and one more server is empty.
fn upgraded(servers: u8) -> World {
    let mut world = with_extra_sds(servers);
    world.ok(begin());
    world
}

fn round(world: &World, index: u32) -> PgRound {
    let pg = world.pg(index);
    PgRound { pool_id: POOL.0, index, epoch: pg.config.epoch.0, round: pg.verification.round }
}

fn whole(pg: PgRound) -> Comparison {
    Comparison { sequence: 0, pg: Some(pg), chunk: None }
}

fn pg_with(world: &World, chunk: u64) -> u32 {
    pg_of(VtreeId(1), ChunkIndex(chunk), world.state.pool(POOL).unwrap().pg_count).0
}

/// If the chunk differs, its blocks 1, 2 and 4 do.
fn compared(world: &World, index: u64, differs: bool) -> Comparison {
    let chunk = ComparedChunk { vtree_id: 1, index, differs, blocks: vec![0b10110, 0, 0, 0] };
    Comparison { chunk: Some(chunk), ..whole(round(world, pg_with(world, index))) }
}

fn record(comparisons: impl IntoIterator<Item = Comparison>) -> Body {
    Body::RecordComparisons(proto::RecordComparisons { comparisons: comparisons.into_iter().collect() })
}

/// Finds that the replicas of volume 1 differ, and then that they are equal.
pub(crate) fn rewrite_replicas(world: &mut World) {
    for differs in [true, false] {
        world.ok(record([compared(world, 0, differs)]));
    }
}

fn verify_all(world: &mut World) {
    world.ok(record((0..8).map(|index| whole(round(world, index)))));
}

fn keep(server: &str, offset_bytes: u64, length_bytes: u64) -> Body {
    Body::KeepReplicas(proto::KeepReplicas { volume: "v".into(), sds: server.into(), offset_bytes, length_bytes })
}

fn drain(server: &str) -> Body {
    Body::Drain(proto::Drain { sds: server.into(), ..Default::default() })
}

fn finding(world: &World, code: Code) -> Option<(Severity, String)> {
    let all = world.assess(&Default::default());
    all.iter().find(|finding| finding.code == code).map(|finding| (finding.severity, finding.text()))
}

fn differing(world: &World) -> Vec<u64> {
    world.state.verification().differences_of(VtreeId(1)).map(|difference| difference.index.0).collect()
}

#[test]
fn only_a_comparison_of_all_replicas_in_the_current_epoch_verifies_a_pg() {
    let mut world = upgraded(2);
    let (severity, text) = finding(&world, Code::ReplicasUnverified).unwrap();
    assert!(severity == Severity::Info && text.contains("8 of 8"), "{text}");
    assert_eq!(orders(&world.state, 0).values().map(|order| order.unverified.len()).sum::<usize>(), 8);
    let before = round(&world, 0);
    world.ok(record([whole(round(&world, 1))]));
    world.ok(lost(2, 2));
    world.ok(record([whole(before)]));
    verify_all(&mut world);
    let verified: Vec<_> = world.reloaded().all_pgs().map(|pg| pg.verification.is_done).collect();
    assert_eq!(verified, [false, true, false, false, false, false, false, false]);
    assert!(orders(&world.state, 0).values().all(|order| order.unverified.is_empty()));
    assert!(finding(&world, Code::ReplicasUnverified).unwrap().1.contains("7 are compared only once"));
}

#[test]
fn a_pool_that_was_empty_needs_no_comparison() {
    let mut world = World::with_sds(2);
    world.ok(begin());
    world.ok(create_volume("v", GIB));
    assert_eq!(finding(&world, Code::ReplicasUnverified), None);
    assert!(orders(&world.state, 0).is_empty());
}

#[test]
fn a_difference_lasts_until_all_replicas_are_equal_or_its_volume_is_gone() {
    let mut world = upgraded(2);
    world.ok(record([3, 5, 9].map(|chunk| compared(&world, chunk, true))));
    let (severity, text) = finding(&world, Code::ReplicasDiffer).unwrap();
    assert_eq!(severity, Severity::Critical);
    assert!(text.contains("on s1, s2 differ in 3 of its chunks, at byte offsets 3149824, 3162112, 5246976"), "{text}");
    let outdated = compared(&world, 3, false);
    world.ok(split_pgs(16));
    world.ok(record([outdated, compared(&world, 5, false)]));
    assert_eq!(differing(&world), [3, 9]);
    world.ok(lost(2, 2));
    world.ok(record([compared(&world, 3, false)]));
    assert_eq!(differing(&world), [3, 9], "one replica alone proves nothing");
    assert!(world.reloaded() == world.state);
    world.ok(delete(proto::Object::Volume, "v"));
    assert_eq!(finding(&world, Code::ReplicasDiffer), None);
}

#[test]
fn a_choice_covers_its_range_and_reaches_the_primaries() {
    let mut world = upgraded(2);
    world.ok(record([3, 5, 9].map(|chunk| compared(&world, chunk, true))));
    assert_eq!(world.refused(keep("s2", 4096, 0)), ErrorCode::Invalid);
    assert_eq!(world.refused(keep("s3", 0, 0)), ErrorCode::Precondition);
    assert_eq!(world.refused(keep("s2", 10 * MIB, 0)), ErrorCode::Precondition);
    world.ok(keep("s2", 5 * MIB, 4 * MIB));
    world.ok(record([compared(&world, 5, true)]));
    let rechecks = orders(&world.state, 0).into_values().flat_map(|order| order.rechecks);
    let mut rechecks: Vec<_> = rechecks.map(|recheck| (recheck.index, recheck.keep_device_id)).collect();
    rechecks.sort_unstable();
    assert_eq!(rechecks, [(3, 0), (5, 2), (9, 0)]);
}

#[test]
fn only_a_choice_with_a_length_replaces_one_that_is_pending() {
    let mut world = upgraded(2);
    world.ok(record([3, 5].map(|chunk| compared(&world, chunk, true))));
    let mut choose = |server, offset, length| {
        world.ok(keep(server, offset, length));
        let all = world.state.verification().differences_after(Default::default(), 0);
        Vec::from_iter(all.map(|difference| difference.keep.map_or(0, |device| device.0)))
    };
    assert_eq!(choose("s2", 5 * MIB, MIB), [0, 2]);
    assert_eq!(choose("s1", 0, 0), [1, 2]);
    assert_eq!(choose("s1", 5 * MIB, MIB), [1, 1]);
}

#[test]
fn nothing_drops_a_replica_that_is_unverified_or_differs() {
    let mut world = upgraded(3);
    let mut planner = BalancerState::default();
    world.ok(drain("s1"));
    for order in orders(&world.state, 0).into_values() {
        assert!(order.unverified.is_sorted_by_key(|pg| !world.pg(pg.index).replicas.contains(&1.into())));
    }
    let pg = first_on(&world, 1);
    let moves = proto::MoveCopies {
        pool_id: POOL.0,
        kind: proto::MoveKind::Drain.into(),
        moves: vec![step(&pg, 1, 4)],
        left: 0,
    };
    refused(&mut world, Body::MoveCopies(moves), "unverified");
    assert_eq!(settle(&mut world, &mut planner), 0);
    assert_eq!(world.refused(set_copies(1)), ErrorCode::Precondition);

    let chunk = (0..).find(|chunk| pg_with(&world, *chunk) == pg.id.index.0).unwrap();
    world.ok(record([compared(&world, chunk, true)]));
    verify_all(&mut world);
    settle(&mut world, &mut planner);
    assert_eq!(replicas_on(&world, 1), 1);
    assert_eq!(world.refused(set_copies(1)), ErrorCode::Precondition);
    world.ok(record([compared(&world, chunk, false)]));
    settle(&mut world, &mut planner);
    assert_eq!(replicas_on(&world, 1), 0);
    world.ok(set_copies(1));
}

#[test]
fn a_volume_whose_replicas_differ_does_not_move() {
    let mut world = upgraded(2);
    verify_all(&mut world);
    world.ok(record([compared(&world, 0, true)]));
    world.ok(create_pool("q", 1, 8));
    world.ok(Body::AssignDevice(proto::AssignDevice { device_id: 3, pool: "q".into(), if_not_exists: false }));
    let refusal = world.apply(begin_move("v", "q"));
    assert!(refusal.error().unwrap().what.contains("replicas differ"), "{refusal:?}");
    world.ok(record([compared(&world, 0, false)]));
    world.ok(begin_move("v", "q"));
}

#[test]
fn a_rebalance_that_an_older_leader_began_stops_and_a_rebuild_does_not_wait() {
    let mut world = with_extra_sds(2);
    let mut planner = BalancerState::default();
    while run_planner(&mut world, &mut planner) == 0 {
        world.now += 1_000;
    }
    world.ok(begin());
    assert!(world.state.all_pgs().all(|pg| pg.leaving.is_none()));
    assert_eq!(settle(&mut world, &mut planner), 0);
    world.ok(lost(1, 1));
    world.now += 3_600_000;
    assert_eq!(settle(&mut world, &mut planner), 8);
}

#[test]
fn a_pg_is_compared_again_when_it_returns_to_a_device_that_missed_its_comparison() {
    for is_verified_first in [false, true] {
        let mut world = upgraded(2);
        let mut planner = BalancerState::default();
        if is_verified_first {
            verify_all(&mut world);
        }
        world.ok(lost(1, 1));
        world.now += 3_600_000;
        settle(&mut world, &mut planner);
        assert_eq!(replicas_on(&world, 1), 0);
        verify_all(&mut world);
        assert_eq!(finding(&world, Code::ReplicasUnverified), None);

        world.ok(returned(1, 1, 1));
        settle(&mut world, &mut planner);
        assert!(replicas_on(&world, 1) > 0);
        for pg in world.reloaded().all_pgs() {
            assert_eq!(pg.verification.is_done, is_verified_first || !pg.replicas.contains(&1.into()), "{pg:?}");
        }
        verify_all(&mut world);
        assert_eq!(finding(&world, Code::ReplicasUnverified), None);
    }
}

#[test]
fn a_difference_that_does_not_fit_voids_the_comparison_of_its_pg() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", 65 * GIB));
    world.ok(begin());
    let last = MAX_DIFFERENCES as u64;
    let begun = round(&world, pg_with(&world, last));
    let all: Vec<_> = (0..=last).map(|chunk| compared(&world, chunk, true)).collect();
    all.chunks(MAX_BATCH).for_each(|batch| drop(world.ok(record(batch.to_vec()))));
    assert!(orders(&world.state, 0).values().all(|order| order.unverified.is_empty()));
    world.ok(record([compared(&world, 0, false), whole(begun)]));
    assert!(!world.pg(begun.index).verification.is_done);
    let again = round(&world, begun.index);
    assert!(orders(&world.state, 0).values().any(|order| order.unverified.contains(&again)));
}
